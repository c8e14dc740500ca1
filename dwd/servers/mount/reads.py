"""The reads of file data on one mount connection.

A read that waits for a brick soon gives up its slot, so that the reads of other bricks go ahead.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, TypeAlias

import trio

from dwd.model.buckets import OUTAGE_WAIT_S
from dwd.model.errors import DwError, SegmentLost
from dwd.model.units import KIB, MIB
from dwd.servers.mount.inflight import Incoming
from dwd.servers.mount.partitions import read_served
from dwd.servers.mount.queries import brings
from dwd.servers.mount.responder import Responder
from dwd.servers.mount.services import MountServices
from dwd.storage.files.reader import FileReader
from dwd.system.runtime.stall_limiter import StallLimiter
from dwd.wire import messages as wire

_SMALL_BYTES_MAX: Final = 64 * KIB
_READS_MAX: Final = 32  # wait; running, and not stalled
_STALL_S: Final = 0.1
_RUNNING_BYTES_MAX: Final = 256 * MIB  # wait; with stalled reads: above a mount's kernel requests and read-ahead
_RETRIES_MAX: Final = 8  # wait; an attempt on unresponsive bricks takes seconds
_RETRY_S: Final = 0.5

_Attempt: TypeAlias = Callable[[], Awaitable[None]]  # reads and replies


class FileReads:
    """The authorized reads of one connection. `authorize` repeats the check for a read that has waited."""

    def __init__(
        self, services: MountServices, responder: Responder, authorize: Callable[[wire.Request], Awaitable[None]]
    ) -> None:
        self._services = services
        self._responder = responder
        self._limiter = responder.limiter
        self._authorize = authorize
        self._slots = StallLimiter(_READS_MAX, _STALL_S)
        self._turn = trio.StrictFIFOLock()  # to wait for memory
        self._retries = trio.Semaphore(_RETRIES_MAX)
        self._running_bytes = 0
        self._started: list[tuple[Incoming, wire.Read, FileReader]] = []
        self.is_batching = False  # until end_batch()

    def read(self, incoming: Incoming, request: wire.Read, reader: FileReader) -> None:
        """Reply to a read. The small ones of a batch all start their disk I/O before any of them waits for it."""
        correlation = incoming.correlation
        if isinstance(request, wire.ReadLocated):
            self.start(incoming, partial(self._read_located, correlation, request, reader))
            return
        if self._limiter.is_congested():
            self.start(incoming, partial(self._read_deferred, correlation, request, reader))
            return
        defers = self.is_batching and request.length <= _SMALL_BYTES_MAX
        if self._read_nowait(correlation, request, reader, poll=not defers):
            return
        if not defers:
            self.start(incoming, partial(self._read_waiting, correlation, request, reader))
            return
        self._started.append((incoming, request, reader))
        if len(self._started) >= _READS_MAX:
            self._finish_started()

    def end_batch(self) -> None:
        """Finish the small reads of a batch."""
        self.is_batching = False
        if self._started:
            self._finish_started()

    def start(self, incoming: Incoming, attempt: _Attempt) -> None:
        """Start a task that runs `attempt` within the limits."""
        if self._responder.nursery is not None:
            self._responder.start(incoming, self._run(incoming.request, attempt))

    def _finish_started(self) -> None:
        started, self._started = self._started, []
        for incoming, request, reader in started:
            with suppress(DwError):  # the read that waits reports it
                if self._read_nowait(incoming.correlation, request, reader):
                    continue
            self.start(incoming, partial(self._read_waiting, incoming.correlation, request, reader))

    def _read_nowait(self, correlation: int, request: wire.Read, reader: FileReader, *, poll: bool = True) -> bool:
        data = reader.read_nowait(request.number, request.offset, request.length, poll=poll)
        if data is not None:
            self._responder.reply(correlation, wire.Bytes(), data)
        return data is not None

    async def _read_deferred(self, correlation: int, request: wire.Read, reader: FileReader) -> None:
        if not self._read_nowait(correlation, request, reader):
            await self._read_waiting(correlation, request, reader)

    async def _read_waiting(self, correlation: int, request: wire.Read, reader: FileReader) -> None:
        pieces = await read_served(self._services.metadata.state, reader, request)
        self._responder.reply(correlation, wire.Bytes(), *pieces)

    async def _read_located(self, correlation: int, request: wire.ReadLocated, reader: FileReader) -> None:
        pieces = await reader.read_located(self._services.mounts.node, request)
        self._responder.reply(correlation, wire.Bytes(), *pieces)

    async def _run(self, request: wire.Request, attempt: _Attempt) -> None:
        try:
            await self._run_once(request, attempt)
        except SegmentLost as failure:
            if isinstance(request, wire.ReadLocated | wire.ReadNeighbors):  # the mount falls back to Read
                raise
            await self._retry(request, attempt, failure)

    async def _retry(self, request: wire.Request, attempt: _Attempt, failure: SegmentLost) -> None:
        """Repeat a read while its failure is transient. Raises DwError."""
        deadline = trio.current_time() + OUTAGE_WAIT_S
        while failure.is_transient:
            failure.__traceback__ = None  # its frames hold the data that the attempt has read
            await trio.sleep(_RETRY_S)
            async with self._retries:
                if trio.current_time() >= deadline:
                    break
                try:
                    return await self._run_once(request, attempt)
                except SegmentLost as error:
                    failure = error
        raise failure

    async def _run_once(self, request: wire.Request, attempt: _Attempt) -> None:
        size = brings(request)
        await self._admit()
        self._running_bytes += size
        try:
            await self._authorize(request)  # the file may have left the scope
            await attempt()
        finally:
            self._running_bytes -= size
            self._slots.release()
            self._limiter.ease()

    async def _admit(self) -> None:
        """Take a slot. Only one read at a time waits for memory, so that they do not all start when there is some."""
        if not (self._turn.locked() or self._lacks_memory()) and self._slots.acquire_nowait():
            return
        async with self._turn:
            await self._slots.acquire()
            await self._limiter.wait_while(self._lacks_memory)

    def _lacks_memory(self) -> bool:
        return self._running_bytes >= _RUNNING_BYTES_MAX or self._limiter.is_congested()
