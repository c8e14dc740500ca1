"""The write-ahead log as a directory of numbered files: DATA/wal/0000000000000001.wal and so on.

- One thread appends while another may sync.
- Space is zero-filled before use, so a sync need not change the file size, and a full disk is detected before a record
  is started.
- A synced page is never written again, except with identical bytes during recovery.
- Each file is durable before its successor gets its name.
- A failed write or sync is never retried: the kernel may have dropped the data and cleared the error.
"""

import errno
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.wal_frame import (
    PAGE_BYTES,
    RECORD_HEADER_BYTES,
    FileHeader,
    Scan,
    Tail,
    durable_sequence,
    encode_file_header,
    encode_record,
    framed_length,
    intact_runs,
    overwritten_header,
    scan,
)
from dwd.model.errors import CorruptWal, NoSpace, WalFault, is_disk_full
from dwd.model.ids import VolumeId
from dwd.model.invariants import invariant
from dwd.model.limits import WAL_FILE_BYTES, WAL_RECORD_BYTES_MAX
from dwd.model.units import MIB, round_up
from dwd.ports import WalEnd
from dwd.storage.metastore.wal_sealing import RecordSealer, new_header, read_header
from dwd.system.host.durable_files import read_beginning
from dwd.system.host.space_reserve import SpaceReserve

FILL_BYTES: Final = 1 * MIB  # zeroed at a time: 0.3 ms in the appending thread

_SUFFIX: Final = ".wal"
_UNNAMED: Final = "next.tmp"  # a file whose header is not durable yet
_ZEROS: Final = bytes(FILL_BYTES)
_REMEDY: Final = "restore the file from a mirror or a backup"


@attrs.frozen
class _RecoveredFile:
    """A log file found at startup, with its scanned content."""

    path: Path
    header: FileHeader
    content: Scan


