"""Write-back of dirty data: the background flush task and the operations that wait for it.

Data is sent when a full segment is queued, when the oldest data is FLUSH_AGE_S old, or on demand: fsync, close on a
shared volume without a lease, the end of a lease, unmount, or a full buffer.

Each in-flight write runs in a task of the flusher, so it continues if its waiter gives up. It stays in flight and
readable while the daemon is offline, and for a limited time while no brick accepts writes. Data that the daemon refuses
is dropped, and the error is reported to the file's open handles. At level Eventual, fsync and close wait only for the
early acknowledgment that the leader has logged the write (ADR 32); the write remains in flight.

On a nearly full volume (`Flusher.is_tight`), each write is flushed before it returns, so that ENOSPC goes to the writer
that caused it. Free space is only an estimate, because metadata grows too.

Dirty data is limited to BYTES_MAX; writers then wait in FIFO order. At most FLIGHTS_MAX segments are in flight, except
that writes under a lease that a caller is waiting for are limited only by BYTES_MAX.
"""

import errno
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, DwError, NamespaceRefusal, NoSpace, Overloaded
from dwd.model.ids import InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.model.limits import FLIGHTS_MAX, INLINE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.units import MIB
from dwd.statemachine.namespace.leases import FENCED
from dwd.wire.messages import Space, Stored, VolumeSpace
from dwfs.cache.blocks import BlockCache
from dwfs.cache.dirty import BYTES_MAX, DirtyFile, InflightWrite, WriteBuffer, shipment
from dwfs.cache.disk_index import DiskIndex
from dwfs.cache.inodes import CacheCounters
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.client.replies import ANEW_MAX, DaemonFault, expect, is_to_be_asked_anew
from dwfs.client.tracing import TRACER
from dwfs.client.waits import WaitRegistry
from dwfs.config import MountOptions
from dwfs.diagnostics.reports import ROOM
from dwfs.engine.cache_update import CacheUpdater
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes

