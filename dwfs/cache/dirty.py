"""The write-back buffer: data written to this mount and not yet stored, and how it is batched.

Each file has queued ranges and in-flight writes (`InflightWrite`). A read sees the stored data, overlaid by in-flight
data, overlaid by queued data. In-flight data stays readable until its write completes. In-flight writes of one file
never overlap, so they may complete in any order.

`WriteBuffer.plan` packs the ranges of many files, in the order in which they became dirty, into batches of at most one
segment. Within a batch:

- All data has the same protection.
- All files are in the same realm, because the batch goes to that realm's primary region.
- All files are under the same lease, or none, so that data that must be sent before a lease is returned never waits for
  another mount's lease.

Queued and in-flight data together are limited to BYTES_MAX. A writer that would exceed the limit waits (see
dwfs.engine.flusher).
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from dwd.model.ids import NO_LEASE, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.partition_ids import partition_of
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, RealmId
from dwd.model.units import KIB, MIB
from dwd.statemachine.schema.commands import FileData
from dwfs.cache.ranges import Piece, Ranges

BYTES_MAX: Final = 64 * MIB
_PIECE_OVERHEAD_BYTES: Final = 256  # memory cost of a piece and its list entries, so that tiny writes are limited too
_FILE_OVERHEAD_BYTES: Final = 1 * KIB  # memory cost of a file's own objects
# smaller pieces are concatenated, because a vectored write takes at most 1,024 buffers
_JOINED_BYTES_MAX: Final = 64 * KIB


class FileWrite(msgspec.Struct, eq=False):
    """One file's part of an in-flight write."""

    file: "DirtyFile"
    ranges: Ranges
    mtime: int | None
    atime: int | None


class InflightWrite(msgspec.Struct, eq=False):
    """One `Store` request in flight. `weight` is the amount counted against BYTES_MAX."""

    cargo: list[FileWrite]
    bytes: int
    weight: int
    landed: bool = False
    logged: bool = False  # at level Eventual: on the leader's disk, but not yet complete


class DirtyFile(msgspec.Struct, eq=False):
    """The unstored data and timestamps of one file.

    `since` is the time at which its data became dirty, or None if only timestamps are pending.
    """

    number: InodeNumber
    waiting: Ranges = msgspec.field(default_factory=Ranges)
    flights: list[InflightWrite] = msgspec.field(default_factory=list)
    flying: list[Ranges] = msgspec.field(default_factory=list)
    since: float | None = None
    mtime: int | None = None  # newer than the daemon's value, or in flight
    atime: int | None = None
    mtime_waits: bool = False  # to be sent with the next batch
    atime_waits: bool = False
    held: int = 0  # number of callers, such as fsync, that send this file themselves
    is_gone: bool = False  # deleted and no longer open
    protection: Protection | None = None  # as last reported by the daemon; a segment has a single protection
    realm: RealmId = ROOT_REALM  # likewise
    lease: LeaseId = NO_LEASE  # the lease under which it became dirty; may have ended since

    @property
    def end(self) -> int:
        """The offset just past the last unstored byte."""
        end = self.waiting.end
        for ranges in self.flying:
            end = max(end, ranges.end)
        return end

    @property
    def bytes(self) -> int:
        """The number of unstored bytes."""
        count = self.waiting.bytes
        for ranges in self.flying:
            count += ranges.bytes
        return count

    @property
    def idle(self) -> bool:
        """Whether nothing is queued or in flight."""
        return not (self.flights or len(self.waiting) or self.mtime_waits or self.atime_waits)

    @property
    def has_logged(self) -> bool:
        """Whether any in-flight write was acknowledged early, so that fsync or close may have returned."""
        return any(flight.logged for flight in self.flights)

    @property
    def waiting_weight(self) -> int:
        """The amount that the queued ranges count against BYTES_MAX."""
        return self.waiting.bytes + _PIECE_OVERHEAD_BYTES * len(self.waiting)

    def covers(self, start: int, end: int) -> bool:
        """Return whether [start, end) can be read without asking the daemon."""
        return self.waiting.covers(start, end) or any(ranges.covers(start, end) for ranges in self.flying)

    def overlay(self, target: bytearray, offset: int) -> None:
        """Copy the unstored data over `target`, which starts at file offset `offset`."""
        for ranges in self.flying:
            ranges.overlay(target, offset)
        self.waiting.overlay(target, offset)


