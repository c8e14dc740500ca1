"""Write-back of dirty data: the background flush task and the operations that wait for it.

Data written under a write lease or exclusive access belongs to the journal, which this module only prompts to send it
(dwfs.engine.journal_sender). Other data is sent when a full segment is queued, when the oldest is FLUSH_AGE_S old, or
on demand: fsync, close, unmount, or a full buffer.

Each in-flight write runs in a task of the flusher, so it continues if its waiter gives up. It stays in flight and
readable while the daemon is offline, and for a limited time while no brick accepts writes. Data that the daemon refuses
is dropped, and the error is reported to the file's open handles. At level Eventual, fsync and close wait only for the
early acknowledgment that the leader has logged the write (ADR 32); the write remains in flight.

A write that exceeds the mount's space grant is flushed before it returns, so that ENOSPC goes to the writer.

Dirty data is limited to BYTES_MAX; writers then wait in FIFO order. At most SEGMENT_WRITES_MAX segments are in flight
besides the journal's, which never wait for another mount's lease.
"""

import errno
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Container, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, DwError, NamespaceRefusal, NoSpace, Overloaded
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_BYTES_MAX, SEGMENT_WRITES_MAX
from dwd.model.region import DATA_UNCONFIRMED
from dwd.statemachine.namespace.leases import FENCED
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.messages import Space, Stored, VolumeSpace
from dwfs.cache.blocks import BlockCache
from dwfs.cache.dirty import BYTES_MAX, DirtyFile, FileWrite, InflightWrite, WriteBuffer, shipment
from dwfs.cache.fingerprints import FingerprintTable
from dwfs.cache.inodes import CacheCounters
from dwfs.cache.journal import Batch, Journal
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.operation_deadlines import SuspendedDeadline
from dwfs.client.replies import AGAIN_MAX, DaemonFault, expect, is_retryable
from dwfs.client.tracing import TRACER
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.diagnostics.reports import BUFFER_SPACE
from dwfs.engine.cache_update import CacheUpdater
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.space_grant import SpaceGrant

FLUSH_AGE_S: Final = 1.0  # older data has been sent
_TICK_S: Final = 0.5  # polling interval
_TIMES_AGE_S: Final = 10.0  # pending access times alone may wait longer
_SLOT_S_MAX: Final = 2.0  # with several groups
_TRIES_MAX: Final = 3  # attempts at a store that fails with a fault, unless the fault is transient
_TRY_PAUSE_S: Final = 1.0

log = logging.getLogger("dwfs.engine")


@attrs.define(eq=False)
class _Writer:
    """A writer waiting for buffer space."""

    length: int
    admitted: trio.Event = attrs.field(factory=trio.Event)


