"""Reads of large files from the bricks of the mount's own node, without the daemon (ADR 60).

The daemon maps a window of a file to shard files. Segments never change, so a map holds for as long as the file is
trusted and has the same revision. Whatever is not mapped, fails or is slow is read from the daemon, which reports the
damage and reconstructs the data.
"""

import logging
import math
from bisect import bisect_right
from functools import partial
from operator import attrgetter
from time import perf_counter
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.buffer_pool import Buffer
from dwd.model.bounded_map import BoundedMap
from dwd.model.cluster_version import DIRECT_READS
from dwd.model.errors import DwError
from dwd.model.inode import Inode
from dwd.model.limits import SHARD_MAP_BYTES
from dwd.model.units import MIB
from dwd.wire.messages import Bytes, MapShards, Read, ShardMap, ShardPlace
from dwfs.cache.coherence import Coherence
from dwfs.client.calls import Call
from dwfs.client.client import Client
from dwfs.engine.handles import Handles
from dwfs.engine.inodes import Inodes
from dwfs.engine.shard_files import UNREADABLE, ShardFileReader

FILE_BYTES_MIN: Final = 16 * MIB
_WINDOWS_MAX: Final = 256
_USES_MIN: Final = 3  # of a window before it is mapped, which costs as much as several small reads
_AHEAD_BYTES: Final = 16 * MIB  # a stream asks for its next window this early
_MAP_S: Final = 30.0  # a map is then fetched again, because shards move
_REPORT_S: Final = 0.25  # background work gives way to the reads that the daemon hears of
_THREADS_MAX: Final = 8
_SLOW_S: Final = 0.5  # for a large read
_PAUSE_S: Final = 10.0  # after a slow read, so that the daemon can read around the disk
_POLL_S: Final = 0.002  # for a small read
_POLLS_MIN: Final = 3
_SKIPPED_MAX: Final = 256  # small reads between attempts, on disks that are too slow to poll
_OFFSET: Final = attrgetter("offset")

log = logging.getLogger("dwfs.engine")


@attrs.define(eq=False)
class _Window:
    version: tuple[int, ...]
    uses: int = 0
    requested_at: float = -math.inf
    places: tuple[ShardPlace, ...] = ()