class WriteBuffer:
    """All files with unstored changes, in the order in which they became dirty."""

    def __init__(self) -> None:
        self._files: dict[InodeNumber, DirtyFile] = {}
        self.waiting_bytes = 0
        self._flying_bytes = 0
        self.weight = 0  # against BYTES_MAX
        self.landings = 0  # incremented whenever an in-flight write completes

    def __iter__(self) -> Iterator[DirtyFile]:
        """Iterate over the dirty files."""
        return iter(self._files.values())

    def __len__(self) -> int:
        """Return the number of dirty files."""
        return len(self._files)

    @property
    def unstored_bytes(self) -> int:
        """The number of queued and in-flight bytes."""
        return self.waiting_bytes + self._flying_bytes

    def get(self, number: InodeNumber) -> DirtyFile | None:
        """Return a file's unstored changes, or None if it has none."""
        return self._files.get(number)

    def oldest(self) -> float | None:
        """Return when the oldest queued data became dirty, ignoring held files."""
        times = (file.since for file in self._files.values() if not file.held)
        return min((since for since in times if since is not None), default=None)

    def write(  # noqa: PLR0913  # avoids allocating an object per write
        self,
        number: InodeNumber,
        offset: int,
        data: bytes,
        *,
        now: float,
        mtime: int,
        protection: Protection | None = None,
        realm: RealmId = ROOT_REALM,
        lease: LeaseId = NO_LEASE,
    ) -> None:
        """Buffer a write. `now` is from trio's clock, whose origin is arbitrary; the rest describes the file."""
        file = self._file(number)
        before, weight = file.waiting.bytes, file.waiting_weight
        if lease and not (before or file.flights):
            file.lease = lease
        file.waiting.write(offset, data)
        self.waiting_bytes += file.waiting.bytes - before
        self.weight += file.waiting_weight - weight
        if file.since is None:
            file.since = now
        file.mtime, file.mtime_waits = mtime, True
        file.protection, file.realm = protection, realm

    def touch(
        self, number: InodeNumber, *, atime: int | None = None, mtime: int | None = None, realm: RealmId = ROOT_REALM
    ) -> None:
        """Record timestamps that may be sent lazily."""
        file = self._file(number)
        file.realm = realm
        if atime is not None:
            file.atime, file.atime_waits = atime, True
        if mtime is not None:
            file.mtime, file.mtime_waits = mtime, True

    def settle_times(self, number: InodeNumber, *, atime: bool, mtime: bool) -> None:
        """Discard pending timestamps that the caller is setting explicitly, so that no batch sends them."""
        file = self._files.get(number)
        if file is None:
            return
        if atime:
            file.atime, file.atime_waits = None, False
        if mtime:
            file.mtime, file.mtime_waits = None, False
        self._drop_if_idle(file)

    def truncate(self, number: InodeNumber, size: int) -> None:
        """Discard queued data beyond `size`."""
        file = self._files.get(number)
        if file is None:
            return
        before, weight = file.waiting.bytes, file.waiting_weight
        file.waiting.truncate(size)
        self.waiting_bytes += file.waiting.bytes - before
        self.weight += file.waiting_weight - weight
        if not len(file.waiting):
            file.since = None
        self._drop_if_idle(file)

    def forget(self, number: InodeNumber) -> None:
        """Discard the queued changes of a deleted file. In-flight writes complete normally."""
        file = self._files.get(number)
        if file is None:
            return
        file.is_gone = True
        self.truncate(number, 0)
        file.mtime_waits = file.atime_waits = False
        self._drop_if_idle(file)

    def hold(self, number: InodeNumber) -> DirtyFile | None:
        """Exclude a file from `plan`. The caller sends it and then calls `let_go`."""
        file = self._files.get(number)
        if file is not None:
            file.held += 1
        return file

    def let_go(self, file: DirtyFile) -> None:
        """Release a hold taken with `hold`."""
        file.held -= 1
        self._drop_if_idle(file)

    def plan(self) -> InflightWrite | None:
        """Build one batch from the files that are not held; return None if nothing can be sent now."""
        return self._pack(file for file in self._files.values() if not file.held)

    def plan_file(self, file: DirtyFile) -> InflightWrite | None:
        """Build one batch from this file only."""
        return self._pack([file])

    def plan_files(self, files: Sequence[DirtyFile]) -> list[InflightWrite]:
        """Build batches for everything in these files that can be sent now."""
        return list(iter(lambda: self._pack(files), None))

    def _pack(self, files: Iterable[DirtyFile]) -> InflightWrite | None:
        cargo: list[FileWrite] = []
        lead: DirtyFile | None = None  # the first file with data; it determines the batch's protection
        room, places = SEGMENT_BYTES_MAX, SEGMENT_RANGES_MAX
        for file in files:
            if room <= 0 or places <= 0:
                break
            if lead is not None and len(file.waiting) and file.protection != lead.protection:
                continue
            if cargo and (file.realm != cargo[0].file.realm or file.lease != cargo[0].file.lease):
                continue
            if cargo and partition_of(file.number) != partition_of(cargo[0].file.number):
                continue
            load = self._load(file, room, places)
            if load is not None:
                cargo.append(load)
                lead = file if lead is None and len(load.ranges) else lead
                room -= load.ranges.bytes
                places -= max(1, len(load.ranges))
        return self._take_off(cargo) if cargo else None

    def split(self, flight: InflightWrite) -> list[InflightWrite]:
        """Replace a batch with one batch per file. The caller marks the original as complete."""
        parts = [_flight_of([cargo]) for cargo in flight.cargo]
        for cargo, part in zip(flight.cargo, parts, strict=True):
            cargo.file.flights[cargo.file.flights.index(flight)] = part
        return parts

    def land(self, flight: InflightWrite, inodes: Sequence[Inode]) -> None:
        """Complete a batch that was stored or abandoned. `inodes` are the daemon's current versions."""
        flight.landed = True
        self.landings += 1
        self.weight -= flight.weight
        self._flying_bytes -= flight.bytes
        committed = {inode.number: inode for inode in inodes}
        for cargo in flight.cargo:
            file = cargo.file
            file.flights.remove(flight)
            file.flying.remove(cargo.ranges)
            self._check_times(file, committed.get(file.number))
            self._drop_if_idle(file)

    def _load(self, file: DirtyFile, room: int, places: int) -> FileWrite | None:
        weight = file.waiting_weight
        pieces = file.waiting.take(room, places, file.flying)
        self.weight += file.waiting_weight - weight
        mtime = file.mtime if file.mtime_waits else None
        atime = file.atime if file.atime_waits else None
        if not pieces and (len(file.waiting) or (mtime is None and atime is None)):
            return None  # its ranges overlap an in-flight write and must wait; its timestamps go with them
        file.mtime_waits = file.atime_waits = False
        if not len(file.waiting):
            file.since = None
        ranges = Ranges()
        ranges.add(pieces)
        return FileWrite(file, ranges, mtime, atime)

    def _take_off(self, cargo: list[FileWrite]) -> InflightWrite:
        flight = _flight_of(cargo)
        for load in cargo:
            load.file.flights.append(flight)
            load.file.flying.append(load.ranges)
        self.waiting_bytes -= flight.bytes
        self._flying_bytes += flight.bytes
        self.weight += flight.weight
        return flight

    def _check_times(self, file: DirtyFile, committed: Inode | None) -> None:
        """Requeue an mtime that an earlier batch has overwritten; batches may complete in any order."""
        if file.flights:
            return
        if committed is not None and file.mtime is not None and not file.mtime_waits and committed.mtime < file.mtime:
            file.mtime_waits = True
        if not file.mtime_waits:
            file.mtime = None
        if not file.atime_waits:
            file.atime = None

    def _file(self, number: InodeNumber) -> DirtyFile:
        file = self._files.get(number)
        if file is None:
            file = self._files[number] = DirtyFile(number)
            self.weight += _FILE_OVERHEAD_BYTES
        return file

    def _drop_if_idle(self, file: DirtyFile) -> None:
        if file.idle and not file.held and self._files.get(file.number) is file:
            del self._files[file.number]
            self.weight -= _FILE_OVERHEAD_BYTES


