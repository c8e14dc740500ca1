"""The maps of a mount's open files, one for each window that is being read.

Segments never change, so a map holds for as long as the file has the same contents, and a stale one fails instead of
returning other data. It expires with its tickets.
"""

import errno
import math
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import attrs
import trio

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.units import MIB
from dwd.system.native._native import ExtentMap
from dwd.system.runtime.place_readers import STALL_S
from dwfs.cache.native_policy import WINDOW_BYTES
from dwfs.client.mapped_ranges import MappedRanges, RangeMap

_MEMORY_BYTES_MAX: Final = 32 * MIB  # then no map is requested until others expire; enough for 250 GiB of streams
_COUNTED_WINDOWS_MAX: Final = 1024
_REQUESTS_MAX: Final = 32  # further ones are not made
_RETRY_S: Final = 2.0  # before a window with a gap or a failure is mapped again; this doubles each time
_RETRY_S_MAX: Final = 30.0
_RENEWAL_FRACTION: Final = 0.75  # of its life, after which a map in use is replaced

Build: TypeAlias = Callable[[Inode, int, int], Awaitable[RangeMap | None]]


@attrs.define(eq=False)
class Window:
    """The map of one window, if it has one."""

    map: RangeMap | None = None
    until: float = -math.inf
    renew_at: float = -math.inf
    requested_at: float = -math.inf
    retry_s: float = _RETRY_S
    requested: trio.Event | None = None  # while a request is outstanding


@attrs.define(eq=False)
class MappedFile:
    """One version of an open file."""

    inode: Inode
    period: int  # of coherence
    reads: int = 0  # that came to Python
    window_reads: BoundedMap[int, int] = attrs.Factory(lambda: BoundedMap(_COUNTED_WINDOWS_MAX))
    windows: dict[int, Window] = attrs.Factory(dict)
    paused_until: float = -math.inf


class FileMaps:
    """The maps from one source. `on_change` is told of each window that gains or loses its map."""

    def __init__(
        self,
        build: Build,
        on_change: Callable[[MappedFile, int], None],
        clock: Callable[[], float],
        nursery: trio.Nursery,
    ) -> None:
        self._build, self._on_change, self._clock, self._nursery = build, on_change, clock, nursery
        self._files: dict[InodeNumber, MappedFile] = {}
        self._memory_bytes = self._requests = 0

    def file(self, inode: Inode, period: int) -> MappedFile:
        """Return the record of an open file's current version."""
        file = self._files.get(inode.number)
        if file is None or (file.inode.content, file.inode.size, file.period) != (inode.content, inode.size, period):
            self.forget(inode.number)
            file = self._files[inode.number] = MappedFile(inode, period)
        return file

    def forget(self, number: InodeNumber) -> None:
        """Discard a file's maps."""
        if (file := self._files.pop(number, None)) is not None:
            self._discard(file, list(file.windows))

    def expire(self) -> None:
        """Discard the windows that have not been requested for a long time."""
        oldest = self._clock() - 2 * _RETRY_S_MAX
        for file in self._files.values():
            self._discard(file, [index for index, window in file.windows.items() if window.requested_at < oldest])

    def pause(self, file: MappedFile, seconds: float) -> None:
        """Leave a file without maps for a while."""
        file.paused_until = self._clock() + seconds
        self._discard(file, list(file.windows))

    def want(self, file: MappedFile, index: int) -> None:
        """Request a window's map in the background, unless it has a recent one."""
        now, window = self._clock(), file.windows.get(index)
        if window is not None and (window.requested is not None or now < window.renew_at):
            return
        has_capacity = self._requests < _REQUESTS_MAX and self._memory_bytes < _MEMORY_BYTES_MAX
        is_current = self._files.get(file.inode.number) is file and now >= file.paused_until
        if has_capacity and is_current and index * WINDOW_BYTES < file.inode.size:
            window = file.windows.setdefault(index, Window())
            window.requested, window.requested_at = trio.Event(), now
            self._requests += 1
            self._nursery.start_soon(self._request, file, index, window, window.requested)

    def missed(self, file: MappedFile, index: int) -> None:
        """Record that a window's map lacked a range or failed, so that it is replaced early."""
        window = file.windows.get(index)
        if window is not None and window.requested is None and window.requested_at + window.retry_s < window.renew_at:
            window.renew_at = window.requested_at + window.retry_s
            window.retry_s = min(2 * window.retry_s, _RETRY_S_MAX)

    def failed(self, file: MappedFile, index: int, error: int | None) -> None:
        """Record the errno of a native read."""
        if error == errno.ENODATA:  # the daemon reads ahead in the bucket only if it sees the whole stream
            self.pause(file, _RETRY_S_MAX)
        else:
            self.missed(file, index)

    def current(self, file: MappedFile, index: int) -> ExtentMap | None:
        """Return a window's map if it has not expired."""
        window = file.windows.get(index)
        return None if window is None or window.map is None or self._clock() >= window.until else window.map.places

    async def wait_for(self, file: MappedFile, index: int) -> ExtentMap | None:
        """Like `current`, but wait briefly for a map that has been requested."""
        window = file.windows.get(index)
        if window is not None and window.requested is not None and self.current(file, index) is None:
            with trio.move_on_after(max(0, window.requested_at + STALL_S - self._clock())):
                await window.requested.wait()
        return self.current(file, index)

    async def read(self, ranges: MappedRanges, file: MappedFile, offset: int, length: int) -> memoryview | None:
        """Read a range by the map of its window. Return None if the daemon must read it."""
        index = offset // WINDOW_BYTES
        self.want(file, index)
        places = await self.wait_for(file, index)
        if places is not None and places.covers(offset, length):
            try:
                return await ranges.read(file.inode.number, places, offset, length)
            except OSError as error:
                self.failed(file, index, error.errno)
        return None

    async def _request(self, file: MappedFile, index: int, window: Window, requested: trio.Event) -> None:
        start = index * WINDOW_BYTES
        try:
            built = await self._build(file.inode, start, min(WINDOW_BYTES, file.inode.size - start))
        finally:
            self._requests -= 1
            window.requested = None
            requested.set()
        if file.windows.get(index) is window:
            valid_s = _RETRY_S_MAX if built is None else built.valid_s
            window.until = window.requested_at + valid_s
            window.renew_at = window.requested_at + _RENEWAL_FRACTION * valid_s
            self._replace(file, index, built)

    def _replace(self, file: MappedFile, index: int, built: RangeMap | None) -> None:
        window = file.windows[index]
        self._memory_bytes += (built.memory_bytes if built else 0) - (window.map.memory_bytes if window.map else 0)
        window.map = built
        self._on_change(file, index)

    def _discard(self, file: MappedFile, indexes: list[int]) -> None:
        for index in indexes:
            self._replace(file, index, None)
            del file.windows[index]