class DirectReads:
    """The direct reads of a mount. There are none unless `run` is running."""

    def __init__(self, *, client: Client, coherence: Coherence, inodes: Inodes, handles: Handles) -> None:
        self._client = client
        self._coherence = coherence
        self._inodes = inodes
        self._handles = handles
        self._files = ShardFileReader()
        self._windows: BoundedMap[tuple[int, int], _Window] = BoundedMap(_WINDOWS_MAX)
        self._threads = trio.CapacityLimiter(_THREADS_MAX)
        self._nursery: trio.Nursery | None = None
        self._paused_until = self._reported_at = -math.inf
        self._unreported_bytes = 0
        self._misses = self._skips = 0
        self.has_local_bricks = True  # false for a client-only mount, whose client reads from the other nodes

    async def run(self) -> None:
        """Own the tasks of large reads, until cancelled."""
        try:
            async with trio.open_nursery() as self._nursery:
                await trio.sleep_forever()
        finally:
            self._nursery = None

    async def read_small(self, inode: Inode, offset: int, length: int) -> Buffer | None:
        """Return a range, or None if the daemon must read it. Concurrent reads wait for the disk together."""
        if self._skips:
            self._skips -= 1
            return None
        places = self._places(inode, offset, length)
        if len(places) != 1:
            return None
        deadline, polls = perf_counter() + _POLL_S, 0
        while polls < _POLLS_MIN or perf_counter() < deadline:
            try:
                data = self._files.read_nowait(places[0])
            except BlockingIOError:
                polls += 1
                await trio.lowlevel.checkpoint()
            except UNREADABLE as error:
                log.debug("reading %r through the daemon: %s", places[0].path, error)
                break
            else:
                self._misses, self._unreported_bytes = 0, self._unreported_bytes + len(data or b"")
                return data
        self._misses = min(self._misses + 1, _POLLS_MIN + _SKIPPED_MAX.bit_length())
        self._skips = (1 << self._misses) >> (_POLLS_MIN + 1)
        return None

    def is_located(self, length: int) -> bool:
        """Return whether a piece of this length would come from the nodes that have it."""
        return not self.has_local_bricks and self._client.locates(length)

    def request(self, inode: Inode, offset: int, length: int) -> Call:
        """Start reading a piece of a stream, like `Client.request`."""
        request = Read(inode.number, offset, length)
        self._places(inode, min(offset + _AHEAD_BYTES, inode.size - 1), 1)
        places = self._places(inode, offset, length)
        if self._nursery is None or not (places or self.is_located(length)):
            return self._client.request(request)
        call = Call(0, request, [], trio.current_time(), math.inf, 0)
        self._nursery.start_soon(self._read_large, call, request, places)
        return call

    async def _read_shards(self, call: Call, places: list[ShardPlace]) -> None:
        try:
            with trio.fail_after(_SLOW_S):
                read = partial(self._files.read, places)
                data = await trio.to_thread.run_sync(read, limiter=self._threads, abandon_on_cancel=True)
        except trio.TooSlowError:
            self._paused_until = trio.current_time() + _PAUSE_S
        except UNREADABLE as error:
            log.debug("reading %r through the daemon: %s", places[0].path, error)
        else:
            call.payload = data
            self._unreported_bytes += len(data)

    async def _read_large(self, call: Call, request: Read, places: list[ShardPlace]) -> None:
        if places:
            await self._read_shards(call, places)
        try:
            call.payload = call.payload or await self._client.read(request.number, request.offset, request.length)
            call.reply = Bytes()
        except DwError as failure:
            call.failure = failure
        if call.on_complete is not None:
            call.on_complete(call)

    def _places(self, inode: Inode, offset: int, length: int) -> list[ShardPlace]:
        """Return the places of exactly this range, or none unless all of it is mapped."""
        window = self._window(inode, offset // SHARD_MAP_BYTES)
        mapped, found = () if window is None else window.places, list[ShardPlace]()
        for position in range(max(0, bisect_right(mapped, offset, key=_OFFSET) - 1), len(mapped)):
            place = mapped[position]
            skipped = offset - place.offset
            if not 0 <= skipped < place.length:
                break
            taken = min(length, place.length - skipped)
            found.append(replace(place, offset=offset, length=taken, at=place.at + skipped))
            offset, length = offset + taken, length - taken
            if not length:
                return found
        return []

    def _window(self, inode: Inode, index: int) -> _Window | None:
        if not self.has_local_bricks:
            return None
        if inode.size < FILE_BYTES_MIN or self._nursery is None or self._coherence.version < DIRECT_READS:
            return None
        now, period = trio.current_time(), self._coherence.period(inode.number)
        if not period or now < self._paused_until or self._handles.is_open_for_writing(inode.number):
            return None
        version = (inode.changed, period, self._inodes.forgotten, self._client.connections)
        window = self._windows.get((inode.number, index))
        if window is None or window.version != version:
            window = self._windows[inode.number, index] = _Window(version)
        window.uses += 1
        must_report = self._unreported_bytes and now >= self._reported_at + _REPORT_S
        if must_report or (window.uses >= _USES_MIN and now >= window.requested_at + _MAP_S):
            request = MapShards(inode.number, index * SHARD_MAP_BYTES, self._unreported_bytes)
            window.requested_at, self._reported_at, self._unreported_bytes = now, now, 0
            self._client.request(request).when_over(partial(_store_map, window))
        return window


def _store_map(window: _Window, call: Call) -> None:
    window.places = call.reply.places if isinstance(call.reply, ShardMap) else ()
