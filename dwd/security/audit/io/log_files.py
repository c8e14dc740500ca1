"""One audit log: files of blocks (dwd.security.audit.core.blocks), each named by the number of its first record.

Methods block. One thread at a time may change the log, while others read it. A crash can tear only the blocks of the
last append, which no anchor covers, because a head is anchored after it is durable.
"""

import os
import re
import time
import zlib
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import msgspec

from dwd.codec.encryption import Sealer
from dwd.codec.merkle_tree import MerkleTree
from dwd.model.errors import AuditDamaged, DecryptionFailed, NoSpace, StoreFailed
from dwd.model.units import KIB, MIB
from dwd.security.audit.core.blocks import HEADER, PAYLOAD_BYTES_MAX, Block, decode_block, framed
from dwd.security.audit.core.checkpoints import Anchor, Head, log_of, signed_text
from dwd.security.audit.core.records import Event, decode_record, encode_record
from dwd.security.audit.core.verification import Verifier, check_pruning
from dwd.system.host.durable_files import replace_file, sync_directory, sync_file
from dwd.system.pki.signing import is_signed, signer

FILE_BYTES: Final = 4 * MIB  # a file is closed at this size or age, so that it can be pruned
FILE_S: Final = 86_400
_BLOCK_BYTES: Final = 64 * KIB
_READ_BYTES: Final = 128 * KIB
_RESERVE_BYTES: Final = 256 * MIB  # left for the metadata, or the following share of a small disk
_RESERVE_SHARE: Final = 0.02
_HINTS_MAX: Final = 64
_FILE: Final = re.compile(r"([0-9]{16})\.log")


@contextmanager
def store_errors(path: Path) -> Iterator[None]:
    """Convert OSError to StoreFailed."""
    try:
        yield
    except OSError as error:
        raise StoreFailed(f"{path}: {error.strerror}") from error


class _BadBlock(AuditDamaged):
    """A block is incomplete or fails its checksum, as a torn write would."""


