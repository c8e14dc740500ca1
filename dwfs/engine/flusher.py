"""Sends what is dirty: the one task that does it in the background, and those who wait for it.

Sent: as soon as a whole segment waits, when the oldest bytes are FLUSH_AGE_S old, and when somebody
needs it (fsync, close on a shared volume without a lease, the end of a lease, umount, a full buffer). Whoever has to
wait for a flight leaves it to a task here, so that it is not lost when he gives up; while the daemon is away it
stays in the air, its bytes readable, and for a while when no brick takes anything. What the daemon refuses is dropped,
and told to who has the file open. At level Eventual fsync and close wait only until the daemon says that the leader has
logged a flight (ADR 32); it stays in the air all the same.

On a volume that is nearly full a write is sent before it returns (is_tight), so that who gets ENOSPC is who
wrote too much: the room is an estimate, for metadata grows too.

Bounds: BYTES_MAX dirty (writers wait, in order), FLIGHTS_MAX segments in the air (the next waits); those of a lease
that somebody waits for are bound by BYTES_MAX alone.
"""

import errno
import logging
import math
import os
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from itertools import count
from typing import Final

import attrs
import trio

from dwd.model.checks import invariant
from dwd.model.errors import BrickFault, DwError, NamespaceRefusal, NoSpace, Overloaded
from dwd.model.ids import InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.limits import FLIGHTS_MAX, INLINE_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.units import MIB
from dwd.namespace.leases import FENCED
from dwd.wire.messages import Barrier, Space, Stored, VolumeSpace
from dwfs.answers import ANEW_MAX, DaemonFault, expect, is_to_be_asked_anew
from dwfs.cache.blocks import BlockCache
from dwfs.cache.dirty import BYTES_MAX, Dirty, DirtyFile, Flight, shipment
from dwfs.cache.disk_index import DiskIndex
from dwfs.cache.inodes import Asked
from dwfs.calls import Call
from dwfs.client import Client
from dwfs.config import MountOptions
from dwfs.engine.following import Following
from dwfs.engine.inodes import Inodes
from dwfs.handles import Handles
from dwfs.patience import Patience
from dwfs.slowness import ROOM
from dwfs.tracing import TRACER

FLUSH_AGE_S: Final = 1.0  # what was written longer ago is on its way
_TICK_S: Final = 0.5  # between two looks
_TIMES_AGE_S: Final = 10.0  # late access times alone may wait longer
_TIGHT_BYTES: Final = 32 * MIB  # with less room than this beyond what is dirty, the estimate is not relied on
_TRIES_MAX: Final = 3  # of a store that the daemon reports a fault for, unless that may pass
_TRY_PAUSE_S: Final = 1.0

log = logging.getLogger(__name__)


@attrs.define(eq=False)
class _Writer:
    """Somebody who waits for room."""

    length: int
    admitted: trio.Event = attrs.field(factory=trio.Event)


