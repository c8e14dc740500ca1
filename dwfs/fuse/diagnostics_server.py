"""The mount's diagnostics socket, used by `dwfs why-slow` and `dwfs top`.

Replies contain file names, so only root and the mount's own user receive one. The socket has an abstract address that
includes the mount's device number, so a killed mount leaves no file behind.

A client that does not send its request or read the reply is disconnected after _TIMEOUT_S. Resolving a path through
the daemon times out after _RESOLVE_S.
"""

import logging
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Sequence
from time import monotonic
from typing import Final, TypeVar

import attrs
import msgspec
import trio

from dwd.model.errors import BadRequest, DwError
from dwd.model.ids import InodeNumber
from dwd.system.host.unix_socket import peer_of
from dwd.wire.messages import Found, Lookup
from dwfs.cache.coherence import Coherence
from dwfs.cache.names import FREE, NameCache
from dwfs.client.client import Client
from dwfs.client.replies import expect
from dwfs.diagnostics.reports import SLOW_S, MountDiagnostics, SlowOperation, TimeInterval, address_of, decode_question
from dwfs.diagnostics.slow_ops import SLOW_OP_HISTORY, program_of
from dwfs.engine.metrics_push import Reporter
from dwfs.fuse.errno_map import pending_operation
from dwfs.fuse.interrupts import Interrupter

_CLIENTS_MAX: Final = 4  # concurrent clients; further ones wait
_TIMEOUT_S: Final = 5.0
_RESOLVE_S: Final = 1.0
_REQUEST_BYTES_MAX: Final = 64 * 1024
_RETRY_S: Final = 1.0
_Done = TypeVar("_Done")

log = logging.getLogger("dwfs.fuse")


@attrs.frozen(eq=False)
class DiagnosticsServer:
    """The diagnostics server of one mount."""

    data: bytes
    client: Client
    names: NameCache
    coherence: Coherence
    reporter: Reporter
    interrupter: Interrupter
    root: Callable[[], InodeNumber]  # the mounted directory

    async def run(self, device: str) -> None:
        """Serve diagnostics requests until cancelled."""
        limit = trio.Semaphore(_CLIENTS_MAX)
        with trio.socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            await _retry_until_done(lambda: listener.bind(address_of(device)))
            listener.listen(_CLIENTS_MAX)
            async with trio.open_nursery() as nursery:
                while True:
                    await limit.acquire()
                    connection, _ = await _retry_until_done(listener.accept)
                    nursery.start_soon(self._serve, connection, limit)

    async def _serve(self, connection: trio.socket.SocketType, limit: trio.Semaphore) -> None:
        try:
            with connection, trio.move_on_after(_TIMEOUT_S):
                if peer_of(connection).uid in {0, os.getuid()}:
                    await self._handle_request(trio.SocketStream(connection))
        except (OSError, trio.BrokenResourceError, BadRequest) as error:
            log.info("diagnostics request failed: %s", error)
        finally:
            limit.release()

    async def _handle_request(self, stream: trio.SocketStream) -> None:
        received = bytearray()
        async for chunk in stream:
            received += chunk
            if len(received) > _REQUEST_BYTES_MAX:
                return
        request = decode_question(received)
        await stream.send_all(msgspec.msgpack.encode(self.snapshot(await self._resolve(request.path))))

    def snapshot(self, number: int) -> MountDiagnostics:
        """Return a snapshot of the mount's current diagnostics."""
        measured = self.reporter.measured()
        return MountDiagnostics(
            clock=monotonic(),
            pid=os.getpid(),
            data=self.data,
            daemon=self.client.daemon,
            number=number,
            slow=(*SLOW_OP_HISTORY.slow(), *self._slow_in_progress()),
            listings=tuple(SLOW_OP_HISTORY.listings()),
            late=tuple(SLOW_OP_HISTORY.late()),
            starved=tuple(SLOW_OP_HISTORY.starved()),
            offline=tuple(SLOW_OP_HISTORY.offline()),
            operations=measured.operations,
            requesters=tuple(SLOW_OP_HISTORY.requesters()),
            counters=measured.counters,
            exclusive=self.coherence.exclusive,
            tasks=trio.lowlevel.current_statistics().tasks_living,
        )

    def _slow_in_progress(self) -> Iterable[SlowOperation]:
        """Yield the slow operations that are still waiting."""
        seen = set[int]()
        for wait in self.interrupter.waits():
            operation = pending_operation(wait.task) if id(wait.task) not in seen else None
            seen.add(id(wait.task))
            if operation is not None and operation.seconds >= SLOW_S:
                began = max(operation.began, operation.ended - (trio.current_time() - wait.since))
                waits = (TimeInterval(began, operation.ended, wait.label),)
                pid, program = program_of(operation.pid)
                yield msgspec.structs.replace(operation, waits=waits, lasts=True, pid=pid, program=program)

    async def _resolve(self, path: Sequence[bytes]) -> int:
        """Return the inode number of a path, or 0 if it does not exist or the lookup times out."""
        number = self.root()
        with trio.move_on_after(_RESOLVE_S) as scope:
            for name in path:
                known = self.names.get(number, name)
                number = known if known is not None else await self._lookup(number, name)
                if number == FREE:
                    break
        return 0 if scope.cancelled_caught else number

    async def _lookup(self, parent: InodeNumber, name: bytes) -> InodeNumber:
        try:
            found = expect(await self.client.call(Lookup(parent, name)), Found).inode
        except DwError:
            return FREE
        return FREE if found is None else found.number


async def _retry_until_done(attempt: Callable[[], Awaitable[_Done]]) -> _Done:
    """Retry until it succeeds: a previous mount may still hold the address, or descriptors may have run out."""
    while True:
        try:
            return await attempt()
        except OSError as error:
            log.info("the diagnostics socket is not available yet: %s", error)
            await trio.sleep(_RETRY_S)