class LogFiles:
    """The files of one log (`AuditLog`)."""

    def __init__(
        self, path: Path, origin: str, seed: bytes, sealer: Sealer | None, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.id, self.origin = log_of(origin), origin
        self.public_key, self._sign = signer(seed)
        self.head, self.first = Head(), 0
        self._path, self._sealer, self._clock = path, sealer, clock
        self._tree = MerkleTree()
        self._file = self._length = self._file_started_s = 0  # the last file's first record, valid length and uptime
        self._has_partial_append = False  # left by a failed append; the next one overwrites it
        self._uptime_offset = -clock()
        self._hints: dict[int, tuple[int, int]] = {}  # the file and offset of the block that begins with a record

    def _is_signed(self, signature: bytes, text: bytes) -> bool:
        return is_signed(self.public_key, signature, text)

    def copy_block(self, file: int, payload: bytes) -> None:
        """Append an encoded block to a file of a log that is being restored."""
        with store_errors(self._path), open(self._name(file), "ab", opener=partial(os.open, mode=0o600)) as output:
            output.write(framed(payload if self._sealer is None else self._sealer.seal(payload, self.id.encode())))

    def sync_copy(self) -> None:
        """Make the copied blocks durable."""
        with store_errors(self._path):
            for file in self.starts():
                sync_file(self._name(file))
            sync_directory(self._path)

    def starts(self) -> list[int]:
        """Return the first record of each file, in order."""
        with store_errors(self._path):
            return sorted(int(found[1]) for name in os.listdir(self._path) if (found := _FILE.fullmatch(name)))

    def resume(self, anchor: Anchor | None) -> int:
        """Prepare for appending, and return the length of the torn tail that was removed. Raises AuditDamaged."""
        starts, anchored = self.starts(), Head() if anchor is None else anchor.head
        self._check_key(anchor)
        blocks, verifier = self._tail(starts, anchored.size), Verifier(0, (), anchored)
        for number, (file, end, block) in enumerate(blocks):
            if not number:
                verifier = Verifier(block.first, block.subtrees, anchored)
                if anchor is not None:
                    check_pruning(block.first, anchored.size)
            verifier.add(block.records)
            verifier.match(block.head)
            if block.first == file:
                self._file_started_s = block.uptime_s
            self.head, self._file, self._length = block.head, file, end
            self._uptime_offset = block.uptime_s - self._clock()
        verifier.finish(self.origin, self.head, self._is_signed)
        self._tree, self.first = verifier.tree, starts[0] if self.head.size else 0
        return self._cut_tail(starts[-1]) if starts else 0

    def _tail(self, starts: list[int], record: int) -> Iterator[tuple[int, int, Block]]:
        """Yield the blocks of the last two files, and of earlier ones from `record` on, up to a torn tail."""
        for file in starts[max(0, min(bisect_right(starts, record) - 1, len(starts) - 2)) :]:
            try:
                yield from ((file, end, block) for end, block in self.blocks(file))
            except _BadBlock:
                if file != starts[-1]:
                    raise

    def _cut_tail(self, last: int) -> int:
        path, valid = self._name(last), self._length if last == self._file else 0
        with store_errors(path):
            with path.open("rb") as file:
                file.seek(valid)
                torn = file.read(2 * FILE_BYTES)
            if torn:
                replace_file(self._path / "torn", torn)
                os.truncate(path, valid)
            sync_file(path)  # after a killed process, the last blocks may be only in the page cache
            if not valid:
                path.unlink()
            sync_directory(self._path)
        return len(torn)

    def load(self) -> None:
        """Find the head of a log that is only read."""
        starts = self.starts()
        self.first = starts[0] if starts else 0
        for _, _, block in self._tail(starts, starts[-1] if starts else 0):
            self.head = block.head

    def append(self, events: Sequence[Event]) -> None:
        """Append events durably. Raises NoSpace or StoreFailed, after which it may be called again."""
        tree, uptime_s = MerkleTree(self._tree.size, self._tree.subtrees), self._uptime_s()
        is_full = self._length >= FILE_BYTES or uptime_s - self._file_started_s >= FILE_S
        is_new = not self._length or (is_full and not self._has_partial_append)
        subtrees, head = tree.subtrees if is_new else (), self.head
        data, records, size = bytearray(), [], 0
        for number, event in enumerate(events, 1):
            records.append(record := encode_record(event, tree.size))
            tree.add(record)
            if (size := size + len(record)) >= _BLOCK_BYTES or number == len(events):
                root = tree.root()
                head = Head(tree.size, root, self._sign(signed_text(self.origin, tree.size, root)))
                payload = msgspec.msgpack.encode(Block(tree.size - len(records), records, head, uptime_s, subtrees))
                data += framed(payload if self._sealer is None else self._sealer.seal(payload, self.id.encode()))
                records, size, subtrees = [], 0, ()
        if is_new:
            self._file, self._length, self._file_started_s = self._tree.size, 0, uptime_s
        self._has_partial_append = True
        self._write(data)
        self._has_partial_append = False
        self._length, self._tree, self.head = self._length + len(data), tree, head

    def _write(self, data: bytearray) -> None:
        path = self._name(self._file)
        with store_errors(path):
            if not (path if self._length else self._path).exists():
                raise AuditDamaged("its files were deleted while the daemon was running")
            disk = os.statvfs(self._path)
            if disk.f_bavail * disk.f_frsize < min(_RESERVE_BYTES, disk.f_blocks * disk.f_frsize * _RESERVE_SHARE):
                raise NoSpace(f"the disk of {self._path.parent} is nearly full")
            descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC | (0 if self._length else os.O_CREAT), 0o600)
            with os.fdopen(descriptor, "wb") as file:
                length = file.seek(0, os.SEEK_END)
                if length < self._length:
                    raise AuditDamaged(f"{path.name} was truncated while the daemon was running")
                if length > self._length:  # the remains of a failed append
                    file.truncate(self._length)
                    file.seek(self._length)
                file.write(data)
                file.flush()
                os.fdatasync(descriptor)
            if not self._length:
                sync_directory(self._path)

    def check_extends(self, anchor: Anchor) -> None:
        """Raise AuditDamaged unless the log begins with the anchored records."""
        self._check_key(anchor)
        self._check(anchor.head.size, anchor.head, anchor.head.size, lambda _: None)

    def verify(self, anchor: Anchor | None, progress: Callable[[int], None]) -> None:
        """Check every record. Raises AuditDamaged."""
        self._check_key(anchor)
        self._check(0, Head() if anchor is None else anchor.head, anchor.first if anchor else 0, progress)

    def _check_key(self, anchor: Anchor | None) -> None:
        if anchor is not None and anchor.public_key != self.public_key:
            raise AuditDamaged("the signing key differs from the one that is anchored")

    def _check(self, start: int, anchored: Head, pruned: int, progress: Callable[[int], None]) -> None:
        """Check the files from the one that holds record `start`, which must begin no later than `pruned`."""
        end, head, verifier = self.head, Head(), Verifier(0, (), anchored)
        starts = self.starts()  # after reading the head, so that it includes the head's file
        starts = starts[max(0, bisect_right(starts, start) - 1) :]
        blocks = (block for file in starts for _, block in self.blocks(file))
        while head.size < end.size and (block := next(blocks, None)) is not None:
            if not head.size:
                check_pruning(block.first, pruned)
                verifier = Verifier(block.first, block.subtrees, anchored)
            verifier.add(block.records)
            verifier.match(head := block.head)
            progress(head.size)
        verifier.finish(self.origin, head, self._is_signed)
        if head != end:
            raise AuditDamaged(f"the files ({head.size} records) differ from what was written ({end.size} records)")

    def read(self, start: int) -> list[bytes]:
        """Return some records from `start` on, or none at the end of the log. Raises AuditDamaged."""
        end, size = self.head.size, 0
        records: list[bytes] = []
        if start >= end:
            return records
        starts = self.starts()
        if not (index := bisect_right(starts, start)):
            raise AuditDamaged(f"record {start} is missing")
        hint = self._hints.get(start, (-1, 0))
        file = starts[index - 1]
        for offset, block in self.blocks(file, hint[1] if hint[0] == file else 0):
            if block.first > start + len(records):
                break
            wanted = block.records[start + len(records) - block.first :]
            records += wanted
            size += sum(map(len, wanted))
            if size >= _READ_BYTES or start + len(records) >= end:
                if len(self._hints) >= _HINTS_MAX:
                    self._hints = {}
                self._hints[start + len(records)] = (file, offset)
                break
        if not records:
            raise AuditDamaged(f"record {start} is missing")
        return records

    def subtrees(self) -> tuple[bytes, ...]:
        """Return the hashes that stand for the pruned records."""
        return next((block.subtrees for _, block in self.blocks(self.first)), ()) if self.first else ()

    def expired(self, retention_s: int, now_ms: int) -> int:
        """Return the first record that must be kept.

        A file has expired when both the wall clock and the uptime say so. A damaged file never expires.
        """
        starts = self.starts()
        for file, following in pairwise(starts):
            try:
                if not self._has_expired(file, following, retention_s, now_ms):
                    return file
            except AuditDamaged:
                return file
        return starts[-1] if starts else 0

    def _has_expired(self, file: int, following: int, retention_s: int, now_ms: int) -> bool:
        verifier, head = None, Head()
        for _, block in self.blocks(file):
            newest_ms = max((decode_record(record).time_ms for record in block.records), default=0)
            if min(self._uptime_s() - block.uptime_s - 1, (now_ms - newest_ms) / 1000) < retention_s:
                return False
            verifier, head = verifier or Verifier(block.first, block.subtrees, Head()), block.head
            verifier.add(block.records)
        if verifier is None:
            return False
        verifier.finish(self.origin, head, self._is_signed)
        return head.size == following

    def prune(self, first: int) -> None:
        """Delete the files that hold only records before `first`."""
        starts = self.starts()
        for file, following in pairwise(starts):
            if following <= first:
                self.first = following
                with store_errors(self._path):
                    self._name(file).unlink()
                    sync_directory(self._path)  # in order, so that a crash leaves no hole

    def _uptime_s(self) -> int:
        return int(self._clock() + self._uptime_offset)

    def _name(self, file: int) -> Path:
        return self._path / f"{file:016}.log"

    def blocks(self, first: int, offset: int = 0) -> Iterator[tuple[int, Block]]:
        """Yield the blocks of a file, each with the offset of its end."""
        path = self._name(first)
        with store_errors(path), path.open("rb") as file:
            file.seek(offset)
            while header := file.read(HEADER.size):
                length, checksum = HEADER.unpack(header) if len(header) == HEADER.size else (0, 0)
                payload = file.read(min(length, PAYLOAD_BYTES_MAX))
                if not length or len(payload) != length or zlib.crc32(payload) != checksum:
                    raise _BadBlock(f"{path.name} is damaged or cut off at byte {offset}")
                try:
                    plain = payload if self._sealer is None else self._sealer.open(payload, self.id.encode())
                except DecryptionFailed as error:
                    raise AuditDamaged(f"{path.name} was altered at byte {offset}") from error
                offset += HEADER.size + length
                yield offset, decode_block(plain)