class Flusher:
    """The owner of all in-flight writes."""

    def __init__(  # noqa: PLR0913  # connects the engine's components
        self,
        *,
        client: Client,
        dirty: WriteBuffer,
        journal: Journal,
        grant: SpaceGrant,
        inodes: Inodes,
        handles: Handles,
        waits: WaitRegistry,
        options: MountOptions,
    ) -> None:
        self._client = client
        self._dirty = dirty
        self._journal = journal
        self.grant = grant
        self._inodes = inodes
        self._handles = handles
        self._waits = waits
        self._slots = trio.Semaphore(SEGMENT_WRITES_MAX)
        self._wake = Wakeup()
        self._progress = trio.Event()
        self._writers: deque[_Writer] = deque()
        self._nursery: trio.Nursery | None = None
        self._armed = False  # run() has a timer pending
        self._is_blocked = False  # queued data is waiting for an in-flight write to complete
        self._draining = 0
        self._times_sent = 0.0
        self.blocks = BlockCache(options.cache_memory)  # data recently read or stored
        self.on_disk = FingerprintTable(options.cache_size)
        self.following = CacheUpdater(inodes, self.blocks, self.on_disk)
        self.on_skipped: Callable[[list[FileWrite]], None] = lambda _: None  # data of closed files that the log dropped
        self.small_batch: Call | None = None  # the journal's latest request, if it has no payload

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send dirty data as it becomes due, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._times_sent = trio.current_time()
            task_status.started()
            await run_loop("flush", self._send_and_sleep)

    async def _send_and_sleep(self) -> None:
        self._send_due()
        self._armed = len(self._dirty) > 0
        await self._wake.wait(_TICK_S if self._armed else math.inf)

    def written(self) -> None:
        """Notify the flusher of new dirty data or timestamps."""
        if not self._armed or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def has_space(self, length: int) -> bool:
        """Return whether a write of `length` bytes may proceed without waiting."""
        dirty = self._dirty
        return not self._writers and dirty.weight + length <= BYTES_MAX and self.is_granted(length)

    def is_granted(self, length: int) -> bool:
        """Return whether `length` more bytes may be buffered."""
        return self._dirty.unstored_bytes + length <= self.grant.limit or self.grant.limit == BYTES_MAX

    async def wait_for_space(self, length: int) -> None:
        """Wait, in FIFO order, until a write of `length` bytes fits in the buffer and the volume.

        Raises:
            NoSpace: the volume is full.
            Unreachable: no buffer space was freed before the timeout.
            Interrupted: the writer has a pending signal.
        """
        if self._writers or self._dirty.weight + length > BYTES_MAX:
            await self._wait_in_queue(length)
        if self._dirty.unstored_bytes + length > self.grant.available:
            await self._check_free_space(length)

    async def flush_file(self, number: InodeNumber, *, durable: bool, early: bool = False) -> None:
        """Flush a file's current dirty data. With `durable`, also make it and all earlier changes durable.

        With `early`, an early acknowledgment from the daemon is sufficient. A refusal by the daemon is not raised here
        but recorded on the file's handles.

        Raises:
            Unreachable: the flush timed out; the data stays dirty.
            Interrupted: the requesting process has a pending signal; the data stays dirty.
        """
        file = self._dirty.hold(number)
        sent = False
        if file is not None:
            TRACER.kept()  # trace the writes as part of the current operation
            try:
                sent = (self._seal if file.is_journaled else self._send_inline)(file, durable=durable)
                if not (sent and file.idle):
                    with SuspendedDeadline(), self._waits.bounded(f"timed out flushing inode {number}"):
                        sent |= await self._send_file(file, durable=durable, early=early)
            finally:
                self._dirty.release_hold(file)
        if durable and not sent:
            await self._client.barrier(number)

    async def flush_files(self, numbers: Iterable[InodeNumber]) -> None:
        """Flush the current dirty data of several files in shared batches. Raises as `flush_file` does."""
        files = [file for file in map(self._dirty.hold, numbers) if file is not None]
        try:
            with SuspendedDeadline(), self._waits.bounded("timed out flushing files"):
                self._journal.seal_all()
                for inflight in self._dirty.plan_files(files):
                    self._start(partial(self._send, durable=False), inflight)
                for file in files:
                    await self._send_file(file, durable=False)
        finally:
            for file in files:
                self._dirty.release_hold(file)

    async def wait_for_inflight(self, number: InodeNumber, *, unless_journaled: bool = False) -> None:
        """Wait for a file's current in-flight writes to complete. Raises Unreachable or Interrupted."""
        file = self._dirty.get(number)
        if file is None or not file.inflight_writes or (unless_journaled and file.is_all_journaled):
            return
        with SuspendedDeadline(), self._waits.bounded(f"timed out flushing inode {number}"):
            await self._wait_for_completion(list(file.inflight_writes))

    async def drain(self) -> None:
        """Flush all dirty data and the journal, with no timeout."""
        self._draining += 1
        try:
            while len(self._dirty) or self._journal.streams:
                self._journal.seal_all()
                self._wake.set()
                with trio.move_on_after(_TICK_S):
                    await self._progress.wait()
        finally:
            self._draining -= 1

    def lost_files(self) -> int:
        """Return how many files would lose data, with no application notified, if the mount ended now."""
        return len(self._handles.failed_while_closed | {file.number for file in self._dirty if file.bytes})

    async def send_closed(self) -> None:
        """Wait until all data written and closed before this call is stored. Later writes are not awaited."""
        self._journal.seal_all()
        files = {file.number: file for file in self._dirty}
        self._draining += 1
        try:
            while files:
                for number in [number for number in files if self._handles.is_open_for_writing(number)]:
                    await self._send_now(files.pop(number))
                files = {number: file for number, file in files.items() if self._dirty.get(number) is file}
                if files:
                    self._wake.set()
                    with trio.move_on_after(_TICK_S):
                        await self._progress.wait()
        finally:
            self._draining -= 1

    async def send_journal(self, group: Client | None = None) -> None:
        """Wait, with no timeout, until the current batches of one group, or of all, are applied or abandoned."""
        batches: list[Batch] = []
        for stream in list(self._journal.streams.values()):
            if group is None or self._client.serving(stream.member) is group:
                self._journal.seal(stream)
                batches += stream.sealed
        while not all(batch.is_done for batch in batches):
            await self._progress.wait()

    async def send_file(self, number: InodeNumber) -> None:
        """Wait, with no timeout, until a file's current dirty data is stored or abandoned."""
        if (file := self._dirty.get(number)) is not None:
            await self._send_now(file)

    async def _send_now(self, file: DirtyFile) -> None:
        file.held += 1
        try:
            await self._send_file(file, durable=False)
        finally:
            self._dirty.release_hold(file)

    def _send_due(self) -> None:
        self._is_blocked = False
        if not len(self._dirty):
            return
        if self._draining or (self._writers and not any(stream.sealed for stream in self._journal.streams.values())):
            self._journal.seal_all()
        flush_all = self._is_old(trio.current_time()) or self._draining > 0 or len(self._writers) > 0
        while flush_all or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            inflight = self._dirty.plan() if self._slots.value > 0 else None
            if inflight is None:
                self._is_blocked = True
                return
            self._slots.acquire_nowait()
            self._start(self._store_in_background, inflight)

    def _is_old(self, now: float) -> bool:
        oldest = self._dirty.oldest()
        if oldest is not None and now - oldest >= FLUSH_AGE_S - _TICK_S:
            return True
        if now - self._times_sent < _TIMES_AGE_S:
            return False
        self._times_sent = now
        return True

    def _seal(self, file: DirtyFile, *, durable: bool) -> bool:
        """Have the journal send a file's queued data; return whether that will make all earlier changes durable."""
        has_data, self.small_batch = bool(len(file.waiting)), None
        self._journal.seal_file(file, durable=durable, now=trio.current_time())
        if (call := self.small_batch) is not None:  # the reply usually arrives before the task has to yield
            self._client.poll_for_batch(call)
        return durable and has_data

    def _send_inline(self, file: DirtyFile, *, durable: bool) -> bool:
        """Send a small write from the calling task; return False if the file does not qualify.

        The reply usually arrives before the task has to yield.
        """
        if file.inflight_writes or not 0 < file.waiting.bytes <= INLINE_BYTES_MAX:
            return False
        inflight = self._dirty.plan_file(file)
        if inflight is None:
            return False
        counters = self._inodes.sample_counters()
        call = self._client.begin_store(shipment(inflight)[0], durable=durable, logged=partial(self.logged, inflight))
        if isinstance(call.reply, Stored):
            self.stored(inflight, call.reply.inodes, call.reply.available, counters)
        else:
            self._start(partial(self._store, durable=durable, pending_call=(call, counters)), inflight)
        return True

    async def _send_file(self, file: DirtyFile, *, durable: bool, early: bool = False) -> bool:
        """Send a file's dirty data; return whether that also made all earlier changes durable."""
        if file.is_journaled:
            self._journal.seal_file(file, durable=False, now=trio.current_time())
        await self._wait_for_completion(list(file.inflight_writes), early=early)
        send = partial(self._send, durable=durable)
        inflight_writes: list[InflightWrite] = []
        while (len(file.waiting) or file.mtime_waits) and not file.is_journaled:  # or it was written after this call
            inflight = self._dirty.plan_file(file)
            if inflight is not None:
                inflight_writes.append(inflight)
                self._start(send, inflight)
            elif not file.inflight_writes or (inflight_writes and not file.has_logged):
                break
            else:  # these ranges would overtake in-flight data of a concurrent or earlier fsync
                await self._wait_for_completion(list(file.inflight_writes))
        # a concurrent caller may have sent this data
        await self._wait_for_completion(list(file.inflight_writes), early=early)
        return durable and bool(inflight_writes)

    async def _wait_for_completion(self, inflight_writes: list[InflightWrite], *, early: bool = False) -> None:
        while not all(inflight.is_complete or (early and inflight.logged) for inflight in inflight_writes):
            await self._progress.wait()

    def logged(self, inflight: InflightWrite) -> None:
        """Record an early acknowledgment."""
        inflight.logged = True
        self.progressed()

    def _start(self, send: Callable[[InflightWrite], Awaitable[None]], inflight: InflightWrite) -> None:
        invariant(self._nursery is not None, "M1", "the flusher runs")
        if self._nursery is not None:
            self._nursery.start_soon(send, inflight)

    async def _store_in_background(self, inflight: InflightWrite) -> None:
        """Store a batch and release the slot that the caller acquired for it."""
        await self._store_in_slot(inflight, durable=False)

    async def _store_in_slot(self, inflight: InflightWrite, *, durable: bool) -> None:
        """Store a batch and release its slot. A batch for an unresponsive group must not hold up the other groups."""
        if len(self._client.all_groups()) == 1:
            try:
                await self._store(inflight, durable=durable)
            finally:
                self._slots.release()
            return

        async def hold_slot() -> None:
            try:
                await trio.sleep(_SLOT_S_MAX)
            finally:
                self._slots.release()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(hold_slot)
            await self._store(inflight, durable=durable)
            nursery.cancel_scope.cancel()

    async def _send(self, inflight: InflightWrite, *, durable: bool) -> None:
        """Store a batch that a caller waits for. Small fsyncs take no slot."""
        if durable and inflight.bytes <= INLINE_BYTES_MAX:
            await self._store(inflight, durable=durable)
            return
        await self._slots.acquire()
        await self._store_in_slot(inflight, durable=durable)

    async def _store(
        self, inflight: InflightWrite, *, durable: bool, pending_call: tuple[Call, CacheCounters] | None = None
    ) -> None:
        """Store a batch, retrying until it completes or is abandoned.

        `pending_call` is a call already sent for the batch, with the counters sampled at that time.
        """
        files, payload = shipment(inflight)
        began, logged = trio.current_time(), partial(self.logged, inflight)
        for tries in count(1):
            counters = self._inodes.sample_counters() if pending_call is None else pending_call[1]
            try:
                if pending_call is None:
                    stored = await self._client.store(files, payload, durable=durable, logged=logged)
                else:
                    (call, _), pending_call = pending_call, None
                    stored = await self._client.stored(call)
            except NoSpace:
                self.grant.update(0)  # until free space is next queried
                self._fail(inflight, errno.ENOSPC)
                return
            except DwError as error:
                inflight.logged = False  # the request failed, so its early acknowledgment no longer holds
                if await self._handle_permanent_error(error, inflight, durable=durable):
                    return
                if is_retryable(error) and tries <= AGAIN_MAX:
                    continue
                if tries <= _TRIES_MAX:
                    log.warning("failed to store %d bytes (attempt %d): %s", inflight.bytes, tries, error)
                if tries >= _TRIES_MAX and trio.current_time() - began >= self._retry_timeout(error):
                    self._fail(inflight, errno.EIO)
                    return
                await trio.sleep(_TRY_PAUSE_S)
                continue
            self.stored(inflight, stored.inodes, stored.available, counters)
            return

    async def _handle_permanent_error(self, error: DwError, inflight: InflightWrite, *, durable: bool) -> bool:
        """Handle an error that must not be retried for this batch; return whether it was one."""
        if len(inflight.writes) > 1 and _may_affect_only_some_files(inflight, error):
            await self._store_each(inflight, durable=durable)
        elif _is_fenced_error(error):
            self._fail(inflight, errno.EIO)
        elif DATA_UNCONFIRMED in str(error):  # a repetition would overwrite it, which stops all changes (ADR 31)
            log.warning("a failover could lose %d bytes: %s", inflight.bytes, error)
            self._fail(inflight, errno.EIO, is_kept=True)
        elif _is_sealed_error(error):
            self._fail(inflight, errno.EPERM)
        elif not inflight.bytes and isinstance(error, NamespaceRefusal) and error.number == errno.EROFS:
            self._complete(inflight, ())  # only an atime update, and the primary is another region
        else:
            return False
        return True

    async def _store_each(self, inflight: InflightWrite, *, durable: bool) -> None:
        """Store each file of a refused batch separately, so that the others are neither lost nor rewritten forever."""
        for part in self._dirty.split(inflight):
            await self._store(part, durable=durable)
        inflight.is_complete = True
        self.progressed()

    def stored(
        self,
        inflight: InflightWrite,
        inodes: Sequence[Inode],
        available: int,
        counters: CacheCounters,
        *,
        refused: int = 0,
    ) -> None:
        """Complete a write. `refused` is the errno for the files that are not among `inodes`, unless they are gone."""
        if len(inodes) < len(inflight.writes):
            self._report_skipped(inflight, {inode.number for inode in inodes}, refused)
        self.following.update(inflight, inodes)
        self._inodes.learn_changed(inodes, counters)
        self.following.remember(inflight, inodes)
        kept = (write.file for write in inflight.writes if write.file.lease or self._inodes.is_kept(write.file.number))
        if any(self._inodes.cache.get(file.number) is None for file in kept):
            self._inodes.forgotten += 1  # a directory page requested earlier would miss the closed file's changes
        self._complete(inflight, inodes)
        self.grant.update(available)

    def abandon(
        self, inflight: InflightWrite, files: Container[InodeNumber], error_number: int
    ) -> tuple[InflightWrite | None, list[FileWrite]]:
        """Fail the data of some files with an errno. Return what is left of the write, and the data."""
        part = self._dirty.extract(inflight, files)
        inflight.is_complete = not inflight.writes
        self._fail(part, error_number, is_kept=True)
        return None if inflight.is_complete else inflight, [write for write in part.writes if not write.file.is_gone]

    def _report_skipped(self, inflight: InflightWrite, found: set[InodeNumber], refused: int) -> None:
        """Report an error for the files whose data the log has dropped, because they are sealed or do not exist.

        A new primary region may never have received the file. If its creation was refused, that error is reported
        instead.
        """
        skipped = [write for write in inflight.writes if len(write.ranges) and write.file.number not in found]
        for write in skipped:
            number = write.file.number
            if refused or self._handles.is_open(number):
                self._handles.failed(number, refused or self._handles.torn.get(number, errno.ESTALE))
        if closed := [write for write in skipped if write.was_closed and not write.file.is_gone]:
            self.on_skipped(closed)

    def _retry_timeout(self, error: DwError) -> float:
        """Return how long to retry: indefinitely if the daemon is overloaded, one timeout for a brick fault.

        Callers waiting for the data have their own timeout.
        """
        reported = error.reported if isinstance(error, DaemonFault) else ""
        return {Overloaded.code: math.inf, BrickFault.code: self._waits.timeout}.get(reported, 0.0)

    def _fail(self, inflight: InflightWrite, error_number: int, *, is_kept: bool = False) -> None:
        """Abandon a batch and report the error, except for lost timestamps and files deleted in the meantime."""
        for write in inflight.writes:
            is_loss = len(write.ranges) and not write.file.is_gone
            if is_loss and not self._handles.failed(write.file.number, error_number) and not is_kept:
                log.error(
                    "lost %d bytes of inode %d, which has no open handle to report the error to: %s",
                    write.ranges.bytes,
                    write.file.number,
                    os.strerror(error_number),
                )
        self._complete(inflight, ())

    def _complete(self, inflight: InflightWrite, inodes: Sequence[Inode]) -> None:
        self._dirty.complete(inflight, inodes)
        self.progressed()
        self._admit_writers()
        if self._is_blocked or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def progressed(self) -> None:
        """Wake the tasks that wait for a write or a batch to complete."""
        progress, self._progress = self._progress, trio.Event()
        progress.set()

    def _admit_writers(self) -> None:
        """Admit waiting writers in FIFO order."""
        available_bytes = BYTES_MAX - self._dirty.weight
        while self._writers and self._writers[0].length <= available_bytes:
            writer = self._writers.popleft()
            available_bytes -= writer.length
            writer.admitted.set()

    async def _wait_in_queue(self, length: int) -> None:
        writer = _Writer(length)
        self._writers.append(writer)
        self._wake.set()
        try:
            with self._waits.bounded("timed out waiting for space in the write buffer", BUFFER_SPACE):
                await writer.admitted.wait()
        finally:
            if not writer.admitted.is_set():
                self._writers.remove(writer)

    async def _check_free_space(self, length: int) -> None:
        if self._dirty.unstored_bytes + length > expect(await self._client.call(VolumeSpace()), Space).available:
            raise NoSpace("the volume is full")


def _may_affect_only_some_files(inflight: InflightWrite, error: DwError) -> bool:
    """Return whether a refusal may apply to only some files: realms and seals may have changed since batching."""
    is_realm_error = isinstance(error, NamespaceRefusal) and error.number in {errno.EROFS, errno.EAGAIN}
    return _is_fenced_error(error) or _is_sealed_error(error) or (is_realm_error and bool(inflight.bytes))


def _is_sealed_error(error: DwError) -> bool:
    return isinstance(error, NamespaceRefusal) and error.number == errno.EPERM


def _is_fenced_error(error: DwError) -> bool:
    return isinstance(error, NamespaceRefusal) and error.number == FENCED.number
