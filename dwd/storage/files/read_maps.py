"""The maps by which mounts and gateways read file data without this daemon's event loop (ADR 77).

A map has gaps for whatever needs a decision: inline or missing data, a brick that is offline or suspect, a node without
a ticket key, and a segment that no bucket cache has. The reader sends Read for those.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from itertools import islice
from time import monotonic
from typing import Final, NamedTuple

import attrs
import trio

from dwd.codec.places import (
    ANY_NODE,
    BUCKET_CACHE_LANE,
    TICKET_BYTES_MAX,
    Frames,
    Source,
    SourceKind,
    encode_place,
    shard_identity,
)
from dwd.codec.stored_names import cache_file_name, cache_seed, shard_file_name
from dwd.ec.layout import ShardRange
from dwd.model.buckets import is_bucket
from dwd.model.cluster import parse_address
from dwd.model.cluster_version import MAPPED_READS
from dwd.model.ids import BrickId, NodeId, ShardIndex
from dwd.model.limits import FRAME_BODY_BYTES_MAX
from dwd.model.segment import Extent, Segment
from dwd.ports import ShardFiles
from dwd.statemachine.geo.missing_data import is_being_copied
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema.state import State
from dwd.storage.files.read_locations import caching_node, serving_nodes
from dwd.storage.files.stored_ranges import stored_ranges
from dwd.storage.files.ticket_keys import TicketIssuer, TicketKeys
from dwd.storage.segments.segments import Segments
from dwd.wire.messages import MapNeighbors, MapReads, ReadMap

_EXTENTS_MAX: Final = 1024  # a range with more is not mapped, since the daemon reads fragments in fewer steps
_REPLY_BYTES_MAX: Final = FRAME_BODY_BYTES_MAX * 3 // 4
_PLACES_PER_TURN: Final = 128


class Recipient(NamedTuple):
    """What the daemon has established about the sender of a request."""

    is_local: bool  # it has this host's mount socket, and so may read any file: it may be given paths and keys
    is_located: bool  # its reads fill the bucket caches of all nodes
    valid_s: float


class BucketCaches(NamedTuple):
    """The bucket caches of this group."""

    own_directory: bytes
    relative_directory: bytes  # in any node's data directory
    has: Callable[[Segment], bool]  # this node's cache has some of it


class _Part(NamedTuple):
    node: NodeId
    brick: BrickId | None  # None: the node's bucket cache
    source: Source  # its name is relative to that directory


class _Piece(NamedTuple):
    offset: int
    length: int
    parts: list[_Part]  # none for a hole
    frames: Frames | None = None


@attrs.frozen
class ReadMapper:
    """The source of one group's maps on one node."""

    node: NodeId
    segments: Segments
    caches: BucketCaches
    keys: TicketKeys

    def count(self, bytes_read: int) -> None:
        """Record what a mount has read by its maps."""
        self.segments.counters.bytes_read += bytes_read
        self.segments.counters.bytes_read_directly += bytes_read

    async def map(self, state: State, request: MapReads, recipient: Recipient) -> ReadMap:
        """Answer a request that has just been authorized. Raises NamespaceRefusal."""
        inode = state.inode(request.number)
        end = 0 if is_being_copied(state, inode) else min(request.offset + request.length, inode.size)
        extents = list(islice(extents_within(state, inode.number, request.offset, end), _EXTENTS_MAX + 1))
        span = range(request.offset, end)
        places = await self.places(state, extents, span, request, recipient) if len(extents) <= _EXTENTS_MAX else ()
        return ReadMap(inode.content, inode.size, places, recipient.valid_s)

    async def places(
        self,
        state: State,
        extents: list[tuple[int, Extent]],
        span: range,
        request: MapReads | MapNeighbors,
        recipient: Recipient,
    ) -> tuple[tuple[int, bytes], ...]:
        """Return the places of a range that has just been authorized, given its extents and their offsets."""
        deadline = monotonic() + recipient.valid_s
        pieces = list(_Planner(self, state, recipient).pieces(extents, span.start, span.stop))
        local = self.node if recipient.is_local and request.reads_files else None
        nodes = {part.node for piece in pieces for part in piece.parts if {part.node, piece.parts[0].node} != {local}}
        issuers = await self.keys.issuers(nodes) if request.holder and state.version >= MAPPED_READS else {}
        return await _Encoder(self, state, issuers, request.holder, local, deadline).encode(pieces)