FLUSH_AGE_S: Final = 1.0  # older data has been sent
_TICK_S: Final = 0.5  # polling interval
_TIMES_AGE_S: Final = 10.0  # pending access times alone may wait longer
_TIGHT_BYTES: Final = 32 * MIB  # the estimate is not trusted with less free space than this beyond the dirty data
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

    def __init__(
        self,
        client: Client,
        dirty: WriteBuffer,
        inodes: Inodes,
        handles: Handles,
        patience: WaitRegistry,
        options: MountOptions,
    ) -> None:
        self._client = client
        self._dirty = dirty
        self._inodes = inodes
        self._handles = handles
        self._patience = patience
        self._slots = trio.Semaphore(FLIGHTS_MAX)
        self._wake = trio.Event()
        self._landing = trio.Event()
        self._writers: deque[_Writer] = deque()
        self._nursery: trio.Nursery | None = None
        self._armed = False  # run() has a timer pending
        self._is_held_up = False  # queued data is waiting for an in-flight write to complete
        self._draining = 0
        self._times_sent = 0.0
        self.blocks = BlockCache(options.cache_memory)  # data recently read or stored
        self.on_disk = DiskIndex(options.cache_size)
        self.following = CacheUpdater(inodes, self.blocks, self.on_disk)
        self.available = 0  # free space of the volume, in bytes

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send dirty data as it becomes due, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._times_sent = trio.current_time()
            task_status.started()
            while True:
                self._send_due()
                self._armed = len(self._dirty) > 0
                with trio.move_on_after(_TICK_S if self._armed else math.inf):
                    await self._wake.wait()
                self._wake = trio.Event()

    def written(self) -> None:
        """Notify the flusher of new dirty data or timestamps."""
        if not self._armed or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def has_room(self, length: int) -> bool:
        """Return whether a write of `length` bytes may proceed without waiting."""
        dirty = self._dirty
        return (
            not self._writers and dirty.weight + length <= BYTES_MAX and dirty.unstored_bytes + length <= self.available
        )

    def is_tight(self) -> bool:
        """Return whether the volume is so full that the dirty data may not fit."""
        return self.available - self._dirty.unstored_bytes < _TIGHT_BYTES

    async def make_room(self, length: int) -> None:
        """Wait, in FIFO order, until a write of `length` bytes fits in the buffer and the volume.

        Raises:
            NoSpace: the volume is full.
            Unreachable: no buffer space was freed before the timeout.
            Interrupted: the writer has a pending signal.
        """
        if self._writers or self._dirty.weight + length > BYTES_MAX:
            await self._queue(length)
        if self._dirty.unstored_bytes + length > self.available:
            await self._ask_space(length)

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
                sent = self._send_little(file, durable=durable)
                if not (sent and file.idle):
                    with self._patience.bounded(f"timed out flushing inode {number}"):
                        sent |= await self._send_file(file, durable=durable, early=early)
            finally:
                self._dirty.let_go(file)
        if durable and not sent:
            await self._client.barrier(number)

    async def flush_files(self, numbers: Iterable[InodeNumber]) -> None:
        """Flush the current dirty data of several files in shared batches. Raises as `flush_file` does."""
        files = [file for file in map(self._dirty.hold, numbers) if file is not None]
        try:
            with self._patience.bounded("timed out flushing the files of a directory quota"):
                for flight in self._dirty.plan_files(files):
                    self._start(partial(self._fly, durable=False), flight)
                for file in files:
                    await self._send_file(file, durable=False)
        finally:
            for file in files:
                self._dirty.let_go(file)

    async def wait_for_flights(self, number: InodeNumber) -> None:
        """Wait for a file's current in-flight writes to complete. Raises Unreachable or Interrupted."""
        file = self._dirty.get(number)
        if file is None or not file.flights:
            return
        with self._patience.bounded(f"timed out flushing inode {number}"):
            await self._landed(list(file.flights))

    async def drain(self) -> None:
        """Flush all dirty data, with no timeout."""
        self._draining += 1
        try:
            while len(self._dirty):
                self._wake.set()
                with trio.move_on_after(_TICK_S):
                    await self._landing.wait()
        finally:
            self._draining -= 1

    def lost_files(self) -> int:
        """Return how many files would lose data, with no application notified, if the mount ended now."""
        return len(self._handles.unheard | {file.number for file in self._dirty if file.bytes})

    async def send_closed(self) -> None:
        """Wait until all data written and closed before this call is stored. Later writes are not awaited."""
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
                        await self._landing.wait()
        finally:
            self._draining -= 1

    async def send_leased(self, lease: LeaseId) -> None:
        """Wait until all data written under a lease before this call is stored or abandoned.

        This takes no slot, because the writes that hold the slots may be waiting for a mount that is waiting for this
        lease.
        """
        files = [file for file in self._dirty if file.lease == lease]
        for file in files:
            file.held += 1
        try:
            await self._landed([flight for file in files for flight in file.flights])
            for flight in self._dirty.plan_files(files):
                await self._store(flight, durable=False)
            for file in files:  # a concurrent fsync may have taken one, or a timestamp may need resending
                if not file.idle:
                    await self._send_file(file, durable=False)
        finally:
            for file in files:
                self._dirty.let_go(file)

    async def send_file(self, number: InodeNumber) -> None:
        """Wait, with no timeout, until a file's current dirty data is stored or abandoned."""
        if (file := self._dirty.get(number)) is not None:
            await self._send_now(file)

    async def _send_now(self, file: DirtyFile) -> None:
        file.held += 1
        try:
            await self._send_file(file, durable=False)
        finally:
            self._dirty.let_go(file)

    def _send_due(self) -> None:
        self._is_held_up = False
        if not len(self._dirty):
            return
        everything = self._is_old(trio.current_time()) or self._draining > 0 or len(self._writers) > 0
        while everything or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            flight = self._dirty.plan() if self._slots.value > 0 else None
            if flight is None:
                self._is_held_up = True
                return
            self._slots.acquire_nowait()
            self._start(self._fly_in_slot, flight)

    def _is_old(self, now: float) -> bool:
        oldest = self._dirty.oldest()
        if oldest is not None and now - oldest >= FLUSH_AGE_S - _TICK_S:
            return True
        if now - self._times_sent < _TIMES_AGE_S:
            return False
        self._times_sent = now
        return True

    def _send_little(self, file: DirtyFile, *, durable: bool) -> bool:
        """Send a small write from the calling task; return False if the file does not qualify.

        The reply usually arrives before the task has to yield.
        """
        if file.flights or not 0 < file.waiting.bytes <= INLINE_BYTES_MAX:
            return False
        flight = self._dirty.plan_file(file)
        if flight is None:
            return False
        asked = self._inodes.asking()
        call = self._client.begin_store(shipment(flight)[0], durable=durable, logged=partial(self._logged, flight))
        if isinstance(call.reply, Stored):
            self._stored(flight, call.reply, asked)
        else:
            self._start(partial(self._store, durable=durable, begun=(call, asked)), flight)
        return True

    async def _send_file(self, file: DirtyFile, *, durable: bool, early: bool = False) -> bool:
        """Send a file's dirty data; return whether that also made all earlier changes durable."""
        await self._landed(list(file.flights), early=early)
        fly = partial(self._fly, durable=durable)
        flights: list[InflightWrite] = []
        while len(file.waiting) or file.mtime_waits:
            flight = self._dirty.plan_file(file)
            if flight is not None:
                flights.append(flight)
                self._start(fly, flight)
            elif not file.flights or (flights and not file.has_logged):
                break
            else:  # these ranges would overtake in-flight data of a concurrent or earlier fsync
                await self._landed(list(file.flights))
        await self._landed(list(file.flights), early=early)  # a concurrent caller may have sent this data
        return durable and bool(flights)

    async def _landed(self, flights: list[InflightWrite], *, early: bool = False) -> None:
        while not all(flight.landed or (early and flight.logged) for flight in flights):
            await self._landing.wait()

    def _logged(self, flight: InflightWrite) -> None:
        flight.logged = True
        self._tell_landing()

    def _start(self, fly: Callable[[InflightWrite], Awaitable[None]], flight: InflightWrite) -> None:
        invariant(self._nursery is not None, "M1", "the flusher runs")
        if self._nursery is not None:
            self._nursery.start_soon(fly, flight)

    async def _fly_in_slot(self, flight: InflightWrite) -> None:
        """Store a batch and release the slot that the caller acquired for it."""
        await self._store_in_slot(flight, durable=False)

    async def _store_in_slot(self, flight: InflightWrite, *, durable: bool) -> None:
        """Store a batch and release its slot. A batch for an unresponsive group must not hold up the other groups."""
        if len(self._client.all_groups()) == 1:
            try:
                await self._store(flight, durable=durable)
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
            await self._store(flight, durable=durable)
            nursery.cancel_scope.cancel()

    async def _fly(self, flight: InflightWrite, *, durable: bool) -> None:
        """Store a batch that a caller waits for. Small fsyncs and leased data take no slot (`send_leased`)."""
        if (durable and flight.bytes <= INLINE_BYTES_MAX) or flight.cargo[0].file.lease:
            await self._store(flight, durable=durable)
            return
        await self._slots.acquire()
        await self._store_in_slot(flight, durable=durable)

    async def _store(
        self, flight: InflightWrite, *, durable: bool, begun: tuple[Call, CacheCounters] | None = None
    ) -> None:
        """Store a batch, retrying until it completes or is abandoned.

        `begun` is a call already sent for the batch, with the counters sampled at that time.
        """
        files, payload = shipment(flight)
        began, logged = trio.current_time(), partial(self._logged, flight)
        for tries in count(1):
            asked = self._inodes.asking() if begun is None else begun[1]
            try:
                if begun is None:
                    stored = await self._client.store(files, payload, durable=durable, logged=logged)
                else:
                    (call, _), begun = begun, None
                    stored = await self._client.stored(call)
            except NoSpace:
                self.available = 0  # until free space is next queried
                self._fail(flight, errno.ENOSPC)
                return
            except DwError as error:
                flight.logged = False  # the request failed, so its early acknowledgment no longer holds
                if await self._ends_by(error, flight, durable=durable):
                    return
                if is_to_be_asked_anew(error) and tries <= ANEW_MAX:
                    continue
                if tries <= _TRIES_MAX:
                    log.warning("failed to store %d bytes (attempt %d): %s", flight.bytes, tries, error)
                if tries >= _TRIES_MAX and trio.current_time() - began >= self._endurance(error):
                    self._fail(flight, errno.EIO)
                    return
                await trio.sleep(_TRY_PAUSE_S)
                continue
            self._stored(flight, stored, asked)
            return

    async def _ends_by(self, error: DwError, flight: InflightWrite, *, durable: bool) -> bool:
        """Handle an error that must not be retried for this batch; return whether it was one."""
        if len(flight.cargo) > 1 and _is_for_some(flight, error):
            await self._store_each(flight, durable=durable)
        elif _is_fence(error):
            self._fail(flight, errno.EIO)
        elif _is_seal(error):
            self._fail(flight, errno.EPERM)
        elif not flight.bytes and isinstance(error, NamespaceRefusal) and error.number == errno.EROFS:
            self._land(flight, ())  # only an atime update, and the primary is another region
        else:
            return False
        return True

    async def _store_each(self, flight: InflightWrite, *, durable: bool) -> None:
        """Store each file of a refused batch separately, so that the others are neither lost nor rewritten forever."""
        for part in self._dirty.split(flight):
            await self._store(part, durable=durable)
        flight.landed = True
        self._tell_landing()

    def _stored(self, flight: InflightWrite, stored: Stored, asked: CacheCounters) -> None:
        self.available = stored.available
        if len(stored.inodes) < len(flight.cargo):
            self._tell_vanished(flight, {inode.number for inode in stored.inodes})
        self.following.update(flight, stored.inodes)
        self._inodes.learn_changed(stored.inodes, asked)
        self.following.remember(flight, stored.inodes)
        kept = (cargo.file for cargo in flight.cargo if cargo.file.lease or self._inodes.is_kept(cargo.file.number))
        if any(self._inodes.cache.get(file.number) is None for file in kept):
            self._inodes.forgotten += 1  # a directory page requested earlier would miss the closed file's changes
        self._land(flight, stored.inodes)

    def _tell_vanished(self, flight: InflightWrite, found: set[InodeNumber]) -> None:
        """Report an error for open files that the daemon does not have, since the log drops their data.

        A new primary region may never have received the file. If its creation was refused, that error is reported
        instead.
        """
        for number in (cargo.file.number for cargo in flight.cargo if len(cargo.ranges)):
            if number not in found and self._handles.is_open(number):
                self._handles.failed(number, self._handles.torn.get(number, errno.ESTALE))

    def _endurance(self, error: DwError) -> float:
        """Return how long to retry: indefinitely if the daemon is overloaded, one timeout for a brick fault.

        Callers waiting for the data have their own timeout.
        """
        reported = error.reported if isinstance(error, DaemonFault) else ""
        return {Overloaded.code: math.inf, BrickFault.code: self._patience.timeout}.get(reported, 0.0)

    def _fail(self, flight: InflightWrite, number: int) -> None:
        """Abandon a batch and report the error, except for lost timestamps and files deleted in the meantime."""
        for cargo in flight.cargo:
            is_loss = len(cargo.ranges) and not cargo.file.is_gone
            if is_loss and not self._handles.failed(cargo.file.number, number):
                log.error(
                    "lost %d bytes of inode %d, which has no open handle to report the error to: %s",
                    cargo.ranges.bytes,
                    cargo.file.number,
                    os.strerror(number),
                )
        self._land(flight, ())

    def _land(self, flight: InflightWrite, inodes: Sequence[Inode]) -> None:
        self._dirty.land(flight, inodes)
        self._tell_landing()
        self._admit()
        if self._is_held_up or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def _tell_landing(self) -> None:
        landing, self._landing = self._landing, trio.Event()
        landing.set()

    def _admit(self) -> None:
        """Admit waiting writers in FIFO order."""
        room = BYTES_MAX - self._dirty.weight
        while self._writers and self._writers[0].length <= room:
            writer = self._writers.popleft()
            room -= writer.length
            writer.admitted.set()

    async def _queue(self, length: int) -> None:
        writer = _Writer(length)
        self._writers.append(writer)
        self._wake.set()
        try:
            with self._patience.bounded("timed out waiting for space in the write buffer", ROOM):
                await writer.admitted.wait()
        finally:
            if not writer.admitted.is_set():
                self._writers.remove(writer)

    async def _ask_space(self, length: int) -> None:
        self.available = expect(await self._client.call(VolumeSpace()), Space).available
        if self._dirty.unstored_bytes + length > self.available:
            raise NoSpace("the volume is full")


def _is_for_some(flight: InflightWrite, error: DwError) -> bool:
    """Return whether a refusal may apply to only some files: realms and seals may have changed since batching."""
    is_of_a_realm = isinstance(error, NamespaceRefusal) and error.number in {errno.EROFS, errno.EAGAIN}
    return _is_fence(error) or _is_seal(error) or (is_of_a_realm and bool(flight.bytes))


def _is_seal(error: DwError) -> bool:
    return isinstance(error, NamespaceRefusal) and error.number == errno.EPERM


def _is_fence(error: DwError) -> bool:
    return isinstance(error, NamespaceRefusal) and error.number == FENCED.number
