"""The daemon's part of `dwd backup fill` (ADR 82).

The leader of a group reads a segment from the target, writes its shards, and then records their bricks. The stored
bytes and the mode are those of the record, so a shard that an interrupted attempt has left is identical to a new one.
"""

import os
from collections.abc import Awaitable, Callable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.codec.encryption import SecretKey
from dwd.model.buckets import ONE_OBJECT, is_url
from dwd.model.errors import CorruptStore, DecryptionFailed, NamespaceRefusal, NoSpace, NotFound, NothingToDo, NotLeader
from dwd.model.escaping import read_name
from dwd.model.ids import SegmentId
from dwd.model.partition_ids import ROOT_GROUP, segment_partition
from dwd.model.segment import Segment
from dwd.operations.backup.core.objects import Entry, Kind, open_segment
from dwd.operations.backup.core.unfilled import CURRENT, RESTORES, UnfinishedRestore, is_unfilled
from dwd.operations.backup.io.directory_target import DirectoryTarget
from dwd.operations.backup.io.repository import Repository
from dwd.operations.backup.io.s3_target import S3Target
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.placement.rendezvous import ShardPlacer
from dwd.statemachine.schema.commands import ReencodeSegment
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.leader_term import LeaderTerm, under
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.concurrency import map_concurrently
from dwd.wire.admin import backup_fill as wire
from dwd.wire.admin.overview import ProtectionRow

_SEGMENTS_AT_ONCE: Final = 4  # in a leader's memory; further ones wait
_s3_target: Final = lru_cache(1)(S3Target)  # a client is slow to create


@attrs.frozen(eq=False)
class GroupFiller:
    """The writer of one group's segments."""

    _consensus: Consensus
    _metadata: Metadata
    _segments: Segments
    _claims: SegmentLocks
    _on_filled: Callable[[], None]
    _filling: trio.CapacityLimiter = attrs.Factory(lambda: trio.CapacityLimiter(_SEGMENTS_AT_ONCE))

    async def fill(self, request: wire.FillRequest) -> wire.FillReport:
        """Durably store segments. Raises DwError."""
        consensus, term = self._consensus, self._consensus.term
        if not consensus.leads:
            raise NotLeader("this node no longer leads the group")
        with under(LeaderTerm(term, lambda: consensus.status.is_leader_in(term) and consensus.leads)):
            problems = await map_concurrently(request.objects, lambda source: self._fill(request, source))
        await self._metadata.barrier()
        self._on_filled()
        return wire.FillReport(damaged=tuple((source.segment, text) for source, text in problems.items() if text))

    async def _fill(self, request: wire.FillRequest, source: wire.SegmentObject) -> str:
        """Store a segment, or return what is wrong with its object."""
        async with self._filling:
            with self._claims.claim(source.segment) as is_claimed:
                old = self._metadata.state.find_segment(source.segment)
                if not is_claimed or old is None or not is_unfilled(old):
                    return ""
                new = self._placed(old)
                try:
                    stored = await trio.to_thread.run_sync(self._read, request, source, old, abandon_on_cancel=True)
                except (CorruptStore, DecryptionFailed) as damage:
                    return str(damage)
                await self._segments.reencode(old, new, stored)
                try:
                    await self._metadata.perform(ReencodeSegment(old.id, old.bricks, new.protection, new.bricks))
                except NamespaceRefusal:  # it was deleted, or its partition is moving; the command asks again
                    self._segments.leave_behind(new)
                return ""

    def _placed(self, segment: Segment) -> Segment:
        bricks = self._segments.brick_set
        if (bucket := bricks.in_service.bucket) is not None:
            return replace(segment, protection=ONE_OBJECT, bricks=(bucket,))
        try:
            return replace(segment, bricks=tuple(ShardPlacer(bricks.writable()).place(segment.id, segment.protection)))
        except NoSpace as error:
            raise NoSpace(
                f"the online bricks with free space cannot hold {segment.protection.name}: {error}"
            ) from error

    def _read(self, request: wire.FillRequest, source: wire.SegmentObject, segment: Segment) -> bytes:
        location = os.fsdecode(read_name(request.target))
        if not (is_url(location) or os.path.isdir(Path(location, "objects"))):
            raise NotFound(
                f"node {self._consensus.node_id} finds no backup in {request.target}; mount it on every node"
            )
        target = _s3_target(location) if is_url(location) else DirectoryTarget(Path(location))
        own = Entry(Kind.SEGMENT, segment.digest, segment.stored_length)
        if not request.key:
            return Repository(target).read(own)
        sealed = Repository(target).read(Entry(Kind.SEGMENT, source.digest, source.length))
        return open_segment(SecretKey(bytes.fromhex(request.key)), own, sealed)


@attrs.frozen(eq=False)
class VolumeFiller:
    """The calls of the command, on the node where it runs. They raise DwError."""

    _metadata: Metadata
    _groups: Groups
    _fill_in_root: Callable[[wire.FillRequest], Awaitable[wire.FillReport]]

    @property
    def _restores(self) -> Documents[UnfinishedRestore]:
        return Documents(self._metadata, RESTORES, UnfinishedRestore, 1)

    async def unfilled(self, request: wire.UnfilledRequest) -> wire.UnfilledReport:
        """Return those of the segments that still need their data."""
        await self._metadata.refresh()
        if (restore := self._restores.get(CURRENT)) is None:
            raise NothingToDo("this volume awaits no data: it is filled, or was not restored with --metadata-only")
        owners = list(map(self._group_of, request.segments))
        found = await GroupData(self._metadata, self._groups).find_segments(request.segments)
        await self._metadata.refresh()
        unfilled = (  # a segment that was not found has been deleted, unless it has just moved
            number
            for number, owner in zip(request.segments, owners, strict=True)
            if (is_unfilled(found[number]) if number in found else owner != self._group_of(number))
        )
        return wire.UnfilledReport(backup=restore.backup, merkle_root=restore.merkle_root, segments=tuple(unfilled))

    async def fill(self, request: wire.FillRequest) -> wire.FillReport:
        """Pass segments to the leaders of their groups."""
        damaged: list[tuple[SegmentId, str]] = []
        for group in {self._group_of(source.segment) for source in request.objects}:
            if group == ROOT_GROUP:
                damaged += (await self._fill_in_root(request)).damaged
            else:
                damaged += (await self._groups.run_command(group, wire.FILL_IN_GROUP, request)).damaged
        return wire.FillReport(damaged=tuple(damaged))

    async def end(self) -> wire.FillReport:
        """Record that the restore is complete."""
        await self._restores.update(CURRENT, lambda _: None)
        return wire.FillReport()

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row until then."""
        if (restore := self._restores.get(CURRENT)) is not None:
            detail = f"files return EIO until `dwd backup fill` has stored their data from backup {restore.backup}"
            yield ProtectionRow(subject="restore", ok=False, last_success=None, detail=detail)

    def _group_of(self, number: SegmentId) -> int:
        record = self._metadata.state.partitions.by_id.get(segment_partition(number))
        return ROOT_GROUP if record is None else record.group
