"""Shows what this mount knows of itself to who may see it: `dwfs why-slow` and `dwfs top`, over a socket of its own.

Rules: only root and the user that the mount runs as get an answer: it has names of files. The socket has no file, for
its name is abstract and holds the device number that the kernel gave the mount: one that is killed leaves nothing
behind. Nobody is waited for: a question that does not come, or an answer that is not taken, ends after _PATIENCE_S, and
a daemon that does not say where a path leads after _RESOLVE_S.
"""

import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from time import monotonic
from typing import Final, TypeVar

import attrs
import msgspec
import pyfuse3
import trio

from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import InodeNumber
from dwd.wire.messages import Found, Lookup
from dwfs.answers import expect
from dwfs.cache.coherence import Coherence
from dwfs.cache.names import FREE, NameCache
from dwfs.client import Client
from dwfs.errno_map import lasting
from dwfs.interrupting import Interrupter
from dwfs.lately import LATELY, program_of
from dwfs.peers import peer_of
from dwfs.reporting import Reporter
from dwfs.slowness import SLOW_S, Look, Slow, Stretch, address_of, decode_question

_ASKERS_MAX: Final = 4  # at once; the next waits
_PATIENCE_S: Final = 5.0
_RESOLVE_S: Final = 1.0
_QUESTION_BYTES_MAX: Final = 64 * 1024
_AGAIN_S: Final = 1.0
_Done = TypeVar("_Done")

log = logging.getLogger(__name__)


@attrs.frozen(eq=False)
class LookServer:
    """One for each mount."""

    data: bytes
    client: Client
    names: NameCache
    coherence: Coherence
    reporter: Reporter
    interrupter: Interrupter

    async def run(self, device: str) -> None:
        """Answer, until cancelled."""
        limit = trio.Semaphore(_ASKERS_MAX)
        with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listening:
            await _until_done(lambda: listening.bind(address_of(device)))
            listening.listen(_ASKERS_MAX)
            async with trio.open_nursery() as nursery:
                while True:
                    await limit.acquire()
                    connected, _ = await _until_done(listening.accept)
                    nursery.start_soon(self._serve, connected, limit)

    async def _serve(self, connected: trio.socket.SocketType, limit: trio.Semaphore) -> None:
        try:
            with connected, trio.move_on_after(_PATIENCE_S):
                if peer_of(connected).user in {0, os.getuid()}:
                    await self._answer(trio.SocketStream(connected))
        except (OSError, trio.BrokenResourceError, BadRequest) as error:
            log.info("who asked for a look got none: %s", error)
        finally:
            limit.release()

    async def _answer(self, stream: trio.SocketStream) -> None:
        question = bytearray()
        async for some in stream:
            question += some
            if len(question) > _QUESTION_BYTES_MAX:
                return
        asked = decode_question(question)
        await stream.send_all(msgspec.msgpack.encode(self.look(await self._resolve(asked.path))))

    def look(self, number: int) -> Look:
        """Everything now."""
        measured = self.reporter.measured()
        return Look(
            clock=monotonic(),
            pid=os.getpid(),
            data=self.data,
            daemon=self.client.daemon,
            number=number,
            slow=(*LATELY.slow(), *self._lasting()),
            listings=tuple(LATELY.listings()),
            late=tuple(LATELY.late()),
            starved=tuple(LATELY.starved()),
            away=tuple(LATELY.away()),
            operations=measured.operations,
            requesters=tuple(LATELY.requesters()),
            figures=measured.figures,
            exclusive=self.coherence.exclusive,
            tasks=trio.lowlevel.current_statistics().tasks_living,
        )

    def _lasting(self) -> Iterable[Slow]:
        """Operations that wait now, and have for long."""
        seen = set[int]()
        for wait in self.interrupter.waits():
            operation = lasting(wait.task) if id(wait.task) not in seen else None
            seen.add(id(wait.task))
            if operation is not None and operation.seconds >= SLOW_S:
                began = max(operation.began, operation.ended - (trio.current_time() - wait.since))
                waits = (Stretch(began, operation.ended, wait.what),)
                pid, program = program_of(operation.pid)
                yield msgspec.structs.replace(operation, waits=waits, lasts=True, pid=pid, program=program)

    async def _resolve(self, path: Sequence[bytes]) -> int:
        """The inode under a path; 0: there is none, or nobody says so in time."""
        number = InodeNumber(pyfuse3.ROOT_INODE)
        with trio.move_on_after(_RESOLVE_S) as scope:
            for name in path:
                known = self.names.get(number, name)
                number = known if known is not None else await self._look_up(number, name)
                if number == FREE:
                    break
        return 0 if scope.cancelled_caught else number

    async def _look_up(self, parent: InodeNumber, name: bytes) -> InodeNumber:
        try:
            found = expect(await self.client.call(Lookup(parent, name)), Found).inode
        except DwError:
            return FREE
        return FREE if found is None else found.number


async def _until_done(attempt: Callable[[], Awaitable[_Done]]) -> _Done:
    """Try again after a while: the last mount of that number has not quite ended, or there are no descriptors."""
    while True:
        try:
            return await attempt()
        except OSError as error:
            log.info("nobody can ask this mount why it is slow yet: %s", error)
            await trio.sleep(_AGAIN_S)