class FileWal:
    """A node's write-ahead log in one directory (ports.Wal)."""

    def __init__(self, directory: Path, volume: VolumeId, files: dict[int, int], next_sequence: int, end: int) -> None:
        """Use open_wal(). `files` maps file numbers to first sequences; `end` is the offset past the last record."""
        self._directory = directory
        self._volume = volume
        self._sealer = RecordSealer(volume)
        self._files = files
        self._number = max(files)
        self._descriptor = os.open(_path(directory, self._number), os.O_RDWR | os.O_CLOEXEC)
        self._next_sequence = next_sequence
        self._position = round_up(end, PAGE_BYTES)
        self._filled = os.fstat(self._descriptor).st_size
        self._synced_sequence = next_sequence - 1
        # Guards the three fields that a sync and an append share: position, descriptor, sequences.
        self._lock = threading.Lock()
        self._sync_lock = threading.Lock()  # its holder must not acquire `_lock`
        self._failed = False
        self.reserve = SpaceReserve(directory)  # empty; the data directory's log is given that directory's

    @property
    def appended_sequence(self) -> int:
        """The sequence number of the last record written, which survives a process crash."""
        return self._next_sequence - 1

    @property
    def synced_sequence(self) -> int:
        """The sequence number of the last record that survives a power failure."""
        return self._synced_sequence

    @property
    def end(self) -> WalEnd:
        """The end of the log, including preallocated space."""
        with self._lock:
            return WalEnd(self._number, self._filled)

    @property
    def first_sequence(self) -> int:
        """The sequence number of the first retained record, or of the next record if the log is empty."""
        return self._files[min(self._files)]

    @property
    def file_bytes(self) -> int:
        """The maximum disk usage of the current files, in bytes."""
        return len(self._files) * WAL_FILE_BYTES

    @property
    def has_failed(self) -> bool:
        """Whether the log can no longer be written."""
        return self._failed

    def check_exists(self) -> None:
        """Check that the current log file still exists under its name.

        Raises:
            WalFault: the file or its directory was deleted or replaced.
        """
        with self._lock:
            self._check_usable()
            path = _path(self._directory, self._number)
            ours = os.fstat(self._descriptor)
        try:
            if not os.path.samestat(path.stat(), ours):
                raise FileNotFoundError(errno.ENOENT, "the file was replaced", str(path))
        except OSError as error:
            raise self._failure("find", error) from error

    def append(self, payload: bytes) -> None:
        """Add one record; it is in the file when this returns.

        Raises:
            NoSpace: the disk is full; nothing of the record was written.
            WalFault: the disk failed.
        """
        invariant(len(payload) <= WAL_RECORD_BYTES_MAX, "W1", ("record size in bytes", len(payload)))
        with self._lock:
            self._check_usable()
            try:
                self._append(self._sealer.seal(self._next_sequence, payload))
            except OSError as error:
                raise self._failure("append to", error) from error

    def sync(self) -> None:
        """Make all records appended so far durable. Blocks; appends may continue concurrently."""
        with self._lock:
            self._check_usable()
            target = self.appended_sequence
            if self._synced_sequence == target:
                return
            # Records appended during the sync must not share a page with the records being synced.
            self._position = round_up(self._position, PAGE_BYTES)
            # The appending thread may switch to the next file and close this one before the sync finishes.
            descriptor = os.dup(self._descriptor)
        try:
            self._sync_exclusively(descriptor)
        finally:
            os.close(descriptor)
        with self._lock:
            self._synced_sequence = max(self._synced_sequence, target)

    def _sync_exclusively(self, descriptor: int) -> None:
        """Sync under a lock. The kernel reports a writeback error only once, so a concurrent sync would succeed."""
        with self._sync_lock:
            self._check_usable()
            try:
                os.fdatasync(descriptor)
            except OSError as error:
                raise self._failure("sync", error) from error

    def forget_before(self, position: int) -> None:
        """Delete the files that hold only records before sequence number `position`. Blocks."""
        with self._lock:
            numbers = sorted(self._files)
            obsolete = [number for number, after in pairwise(numbers) if self._files[after] <= position]
            for number in obsolete:
                del self._files[number]
        try:
            # Oldest first, so that a crash leaves no gap.
            for number in obsolete:
                _path(self._directory, number).unlink()
            if obsolete:
                _sync_directory(self._directory)
        except OSError as error:
            raise self._failure("delete files of", error) from error

    def close(self) -> None:
        """Sync and close the log. After a failure, which was already reported, the sync is skipped."""
        try:
            if not self._failed:
                self.sync()
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Close the log without syncing. It cannot be used afterward."""
        with self._lock:
            self._failed = True
            if self._descriptor >= 0:
                os.close(self._descriptor)
                self._descriptor = -1

    def _check_usable(self) -> None:
        if self._failed:
            raise WalFault(f"the log in {self._directory} failed earlier and accepts no more writes")

    def _failure(self, action: str, error: OSError) -> WalFault:
        self._failed = True
        return WalFault(f"could not {action} the log in {self._directory}: {error}; dwd is exiting")

    def _append(self, payload: bytes) -> None:
        end = self._position + framed_length(len(payload))
        if end > WAL_FILE_BYTES:
            self._begin_next_file()
            end = self._position + framed_length(len(payload))
        if end > self._filled:
            self._allocate(partial(self._fill, end))
        record = encode_record(payload, self._next_sequence, self._synced_sequence, self._number, self._position)
        _write_all(self._descriptor, record, self._position)
        self._position = end
        self._next_sequence += 1

    def _fill(self, end: int) -> None:
        """Zero-fill to the next FILL_BYTES boundary at or after `end`. On a full disk, a partial fill is usable."""
        goal = min(round_up(end, FILL_BYTES), WAL_FILE_BYTES)
        while self._filled < goal:
            try:
                self._filled += os.pwrite(self._descriptor, _ZEROS[: goal - self._filled], self._filled)
            except OSError as error:
                if is_disk_full(error) and self._filled >= end:
                    return
                raise

    def _allocate(self, attempt: Callable[[], None]) -> None:
        """Perform a repeatable write that needs new space. Raises NoSpace once the reserve is used up."""
        try:
            self.reserve.write(attempt)
        except OSError as error:
            if not is_disk_full(error):
                raise
            raise NoSpace(f"no space left for the log in {self._directory}: free some space there") from error

    def _begin_next_file(self) -> None:
        self._sync_exclusively(self._descriptor)
        self._synced_sequence = self.appended_sequence
        number, first = self._number + 1, self._next_sequence
        self._allocate(partial(_create_file, self._directory, new_header(self._volume, number, first)))
        os.close(self._descriptor)
        self._descriptor = os.open(_path(self._directory, number), os.O_RDWR | os.O_CLOEXEC)
        self._files[number] = first
        self._number = number
        self._position = PAGE_BYTES
        self._filled = os.fstat(self._descriptor).st_size


def open_wal(directory: Path, volume: VolumeId) -> tuple[FileWal, Iterator[tuple[int, bytes]]]:
    """Open the log in a directory, creating it if there is none, and return it with its records in order.

    The whole log is verified first, and a torn tail is zeroed. The returned records are durable.

    Raises:
        CorruptWal: a record that may have been acknowledged is damaged; the message gives the file and offset.
        VolumeMismatch, FormatTooNew: the files belong to another volume or a newer version.
        WalFault: the disk failed.
        NoSpace: there is not enough free space to create a log.
    """
    with _opening(directory):
        return _open(directory, volume)


def begin_wal(directory: Path, volume: VolumeId, first_sequence: int) -> FileWal:
    """Create a log in an empty directory, starting at `first_sequence`. Blocks.

    Raises:
        WalFault: the disk failed.
        NoSpace: there is not enough free space to create a log.
    """
    with _opening(directory):
        directory.mkdir(mode=0o700, exist_ok=True)
        _create_file(directory, new_header(volume, 1, first_sequence))
        return FileWal(directory, volume, {1: first_sequence}, first_sequence, PAGE_BYTES)


def records_after(directory: Path, volume: VolumeId, sequence: int) -> Iterator[tuple[int, bytes]]:
    """Yield the records after `sequence`, in order. Blocks. Raises as open_wal()."""
    with _opening(directory):
        for path in sorted(directory.glob(f"*{_SUFFIX}")):
            for found, payload in _payloads([_recover(path, volume)]):
                if found > sequence:
                    yield found, payload


def check_end(directory: Path, volume: VolumeId, end: WalEnd) -> None:
    """Check that the log has not shrunk, which would silently lose acknowledged records. Blocks.

    Only a member of a multi-node group records an `end`, and it syncs each record before writing the next.

    Raises:
        CorruptWal: a file is truncated or missing, or the last record was overwritten.
        VolumeMismatch, FormatTooNew, WalFault: as open_wal().
    """
    last = max((path.name for path in directory.glob(f"*{_SUFFIX}")), default="")
    path = _path(directory, end.file)
    if not end.file:
        return
    if last <= path.name:  # a file with a successor is checked against that successor instead
        length = path.stat().st_size if last == path.name else 0
        if length < end.length:
            raise CorruptWal(
                f"{path}: byte {length}: the log ends here but was {end.length} bytes long; it was truncated"
            )
    with _opening(directory):
        _check_last_record(directory / last, volume)


def _check_last_record(path: Path, volume: VolumeId) -> None:
    data = read_beginning(path, WAL_FILE_BYTES)
    header = read_header(data, volume, str(path))
    _, content = intact_runs(data, header.first_sequence, header.number)[-1]  # a salvage may skip earlier damage
    at = overwritten_header(data, content, header.number) if content.tail is Tail.TORN else None
    if at is not None:
        raise CorruptWal(f"{path}: byte {at}: {_damage(content)}")


def check_wal(directory: Path, volume: VolumeId) -> None:
    """Verify a log without modifying it. Blocks. Raises as open_wal()."""
    with _opening(directory):
        files = [_recover(path, volume) for path in sorted(directory.glob(f"*{_SUFFIX}"))]
    if not files:
        raise CorruptWal(f"there is no log in {directory}")
    _check_order(files)


def has_wal(directory: Path) -> bool:
    """Return whether the directory contains a log file. Blocks."""
    return any(directory.glob(f"*{_SUFFIX}"))


@contextmanager
def _opening(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if is_disk_full(error):
            raise NoSpace(f"no space left for the log in {directory}: free some space there") from error
        raise WalFault(f"could not open the log in {directory}: {error}") from error


def _open(directory: Path, volume: VolumeId) -> tuple[FileWal, Iterator[tuple[int, bytes]]]:
    directory.mkdir(mode=0o700, exist_ok=True)
    (directory / _UNNAMED).unlink(missing_ok=True)
    paths = sorted(directory.glob(f"*{_SUFFIX}"))
    if not paths:
        _create_file(directory, new_header(volume, 1, 1))
        paths = [_path(directory, 1)]
    files = [_recover(path, volume) for path in paths[:-1]]
    data = read_beginning(paths[-1], WAL_FILE_BYTES + 1)
    last = _parse(paths[-1], data, volume)
    files.append(last)
    _check_order(files)
    _rewrite_tail(last, data)
    _sync_directory(directory)  # the previous process may have died between naming the last file and this sync
    firsts = {file.header.number: file.header.first_sequence for file in files}
    wal = FileWal(directory, volume, firsts, last.content.next_sequence, last.content.end)
    return wal, _payloads(files)


def _recover(path: Path, volume: VolumeId) -> _RecoveredFile:
    return _parse(path, read_beginning(path, WAL_FILE_BYTES + 1), volume)


def _parse(path: Path, data: bytes, volume: VolumeId) -> _RecoveredFile:
    header = read_header(data, volume, str(path))
    if len(data) > WAL_FILE_BYTES:
        raise CorruptWal(f"{path}: byte {WAL_FILE_BYTES}: the file exceeds the maximum log file size; {_REMEDY}")
    if path.name != _name(header.number):
        raise CorruptWal(f"{path}: byte 0: the header identifies this file as {_name(header.number)}")
    content = scan(data, header.first_sequence, header.number)
    if content.tail is Tail.DAMAGED:
        raise CorruptWal(f"{path}: byte {content.bad_offset}: {_damage(content)}")
    return _RecoveredFile(path, header, content)


def _check_order(files: list[_RecoveredFile]) -> None:
    """Check that no file is missing and that every file but the last is complete."""
    for file, following in pairwise(files):
        if following.header.number != file.header.number + 1:
            raise CorruptWal(f"{file.path}: byte 0: the next file, {_name(file.header.number + 1)}, is missing")
        if following.header.first_sequence != file.content.next_sequence:
            raise CorruptWal(f"{file.path}: byte {file.content.bad_offset}: {_damage(file.content)}")


def _damage(content: Scan) -> str:
    return (
        f"record {content.next_sequence} of the log is damaged and may have been acknowledged; nothing was changed; "
        f"{_REMEDY}"
    )


def _rewrite_tail(last: _RecoveredFile, data: bytes) -> None:
    """Make the recovered records durable, and zero what follows them so that it is never taken for a record.

    A sync alone is not enough. After a failed writeback Linux marks the page clean and reports the error only once,
    so `data` may hold records that exist only in the page cache. Writing them again makes their pages dirty. Only
    records that no later record proves durable are rewritten, with identical bytes.
    """
    start = _proven_durable_end(last, data)
    end = last.content.end
    descriptor = os.open(last.path, os.O_RDWR | os.O_CLOEXEC)
    try:
        _write_all(descriptor, data[start:end].ljust(len(data) - start, b"\0"), start)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _proven_durable_end(last: _RecoveredFile, data: bytes) -> int:
    """Return the offset of the first record that was not yet synced when the last record was written."""
    spans = last.content.spans
    if not spans:
        return PAGE_BYTES
    durable = durable_sequence(data, spans[-1][0] - RECORD_HEADER_BYTES)
    first_unproven = min(max(durable + 1 - last.header.first_sequence, 0), len(spans) - 1)
    return spans[first_unproven][0] - RECORD_HEADER_BYTES


def _payloads(files: list[_RecoveredFile]) -> Iterator[tuple[int, bytes]]:
    for file in files:
        data, sealer = read_beginning(file.path, WAL_FILE_BYTES), RecordSealer(file.header.volume)
        for sequence, (offset, length) in enumerate(file.content.spans, file.header.first_sequence):
            yield sequence, sealer.open(sequence, data[offset : offset + length], file.path)


def _create_file(directory: Path, header: FileHeader) -> None:
    """Create a log file, giving it its final name only after its header is durable."""
    unnamed = directory / _UNNAMED
    descriptor = os.open(unnamed, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        content, written = encode_file_header(header) + _ZEROS[PAGE_BYTES:], 0
        while written < len(content):  # a disk that fills up gives a short write first, and then the error
            written += os.pwrite(descriptor, content[written:], written)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
    unnamed.rename(_path(directory, header.number))
    _sync_directory(directory)


def _sync_directory(directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _write_all(descriptor: int, data: bytes, offset: int) -> None:
    written = os.pwrite(descriptor, data, offset)
    if written != len(data):
        raise OSError(errno.EIO, f"wrote {written} of {len(data)} bytes at {offset}")


def _name(number: int) -> str:
    return f"{number:016d}{_SUFFIX}"


def _path(directory: Path, number: int) -> Path:
    return directory / _name(number)