@attrs.frozen(slots=False)
class _Planner:
    """Chooses the source of each byte."""

    _mapper: ReadMapper
    _state: State
    _recipient: Recipient

    def pieces(self, extents: list[tuple[int, Extent]], position: int, end: int) -> Iterator[_Piece]:
        for start, extent in extents:
            if start > position:
                yield _Piece(position, start - position, [])
            position = start + extent.length
            if not extent.inline and (segment := self._state.find_segment(extent.segment)) is not None:
                yield from self._pieces_of(start, extent, segment)
        if end > position:
            yield _Piece(position, end - position, [])

    def _pieces_of(self, start: int, extent: Extent, segment: Segment) -> Iterator[_Piece]:
        key = self._mapper.segments.codec.segment_key(segment.transform)
        find = self._in_cache if segment.in_bucket else self._on_brick
        for length, ranges, frames in stored_ranges(segment, extent.at, extent.length, key):
            parts = [part for shard_range in ranges if (part := find(segment, shard_range)) is not None]
            if len(parts) == len(ranges):
                yield _Piece(start, length, parts, frames)
            start += length

    def _on_brick(self, segment: Segment, part: ShardRange) -> _Part | None:
        bricks, k = self._mapper.segments.brick_set, segment.protection.k
        copies = [
            (bricks.distance(brick), ShardIndex(index), brick)
            for index in (range(len(segment.bricks)) if k == 1 else (part.index,))
            if not (is_bucket(brick := segment.bricks[index]) or bricks.is_suspect(brick))
        ]
        if not copies:
            return None
        _, index, brick = min(copies)
        name, identity = shard_file_name(segment.id, index).encode(), shard_identity(segment.digest, k, index)
        source = Source(SourceKind.SHARD, brick, part.offset, part.length, name, identity)
        return _Part(bricks.node_of(brick) or self._mapper.node, brick, source)

    def _in_cache(self, segment: Segment, part: ShardRange) -> _Part | None:
        node = self._mapper.node
        if not self._mapper.caches.has(segment):
            if not (self._recipient.is_located and self._serving):
                return None
            if (node := caching_node(segment.id, self._serving)) == self._mapper.node:
                return None
        name, lane = cache_file_name(segment), BUCKET_CACHE_LANE + node
        seed = cache_seed(name).to_bytes(8, "little")
        source = Source(SourceKind.BUCKET_CACHE, lane, part.offset, part.length, name.encode(), seed)
        return _Part(node, None, source._replace(number=segment.stored_length))

    @cached_property
    def _serving(self) -> Mapping[NodeId, str]:
        return serving_nodes(self._state)


class _Unmappable(Exception):
    """A node or a directory that a place needs is unknown."""


@attrs.frozen(slots=False)
class _Encoder:
    """Turns pieces into places. The node of a piece's first part decodes it, and fetches any other parts."""

    _mapper: ReadMapper
    _state: State
    _issuers: Mapping[NodeId, TicketIssuer]
    _holder: bytes
    _local: NodeId | None  # the node whose files the recipient opens itself
    _deadline: float

    async def encode(self, pieces: list[_Piece]) -> tuple[tuple[int, bytes], ...]:
        places, total_bytes = [], 0
        for count, piece in enumerate(pieces, 1):
            if count % _PLACES_PER_TURN == 0:
                await trio.lowlevel.checkpoint()
            try:
                place = self._place(piece)
            except _Unmappable:
                continue
            if (total_bytes := total_bytes + len(place)) > _REPLY_BYTES_MAX:
                break
            places.append((piece.offset, place))
        return tuple(places)

    def _place(self, piece: _Piece) -> bytes:
        if not piece.parts:
            return encode_place(piece.length, [Source(SourceKind.HOLE, 0, 0, piece.length)])
        first = piece.parts[0]
        holder = self._holder if first.node == self._local else ANY_NODE
        place = encode_place(
            piece.length, [self._source(part, first.node, holder) for part in piece.parts], piece.frames
        )
        if first.node == self._local:
            return place
        return encode_place(piece.length, [self._ticket(first, self._holder, piece.length, place)])

    def _source(self, part: _Part, reader: NodeId, holder: bytes) -> Source:
        source = part.source._replace(name=self._directory(part) + b"/" + part.source.name)
        if part.node == reader:
            return source
        return self._ticket(part, holder, source.length, encode_place(source.length, [source]))

    def _directory(self, part: _Part) -> bytes:
        if part.node == self._mapper.node:
            if part.brick is None:
                return self._mapper.caches.own_directory
            if isinstance(brick := self._mapper.segments.brick_set.find(part.brick), ShardFiles):
                return os.fsencode(brick.shards_directory)
        elif part.node in self._issuers:
            reply = self._issuers[part.node].reply
            if part.brick is None:
                return reply.data_directory + b"/" + self._mapper.caches.relative_directory
            if part.brick in reply.shard_directories:
                return reply.shard_directories[part.brick]
        raise _Unmappable

    def _ticket(self, part: _Part, holder: bytes, length: int, place: bytes) -> Source:
        if part.node not in self._addresses:
            raise _Unmappable
        ticket, (host, port) = self._issuers[part.node].issue(holder, self._deadline, place), self._addresses[part.node]
        if len(ticket) > TICKET_BYTES_MAX:
            raise _Unmappable
        return Source(SourceKind.NODE, part.source.lane, 0, length, host, ticket, port)

    @cached_property
    def _addresses(self) -> Mapping[NodeId, tuple[bytes, int]]:
        records = (record for record in map(self._state.find_node, self._issuers) if record and record.is_present)
        addresses = ((record.id, parse_address(record.address)) for record in records)
        return {node: (address.host.encode(), address.port) for node, address in addresses}
