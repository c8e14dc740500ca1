"""Maps of file ranges, and their reads in threads, for mounts and gateways (ADR 77).

Nothing here is an error to the caller, which reads from the daemon instead. Only the daemon reports damage and
reconstructs data.
"""

import errno
import logging
import math
import os
from functools import cached_property
from typing import Final, NamedTuple

import trio

from dwd.codec.buffer_pool import STAGED, uncleared
from dwd.codec.places import BUCKET_CACHE_LANE, place_length
from dwd.model.bounded_map import BoundedMap
from dwd.model.cluster_version import MAPPED_READS
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.units import MIB
from dwd.system.native._native import ExtentMap, PlaceReader
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.place_readers import MAINTENANCE_S, STALL_S, maintain, new_reader, reads_max
from dwd.wire.messages import MapNeighbors, MapReads, NeighborMap, Neighbors, ReadMap, ReadNeighbors, ReportReads
from dwfs.cache.native_policy import Congestion, slow_lanes
from dwfs.client.client import Client
from dwfs.client.replies import expect

_REPORT_S: Final = 0.25  # background work gives way to the reads that the daemon hears of
_AVOID_S: Final = (0.25, 30.0)  # a lane that stalls; the time doubles while that recurs
_SLOW_AVOID_S: Final = 10.0
_HIDDEN_S: Final = 60.0  # for this long after it could not open a brick, the process asks its node for the data
_UNREACHABLE_S: Final = 60.0
_VALID_FRACTION: Final = 0.9  # of a ticket's life; the rest allows for the way to the node
_POOLED_BYTES_MIN: Final = MIB  # a shorter read would hold a much larger buffer
_LANES_MAX: Final = 1024
_NEW_LATENCY_WEIGHT: Final = 0.25

log = logging.getLogger("dwfs.client")


class RangeMap(NamedTuple):
    """The places of a range of one version of a file."""

    places: ExtentMap
    valid_s: float  # from the time of the request
    memory_bytes: int

    @classmethod
    def of(cls, places: tuple[tuple[int, bytes], ...], valid_s: float) -> "RangeMap":
        """Build a map. Raises ValueError if a place is invalid."""
        return cls(ExtentMap(places), valid_s, sum(len(place) for _, place in places))


