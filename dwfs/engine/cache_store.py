"""Access to the disk cache's file from the event loop.

Blocking I/O runs in threads, whose number is limited even if they hang. A failed read is a miss. A read waits at most
READ_S_MAX for the disk, after which the cache is bypassed for BYPASS_S.
"""

import errno
import logging
import math
import os
from collections.abc import Iterable
from time import perf_counter
from typing import Final

import trio

from dwd.model.units import round_up
from dwfs.cache.disk_index import FRAME_BYTES, DiskIndex, Piece
from dwfs.cache.fingerprints import Chunk
from dwfs.engine.cache_file import NONCE_BYTES, CacheFile
from dwfs.engine.metrics import DISK

READ_S_MAX: Final = 0.5
BYPASS_S: Final = 10.0
_BACKGROUND_S_MAX: Final = 30.0  # for I/O that no application's read waits for
_READERS_MAX: Final = 4
_BACKGROUND_THREADS_MAX: Final = 2
_POLLED_BYTES_MAX: Final = 4 * FRAME_BYTES
_POLL_S: Final = 0.0005
_PIECES_MIN: Final = 4  # that fit in the ring
_WARNING_S: Final = 600.0  # minimum interval between logged warnings

log = logging.getLogger("dwfs.engine")


class CacheStore:
    """The cached ranges of chunks."""

    def __init__(self, file: CacheFile, index: DiskIndex) -> None:
        self.file, self.index = file, index
        self._piece_bytes = round_up(index.capacity // _PIECES_MIN, FRAME_BYTES)
        self._readers = trio.CapacityLimiter(_READERS_MAX)
        self._background = trio.CapacityLimiter(_BACKGROUND_THREADS_MAX)
        self._bypassed_until = self._warned_at = -math.inf
        DISK.data_bytes = index.data_bytes

    @property
    def is_bypassed(self) -> bool:
        """Whether the disk has recently failed."""
        return trio.current_time() < self._bypassed_until

    def has(self, chunk: Chunk, start: int, end: int) -> bool:
        """Return whether a range of a chunk appears to be cached."""
        return self.index.find(chunk.name, start, end) is not None

    async def read(self, chunk: Chunk, start: int, end: int, *, is_urgent: bool = True) -> memoryview | None:
        """Return a range of a chunk, or None on a miss."""
        pieces = self.index.find(chunk.name, start, end)
        if pieces is None or (is_urgent and self.is_bypassed):
            return None
        if is_urgent and end - start <= _POLLED_BYTES_MAX and (polled := await self._poll(chunk, pieces, start, end)):
            return polled
        timeout, limiter = (READ_S_MAX, self._readers) if is_urgent else (_BACKGROUND_S_MAX, self._background)
        with trio.move_on_after(timeout):
            try:
                data = await trio.to_thread.run_sync(
                    self.file.read, chunk.key, pieces, start, end, abandon_on_cancel=True, limiter=limiter
                )
            except OSError as error:
                self._bypass(f"could not be read: {error.strerror}")
                data = None
            else:
                if data is None and self.has(chunk, start, end):  # otherwise it was evicted during the read
                    self._report("has a damaged entry")
            if data is None:
                for piece in pieces:
                    self.index.drop(piece)
                DISK.data_bytes = self.index.data_bytes
            return data
        self._bypass(f"did not respond within {timeout} s")
        return None

    async def _poll(self, chunk: Chunk, pieces: list[Piece], start: int, end: int) -> memoryview | None:
        """Read without a thread, which takes longer to wake than a fast disk to answer. None means to use one."""
        deadline = perf_counter() + _POLL_S
        while perf_counter() < deadline:
            try:
                return self.file.read(chunk.key, pieces, start, end, os.RWF_NOWAIT)
            except BlockingIOError:
                await trio.lowlevel.checkpoint()
            except OSError:  # the thread succeeds without RWF_NOWAIT, or reports the error
                break
        return None

    async def write(self, ranges: Iterable[tuple[Chunk, int, memoryview]]) -> str:
        """Store data, given with its chunk and its offset there. Return the cause of a failure, or an empty string."""
        batch = []
        for chunk, start, data in ranges:
            for at in range(0, len(data), self._piece_bytes):
                part = data[at : at + self._piece_bytes]
                piece = self.index.allocate(chunk.name, start + at, len(part), os.urandom(NONCE_BYTES))
                batch.append((piece, chunk.key, part))
        cause = os.strerror(errno.ETIMEDOUT)
        with trio.move_on_after(_BACKGROUND_S_MAX):
            try:
                await trio.to_thread.run_sync(self.file.write, batch, abandon_on_cancel=True, limiter=self._background)
            except OSError as error:
                cause = str(error.strerror)
            else:
                cause = ""
                for piece, _, _ in batch:
                    self.index.publish(piece)
        DISK.data_bytes = self.index.data_bytes
        if cause:
            self._report(f"could not be written: {cause}")
        return cause

    def _bypass(self, problem: str) -> None:
        self._bypassed_until = trio.current_time() + BYPASS_S
        self._report(problem)

    def _report(self, problem: str) -> None:
        DISK.errors += 1
        if trio.current_time() >= self._warned_at + _WARNING_S:
            self._warned_at = trio.current_time()
            log.warning(
                "the disk cache %s; reading from the daemon instead. Check the disk that holds --cache-dir", problem
            )
