"""Access to the disk cache's file from the event loop.

Blocking I/O runs in threads, whose number is limited even if they hang. A failed read is a miss. A read waits at most
READ_S_MAX for the disk, after which the cache is bypassed for BYPASS_S.
"""

import errno
import logging
import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Final

import attrs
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
_PREFETCHED_MAX: Final = 16  # chunks, and so threads
_UNUSED_S: Final = 1.0  # after this, a prefetched chunk gives way to another
_PIECES_MIN: Final = 4  # that fit in the ring
_WARNING_S: Final = 600.0  # minimum interval between logged warnings

log = logging.getLogger("dwfs.engine")


@attrs.define(eq=False)
class _Prefetch:
    """A chunk that a thread reads. It has no task, because tasks run rarely while the kernel keeps sending requests."""

    since: float
    token: trio.lowlevel.TrioToken
    done: trio.Event = attrs.Factory(trio.Event)
    data: memoryview | None = None

    def load(self, read: Callable[[], memoryview | None]) -> None:
        self.data = read()

    def deliver(self, _outcome: object) -> None:
        """Wake the readers. After a failure they repeat the read, which reports it."""
        with suppress(trio.RunFinishedError):
            self.token.run_sync_soon(self.done.set)


class CacheStore:
    """The cached ranges of chunks."""

    def __init__(self, file: CacheFile, index: DiskIndex) -> None:
        self.file, self.index = file, index
        self._piece_bytes = round_up(index.capacity // _PIECES_MIN, FRAME_BYTES)
        self._readers = trio.CapacityLimiter(_READERS_MAX)
        self._background = trio.CapacityLimiter(_BACKGROUND_THREADS_MAX)
        self._prefetched: dict[Chunk, _Prefetch] = {}  # oldest first
        self._bypassed_until = self._warned_at = -math.inf
        DISK.data_bytes = index.data_bytes

    @property
    def is_bypassed(self) -> bool:
        """Whether the disk has recently failed."""
        return trio.current_time() < self._bypassed_until

    def has(self, chunk: Chunk, start: int, end: int) -> bool:
        """Return whether a range of a chunk appears to be cached."""
        return self.index.find(chunk.name, start, end) is not None

    def prefetch(self, chunk: Chunk, length: int) -> None:
        """Start reading a whole chunk into memory, if it is cached and there is room."""
        if chunk in self._prefetched or (pieces := self.index.find(chunk.name, 0, length)) is None:
            return
        if len(self._prefetched) >= _PREFETCHED_MAX:
            unused, oldest = next(iter(self._prefetched.items()))
            if trio.current_time() < oldest.since + _UNUSED_S or not oldest.done.is_set():
                return
            del self._prefetched[unused]
        prefetch = self._prefetched[chunk] = _Prefetch(trio.current_time(), trio.lowlevel.current_trio_token())
        read = partial(self.file.read, chunk.key, pieces, 0, length)
        trio.lowlevel.start_thread_soon(partial(prefetch.load, read), prefetch.deliver)

    async def _take(self, chunk: Chunk, start: int, end: int) -> memoryview | None:
        prefetch = self._prefetched[chunk]
        if prefetch.data is None:
            with trio.move_on_after(READ_S_MAX) as scope:
                await prefetch.done.wait()
            if scope.cancelled_caught:
                self._bypass(f"did not respond within {READ_S_MAX} s")
                return None
        if prefetch.data is None or end == len(prefetch.data):
            self._prefetched.pop(chunk, None)
        return None if prefetch.data is None else prefetch.data[start:end]

    async def read(self, chunk: Chunk, start: int, end: int, *, is_urgent: bool = True) -> memoryview | None:
        """Return a range of a chunk, or None on a miss."""
        if is_urgent and chunk in self._prefetched and (prefetched := await self._take(chunk, start, end)):
            return prefetched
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