class MappedRanges:
    """The native reader of one client, and what it has learned about bricks and nodes."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._latencies: BoundedMap[int, float] = BoundedMap(_LANES_MAX)
        self._avoided: BoundedMap[int, tuple[float, float]] = BoundedMap(_LANES_MAX)  # until when, and for how long
        self._reported_at = self._hidden_until = self._unreachable_until = -math.inf
        self._unreported_bytes = self._partition = 0
        self._used = trio.Event()
        self.congestion: Final = Congestion()

    @cached_property
    def reader(self) -> PlaceReader:
        """The reader, which other native threads may share."""
        return new_reader()

    @cached_property
    def _threads(self) -> trio.CapacityLimiter:
        return trio.CapacityLimiter(reads_max())

    @property
    def has_unreachable_nodes(self) -> bool:
        """Whether a node that the daemon considers healthy could not be dialed recently."""
        return trio.current_time() < self._unreachable_until

    @property
    def is_usable(self) -> bool:
        """Whether the volume has maps, and they are not paused because of congestion."""
        return self._client.version >= MAPPED_READS and trio.current_time() >= self.congestion.paused_until

    async def run(self) -> None:
        """Maintain the reader from its first use, until cancelled."""
        await self._used.wait()
        await run_periodic("native-maintenance", MAINTENANCE_S, self._maintain)

    async def _maintain(self) -> None:
        self.review()
        self.report()
        await maintain(self.reader)

    async def _credentials(self) -> tuple[bytes, bool]:
        """Prepare the reader, and return the fields `holder` and `reads_files` of a request for a map."""
        self._used.set()
        if (identity := await self._client.data_identities.current()) is not None:
            self.reader.set_context(identity.context)
        return identity.holder if identity else b"", trio.current_time() >= self._hidden_until

    async def map(self, inode: Inode, offset: int, length: int, client: Client | None = None) -> RangeMap | None:
        """Return the map of a range, or None if the file has other contents or the daemon must read most of it.

        `client` is the session that has the file, if it is another one, such as that of a snapshot.
        """
        if not self.is_usable:
            return None
        try:
            request = MapReads(inode.number, offset, length, *await self._credentials())
            reply = expect(await (client or self._client).call(request), ReadMap)
            mapped_bytes = sum(place_length(place) for _, place in reply.places)
            if (reply.content, reply.size) == (inode.content, inode.size) and 2 * mapped_bytes >= length:
                return RangeMap.of(reply.places, _VALID_FRACTION * reply.valid_s)
        except (DwError, ValueError) as error:
            log.debug("inode %d is not mapped: %s", inode.number, error)
        return None

    async def read(self, number: InodeNumber, places: ExtentMap, offset: int, length: int) -> memoryview:
        """Return a range that the map covers, of at most READ_BYTES_MAX. Raises OSError."""
        if not self.is_usable:
            raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))
        # a late thread keeps the buffer
        buffer = memoryview(STAGED.allocate(length)) if length >= _POOLED_BYTES_MIN else memoryview(uncleared(length))
        try:
            with trio.move_on_after(STALL_S):
                await trio.to_thread.run_sync(
                    self.reader.read_into, places, offset, buffer, limiter=self._threads, abandon_on_cancel=True
                )
                self.congestion.record_timely(1)
                self.count(number, length)
                self.report()
                return buffer
        finally:
            self.review()
        self.congestion.record_late(trio.current_time())
        raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))

    async def read_neighbors(self, number: InodeNumber) -> tuple[Neighbors, memoryview]:
        """Return the result of ReadNeighbors, by one map if possible. Raises as `Client.call` if the daemon fails."""
        call = self._client.request(MapNeighbors(number, *await self._credentials()))
        if isinstance(reply := await self._client.wait_for_reply(call), NeighborMap):
            length = sum(file.length for file in reply.files)
            try:
                return Neighbors(reply.files), await self.read(number, ExtentMap(reply.places), 0, length)
            except (OSError, ValueError) as error:
                log.debug("the map of the neighbors of inode %d failed: %s", number, error)
            call = self._client.request(ReadNeighbors(number))
        return expect(await self._client.wait_for_reply(call), Neighbors), call.payload

    def count(self, number: InodeNumber, length: int) -> None:
        """Record bytes that were read by a file's map."""
        self._unreported_bytes += length
        self._partition = partition_of(number)

    def report(self) -> None:
        """Tell the daemon what has been read, unless it was told recently."""
        if (
            self._unreported_bytes
            and trio.current_time() >= self._reported_at + _REPORT_S
            and self._client.is_connected
        ):
            self._client.request(ReportReads(self._partition, self._unreported_bytes))
            self._reported_at, self._unreported_bytes = trio.current_time(), 0

    def review(self) -> None:
        """Act on the errors and latencies since the last call."""
        self._used.set()
        for lane, reads, _, seconds, error in self.reader.collect_lanes():
            if error:
                self._failed(lane, error)
            elif lane < BUCKET_CACHE_LANE:
                before = self._latencies.get(lane, 0.0)
                self._latencies[lane] = before + _NEW_LATENCY_WEIGHT * (seconds / reads - before)
        for lane in slow_lanes(self._latencies):
            del self._latencies[lane]
            self.reader.avoid(lane, _SLOW_AVOID_S)

    def _failed(self, lane: int, error: int) -> None:
        log.debug("a native read in lane %d failed: %s", lane, os.strerror(error))
        if error == errno.ETIMEDOUT:
            self._avoid(lane)
        elif error in {errno.EACCES, errno.EPERM}:
            self._hidden_until = trio.current_time() + _HIDDEN_S
        elif error == errno.EKEYREJECTED:
            self._client.data_identities.invalidate()
        elif error == errno.EHOSTDOWN:
            self._unreachable_until = trio.current_time() + _UNREACHABLE_S

    def _avoid(self, lane: int) -> None:
        now, (until, seconds) = trio.current_time(), self._avoided.get(lane, (-math.inf, 0.0))
        if now >= until:
            seconds = min(2 * seconds, _AVOID_S[1]) if now < until + _AVOID_S[1] else _AVOID_S[0]
            self._avoided[lane] = now + seconds, seconds
            self.reader.avoid(lane, seconds)
