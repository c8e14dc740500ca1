"""Keep what was read from the daemon on a disk, and answer reads with it (dwfs.cache.disk_index, ADR 30).

Rules: the cache is one file without a name, so nobody else meets it, and it ends with this process. The disk is touched
only in threads. Whatever it does wrong is a miss: bytes count only with the checksum that memory has of them, and a
read waits READ_S_MAX for it, after which it is left alone for REST_S. Nobody waits for a write.

A new connection empties it: a daemon that was restored from an older copy may give a revision for the second time.

Bounds: WAITING_BYTES_MAX to be written, beyond which bytes are not kept; _READERS_MAX threads, also if they hang.
"""

import logging
import math
import os
import tempfile
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Final, TypeAlias

import trio
import xxhash

from dwd.codec.memory import Buffer
from dwd.model.inode import Inode
from dwd.model.units import MIB
from dwfs.cache.disk_index import ROOM_BYTES, DiskIndex, Piece
from dwfs.client import Client
from dwfs.metering import DISK

READ_S_MAX: Final = 0.5
REST_S: Final = 10.0
WAITING_BYTES_MAX: Final = 16 * MIB
_OPEN_S_MAX: Final = 5.0
_READERS_MAX: Final = 4
_WARNING_S: Final = 600.0  # between two in the log
_PRIVATE: Final = 0o700

_Unwritten: TypeAlias = tuple[Piece, memoryview]

log = logging.getLogger(__name__)


class DiskCache:
    """Until run() has opened its file, it has nothing and keeps nothing."""

    def __init__(self, client: Client, index: DiskIndex) -> None:
        self._client = client
        self._index = index
        self._descriptor: int | None = None  # never closed: a thread that hangs may have it still
        self._connection = 0  # over which the revisions in the index were told
        self._readers = trio.CapacityLimiter(_READERS_MAX)
        self._waiting: deque[_Unwritten] = deque()
        self._waiting_bytes = 0  # with those that are being written
        self._wake = trio.Event()
        self._rests_until = -math.inf
        self._warned = -math.inf

    async def run(self, folder: Path, task_status: trio.TaskStatus[tuple[str, ...]] = trio.TASK_STATUS_IGNORED) -> None:
        """Write what is kept, until cancelled; started() with what is wrong, if the folder cannot be used."""
        reason = f"no answer within {_OPEN_S_MAX:.0f} s"
        try:
            with trio.move_on_after(_OPEN_S_MAX):
                self._descriptor = await trio.to_thread.run_sync(_open, folder, abandon_on_cancel=True)
        except OSError as error:
            reason = str(error.strerror)
        if self._descriptor is None:
            problem = f"there is no disk cache, for {folder} cannot be used: {reason}; mend that, and mount anew"
            log.warning("%s", problem)
            task_status.started((problem,))
            return
        task_status.started(())
        while True:
            await self._wake.wait()
            self._wake = trio.Event()
            await self._write_waiting(self._descriptor)

    def has(self, inode: Inode) -> bool:
        """Whether all of a file is likely to be found."""
        return self._is_usable() and self._index.find(inode, 0, inode.size) is not None

    async def read(self, inode: Inode, offset: int, length: int, fetch: Callable[[], Awaitable[Buffer]]) -> Buffer:
        """Bytes within a file that is so now: from the disk, or else by `fetch`, whose failures alone are raised."""
        if self._descriptor is None:
            return await fetch()
        connection = self._client.connections
        found = await self._find(self._descriptor, inode, offset, length)
        if found is not None:
            DISK.hits += 1
            return found
        DISK.misses += 1
        data = await fetch()
        if len(data) == length and connection == self._client.connections:
            self._keep(inode, offset, memoryview(data))
        return data

    def _is_usable(self) -> bool:
        if self._descriptor is None:
            return False
        if self._connection != self._client.connections:
            self._connection = self._client.connections
            self._index.clear()
        return trio.current_time() >= self._rests_until

    async def _find(self, descriptor: int, inode: Inode, offset: int, length: int) -> Buffer | None:
        pieces = self._index.find(inode, offset, offset + length) if self._is_usable() else None
        if pieces is None:
            return None
        with trio.move_on_after(READ_S_MAX):
            try:
                data = await trio.to_thread.run_sync(
                    _read, descriptor, pieces, abandon_on_cancel=True, limiter=self._readers
                )
            except OSError as error:
                self._rest(f"could not be read: {error.strerror}")
                data = None
            if data is None:  # damaged, or written over while it was read
                for piece in pieces:
                    self._index.drop(piece)
            return None if data is None else memoryview(data)[offset - pieces[0].start :][:length]
        self._rest(f"did not answer within {READ_S_MAX} s")
        return None

    def _keep(self, inode: Inode, offset: int, data: memoryview) -> None:
        if not self._is_usable() or self._waiting_bytes + len(data) > WAITING_BYTES_MAX:
            return
        for piece in self._index.place(inode, offset, offset + len(data)):
            self._waiting.append((piece, data[piece.start - offset :][: piece.length]))
            self._waiting_bytes += _weight(piece)
            self._wake.set()

    async def _write_waiting(self, descriptor: int) -> None:
        """One thread at a time: so a write that is late never lands on a later one."""
        batch, self._waiting = self._waiting, deque()
        try:
            checksums = await trio.to_thread.run_sync(_write, descriptor, batch, abandon_on_cancel=True)
        except OSError as error:
            self._warn(f"could not be written: {error.strerror}")
            for piece, _ in batch:
                self._index.drop(piece)
        else:
            for (piece, _), checksum in zip(batch, checksums, strict=True):
                piece.checksum = checksum
        self._waiting_bytes -= sum(_weight(piece) for piece, _ in batch)

    def _rest(self, what: str) -> None:
        self._rests_until = trio.current_time() + REST_S
        self._warn(what)

    def _warn(self, what: str) -> None:
        if trio.current_time() >= self._warned + _WARNING_S:
            self._warned = trio.current_time()
            log.warning("the disk cache %s; the daemon is asked instead. Look at the disk of --cache-dir", what)


def _weight(piece: Piece) -> int:
    return max(piece.length, ROOM_BYTES)


def _open(folder: Path) -> int:
    """Its parents are not made: they may be where the disk should have been mounted."""
    folder.mkdir(_PRIVATE, exist_ok=True)
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:  # of mode 0600
        return os.dup(file.fileno())


def _read(descriptor: int, pieces: Sequence[Piece]) -> bytes | None:
    """From the start of the first to the end of the last; None: one is not as it was written."""
    parts, end = [], pieces[0].start
    for piece in pieces:
        data = os.pread(descriptor, piece.length, piece.at)
        if xxhash.xxh3_128_intdigest(data) != piece.checksum:
            return None
        parts.append(data[end - piece.start :])
        end = piece.start + piece.length
    return b"".join(parts)


def _write(descriptor: int, batch: Sequence[_Unwritten]) -> list[int]:
    """Returns their checksums. One that is written short will not match its own."""
    for piece, data in batch:
        os.pwrite(descriptor, data, piece.at)
    return [xxhash.xxh3_128_intdigest(data) for _, data in batch]