def _flight_of(cargo: list[FileWrite]) -> InflightWrite:
    size = sum(load.ranges.bytes for load in cargo)
    return InflightWrite(cargo, size, size + _PIECE_OVERHEAD_BYTES * sum(len(load.ranges) for load in cargo))


def shipment(flight: InflightWrite) -> tuple[tuple[FileData, ...], list[bytes | memoryview]]:
    """Return the files and payload of a batch's `Store`: inline if small, otherwise as one segment."""
    if flight.bytes <= INLINE_BYTES_MAX:
        return tuple(_inline(cargo) for cargo in flight.cargo), []
    files: list[FileData] = []
    at = 0
    for cargo in flight.cargo:
        files.append(FileData(cargo.file.number, tuple(_placed(cargo.ranges, at)), (), cargo.mtime, cargo.atime))
        at += cargo.ranges.bytes
    return tuple(files), _gather(piece for cargo in flight.cargo for piece in cargo.ranges)


def _inline(cargo: FileWrite) -> FileData:
    runs = tuple((run[0].start, b"".join(piece.view() for piece in run)) for run in _runs(cargo.ranges))
    return FileData(cargo.file.number, (), runs, cargo.mtime, cargo.atime)


def _placed(ranges: Ranges, at: int) -> Iterator[tuple[int, int, int]]:
    for run in _runs(ranges):
        length = run[-1].end - run[0].start
        yield run[0].start, length, at
        at += length


def _runs(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    """Group contiguous pieces; each group becomes one extent."""
    run: list[Piece] = []
    for piece in pieces:
        if run and run[-1].end != piece.start:
            yield run
            run = []
        run.append(piece)
    if run:
        yield run


def _gather(pieces: Iterable[Piece]) -> list[bytes | memoryview]:
    """Return the buffers to send: large pieces without copying, adjacent small ones concatenated."""
    buffers: list[bytes | memoryview] = []
    small: list[memoryview] = []
    size = 0
    for piece in pieces:
        if piece.length >= _JOINED_BYTES_MAX:
            buffers.extend([b"".join(small)] if small else [])
            buffers.append(piece.view())
            small, size = [], 0
            continue
        small.append(piece.view())
        size += piece.length
        if size >= _JOINED_BYTES_MAX:
            buffers.append(b"".join(small))
            small, size = [], 0
    buffers.extend([b"".join(small)] if small else [])
    return buffers