class Flusher:
    """Owner of the flights."""

    def __init__(
        self, client: Client, dirty: Dirty, inodes: Inodes, handles: Handles, patience: Patience, options: MountOptions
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
        self._armed = False  # run() wakes by itself
        self._is_held_up = False  # something waits for a flight to land
        self._draining = 0
        self._times_sent = 0.0
        self.blocks = BlockCache(options.cache_memory)  # what was read, and what was just stored
        self.on_disk = DiskIndex(options.cache_size)
        self.following = Following(inodes, self.blocks, self.on_disk)
        self.available = 0  # bytes that the volume can still store

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Send what is due, until cancelled."""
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
        """Something became dirty."""
        if not self._armed or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def has_room(self, length: int) -> bool:
        """Whether a write may go on at once."""
        dirty = self._dirty
        return (
            not self._writers and dirty.weight + length <= BYTES_MAX and dirty.unstored_bytes + length <= self.available
        )

    def is_tight(self) -> bool:
        """Whether the volume is so full that what is dirty may not fit."""
        return self.available - self._dirty.unstored_bytes < _TIGHT_BYTES

    async def make_room(self, length: int) -> None:
        """Wait for one's turn to write.

        Raises:
            NoSpace: the volume cannot store it.
            Unreachable: nothing moved within the bound.
            Interrupted: the writer has a signal.
        """
        if self._writers or self._dirty.weight + length > BYTES_MAX:
            await self._queue(length)
        if self._dirty.unstored_bytes + length > self.available:
            await self._ask_space(length)

    async def flush_file(self, number: InodeNumber, *, durable: bool, early: bool = False) -> None:
        """Send what a file has now; with `durable`, it and everything before it survives a power cut.

        `early`: that it is logged will do, where the daemon says so. What the daemon refused is not raised here, but
        told to the handles.

        Raises:
            Unreachable: the daemon did not take it within the bound; it stays dirty.
            Interrupted: who waits has a signal; it stays dirty.
        """
        file = self._dirty.hold(number)
        sent = False
        if file is not None:
            TRACER.kept()  # its flights belong to the operation in hand
            try:
                sent = self._send_little(file, durable=durable)
                if not (sent and file.idle):
                    with self._patience.bounded(f"the bytes of inode {number} were not taken within the bound"):
                        sent |= await self._send_file(file, durable=durable, early=early)
            finally:
                self._dirty.let_go(file)
        if durable and not sent:
            await self._client.call(Barrier())

    async def wait_for_flights(self, number: InodeNumber) -> None:
        """Wait until nothing of a file that is in the air now is there any more. Raises Unreachable, Interrupted."""
        file = self._dirty.get(number)
        if file is None or not file.flights:
            return
        with self._patience.bounded(f"the bytes of inode {number} were not taken within the bound"):
            await self._landed(list(file.flights))

    async def drain(self) -> None:
        """Send everything, for as long as it takes."""
        self._draining += 1
        try:
            while len(self._dirty):
                self._wake.set()
                with trio.move_on_after(_TICK_S):
                    await self._landing.wait()
        finally:
            self._draining -= 1

    def lost_files(self) -> int:
        """How many would lack bytes if the mount ended now, without any program having been told."""
        return len(self._handles.unheard | {file.number for file in self._dirty if file.bytes})

    async def send_closed(self) -> None:
        """Return when all that was written and closed before now is stored; who writes meanwhile is not waited for."""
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
        """Return when all that was written under a lease before now is stored, or given up.

        It takes no slot: those who have them may wait for a mount that waits for this.
        """
        files = [file for file in self._dirty if file.lease == lease]
        for file in files:
            file.held += 1
        try:
            await self._landed([flight for file in files for flight in file.flights])
            for flight in self._dirty.plan_files(files):
                await self._store(flight, durable=False)
            for file in files:  # an fsync may have been at one meanwhile, and a late time may have to go again
                if not file.idle:
                    await self._send_file(file, durable=False)
        finally:
            for file in files:
                self._dirty.let_go(file)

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
        """Send a few bytes in the turn of who waits: mostly the answer comes in it as well. False: not so few."""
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
        """Send what the file has; whether that made everything before it durable."""
        await self._landed(list(file.flights), early=early)
        fly = partial(self._fly, durable=durable)
        flights: list[Flight] = []
        while len(file.waiting) or file.mtime_waits:
            flight = self._dirty.plan_file(file)
            if flight is not None:
                flights.append(flight)
                self._start(fly, flight)
            elif not file.flights or (flights and not file.has_logged):
                break
            else:  # another fsync of this file, or an earlier one, has bytes in the air that these would overtake
                await self._landed(list(file.flights))
        await self._landed(list(file.flights), early=early)  # who has waited beside us may have taken our bytes
        return durable and bool(flights)

    async def _landed(self, flights: list[Flight], *, early: bool = False) -> None:
        while not all(flight.landed or (early and flight.logged) for flight in flights):
            await self._landing.wait()

    def _logged(self, flight: Flight) -> None:
        flight.logged = True
        self._tell_landing()

    def _start(self, fly: Callable[[Flight], Awaitable[None]], flight: Flight) -> None:
        invariant(self._nursery is not None, "M1", "the flusher runs")
        if self._nursery is not None:
            self._nursery.start_soon(fly, flight)

    async def _fly_in_slot(self, flight: Flight) -> None:
        """The slot is taken already."""
        try:
            await self._store(flight, durable=False)
        finally:
            self._slots.release()

    async def _fly(self, flight: Flight, *, durable: bool) -> None:
        """Somebody waits for it. A small fsync needs no slot, nor what was written under a lease: see send_leased()."""
        if (durable and flight.bytes <= INLINE_BYTES_MAX) or flight.cargo[0].file.lease:
            await self._store(flight, durable=durable)
            return
        async with self._slots:
            await self._store(flight, durable=durable)

    async def _store(self, flight: Flight, *, durable: bool, begun: tuple[Call, Asked] | None = None) -> None:
        """Send a flight until it lands, or is given up. `begun`: a call that has it already, and when it was made."""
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
                self.available = 0  # until somebody asks
                self._fail(flight, errno.ENOSPC)
                return
            except DwError as error:
                flight.logged = False  # that request has come to nothing
                if await self._ends_by(error, flight, durable=durable):
                    return
                if is_to_be_asked_anew(error) and tries <= ANEW_MAX:
                    continue
                if tries <= _TRIES_MAX:
                    log.warning("a store of %d bytes failed (try %d): %s", flight.bytes, tries, error)
                if tries >= _TRIES_MAX and trio.current_time() - began >= self._endurance(error):
                    self._fail(flight, errno.EIO)
                    return
                await trio.sleep(_TRY_PAUSE_S)
                continue
            self._stored(flight, stored, asked)
            return

    async def _ends_by(self, error: DwError, flight: Flight, *, durable: bool) -> bool:
        """Whether a refusal is the end of a flight, which is then seen to."""
        if len(flight.cargo) > 1 and _is_for_some(flight, error):
            await self._store_each(flight, durable=durable)
        elif _is_fence(error):
            self._fail(flight, errno.EIO)
        elif not flight.bytes and isinstance(error, NamespaceRefusal) and error.number == errno.EROFS:
            self._land(flight, ())  # its home is in another region, and it was only read here
        else:
            return False
        return True

    async def _store_each(self, flight: Flight, *, durable: bool) -> None:
        """One of its files was refused: the others are not lost for that, nor laid again and again."""
        for part in self._dirty.split(flight):
            await self._store(part, durable=durable)
        flight.landed = True
        self._tell_landing()

    def _stored(self, flight: Flight, stored: Stored, asked: Asked) -> None:
        self.available = stored.available
        if len(stored.inodes) < len(flight.cargo):
            self._tell_vanished(flight, {inode.number for inode in stored.inodes})
        self.following.update(flight, stored.inodes)
        self._inodes.learn_changed(stored.inodes, asked)
        self.following.remember(flight, stored.inodes)
        kept = (cargo.file for cargo in flight.cargo if cargo.file.lease or self._inodes.is_kept(cargo.file.number))
        if any(self._inodes.cache.get(file.number) is None for file in kept):
            self._inodes.forgotten += 1  # a page of a directory that was asked for before lacks what was closed
        self._land(flight, stored.inodes)

    def _tell_vanished(self, flight: Flight, found: set[InodeNumber]) -> None:
        """The log drops bytes of a file that it lacks. That can be an open one: a new home may never have had it.

        If its making was declined, that is the cause to tell.
        """
        for number in (cargo.file.number for cargo in flight.cargo if len(cargo.ranges)):
            if number not in found and self._handles.is_open(number):
                self._handles.failed(number, self._handles.torn.get(number, errno.ESTALE))

    def _endurance(self, error: DwError) -> float:
        """For how long to try again: a daemon that has too much to do is like one that is away, and bricks come back.

        Whoever waits for the bytes has a bound of his own.
        """
        reported = error.reported if isinstance(error, DaemonFault) else ""
        return {Overloaded.code: math.inf, BrickFault.code: self._patience.timeout}.get(reported, 0.0)

    def _fail(self, flight: Flight, number: int) -> None:
        """Late times alone are no loss to tell anybody of, nor are bytes of a file that was removed meanwhile."""
        for cargo in flight.cargo:
            is_loss = len(cargo.ranges) and not cargo.file.is_gone
            if is_loss and not self._handles.failed(cargo.file.number, number):
                log.error(
                    "%d bytes of inode %d are lost, and nobody has it open to be told: %s",
                    cargo.ranges.bytes,
                    cargo.file.number,
                    os.strerror(number),
                )
        self._land(flight, ())

    def _land(self, flight: Flight, inodes: Sequence[Inode]) -> None:
        self._dirty.land(flight, inodes)
        self._tell_landing()
        self._admit()
        if self._is_held_up or self._dirty.waiting_bytes >= SEGMENT_BYTES_MAX:
            self._wake.set()

    def _tell_landing(self) -> None:
        landing, self._landing = self._landing, trio.Event()
        landing.set()

    def _admit(self) -> None:
        """Let writers go on, in the order in which they came."""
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
            with self._patience.bounded("the write buffer is full, and the daemon took nothing within the bound", ROOM):
                await writer.admitted.wait()
        finally:
            if not writer.admitted.is_set():
                self._writers.remove(writer)

    async def _ask_space(self, length: int) -> None:
        self.available = expect(await self._client.call(VolumeSpace()), Space).available
        if self._dirty.unstored_bytes + length > self.available:
            raise NoSpace("the volume is full")


def _is_for_some(flight: Flight, error: DwError) -> bool:
    """Whether a refusal may hold for some files only: a directory may have been set apart since the packing."""
    is_of_a_realm = isinstance(error, NamespaceRefusal) and error.number in {errno.EROFS, errno.EAGAIN}
    return _is_fence(error) or (is_of_a_realm and bool(flight.bytes))


def _is_fence(error: DwError) -> bool:
    return isinstance(error, NamespaceRefusal) and error.number == FENCED.number
