"""The removal of unreferenced shards.

A shard is unreferenced if no record places it on its brick and its segment is neither being written nor moved. The
change that made it unreferenced is durable before it is removed. A shard whose segment has no record at all is only
quarantined.

In a cluster, no node knows what the others have in flight, so the work is divided:

- The leader removes the shards of segments that have a record, because only the leader moves
  shards and an earlier leader's decisions are void (see `dwd.storage.consensus.leader_term`). A former leader may still
  be working, so such shards are checked twice, and this node confirms its leadership before each removal.
- Shards of a segment without a record are removed by the node that opened the segment's epoch. The leader also removes
  them if that node was removed or has opened a newer epoch, since the segment can then never be committed.

The node whose sweep finds a shard passes it to the responsible one, by way of the leader. All groups share the bricks.
A group removes only shards of the partitions that it serves (`Segments.owns`).
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, TypeAlias

import trio

from dwd.model.buckets import is_bucket
from dwd.model.errors import BrickFault, Overloaded, Unreachable
from dwd.model.ids import BrickId, NodeId, SegmentId, ShardIndex
from dwd.model.partition_ids import epoch_of, segment_generation, segment_partition
from dwd.model.segment import Segment
from dwd.statemachine.cluster.epochs import epoch_opener, is_over
from dwd.statemachine.cluster.holdings import find_segments
from dwd.statemachine.schema import keys, records
from dwd.storage.maintenance.custody import LEADER, Custody
from dwd.storage.maintenance.segment_locks import SegmentLocks
from dwd.storage.maintenance.shard_queues import ShardFile
from dwd.storage.maintenance.unknown_shards import Tally, UnknownShards
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import Attempt
from dwd.wire.peer_messages import FoundUnreferenced, SweepBrick

GRACE_S: Final = 60.0  # delay before the second check, a safeguard in addition to the other rules
_WAITING_MAX: Final = 100_000  # for their second check; the rest wait for the next sweep
_BATCH: Final = 512

SendToNode: TypeAlias = Callable[
    [NodeId, SweepBrick | FoundUnreferenced], Awaitable[None]
]  # accepts LEADER; raises DwError


class UnreferencedShards:
    """The shards that a sweep has found, until they are removed, passed on or referenced."""

    def __init__(
        self, metadata: Metadata, segments: Segments, claims: SegmentLocks, custody: Custody, send: SendToNode
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._claims = claims
        self._custody = custody
        self._role = custody.role
        self.send: Final = send
        self.waiting: dict[ShardFile, float] = {}  # with the time of the second check
        self.unknown: Final = UnknownShards(metadata)
        self.purged: set[BrickId] = set()  # the operator has released their unknown shards
        self._removing = trio.Lock()  # or the sweeps of two bricks would compete for the lock of a segment
        self.removed = 0

    def classify(
        self, brick: BrickId, listed: list[tuple[SegmentId, ShardIndex]]
    ) -> tuple[list[ShardFile], list[ShardFile]]:
        """Return the group's shards that no record places on this brick, and those of them that have no record."""
        own = [shard for shard in listed if self._segments.owns(shard[0])]
        placed = {found.id: found.bricks for found in find_segments(self._metadata.state, (shard[0] for shard in own))}
        rest = (ShardFile(brick, number, i) for number, i in own if placed.get(number, ())[i : i + 1] != (brick,))
        unreferenced = list(filter(self._is_unplaced, rest))
        return unreferenced, [shard for shard in unreferenced if self._record_of(shard) is None]

    def _is_unplaced(self, shard: ShardFile) -> bool:
        segment = self._record_of(shard)
        if segment is None:
            return self._segments.owns(shard.segment)
        return segment.bricks[shard.index : shard.index + 1] != (shard.brick,)

    async def dispose(self, shards: list[ShardFile], *, at_once: bool) -> None:
        """Check shards again after the grace period, and then remove them or pass them on.

        With `at_once`, the brick has just come online, and only the shards that a former leader may still be writing
        wait. The leader, not this node, does that waiting.
        """
        now = []
        for shard in shards:
            is_own = self._is_unreferenced(shard)
            if not (is_own or self._custody.is_divided):
                continue  # the responsible node lists this brick too
            if at_once if self._is_certain(shard) else not is_own:
                now.append(shard)
            else:
                self._defer([shard], GRACE_S)
        self._defer(await self.remove_unreferenced(now), GRACE_S)

    def heard(self, found: FoundUnreferenced) -> None:
        """Accept the shards that another node has found. Raises Overloaded."""
        if len(self.waiting) + len(found.shards) > _WAITING_MAX:
            raise Overloaded(f"{len(self.waiting)} unreferenced shards are waiting for removal")
        for shard in (ShardFile(*fields) for fields in found.shards):
            self._defer([shard], 0.0 if self._is_certain(shard) else GRACE_S)

    def _defer(self, shards: Iterable[ShardFile], delay_s: float) -> None:
        for shard in islice(shards, max(0, _WAITING_MAX - len(self.waiting))):
            self.waiting.setdefault(shard, trio.current_time() + delay_s)

    def bricks(self) -> set[BrickId]:
        """Return the bricks of the shards that wait."""
        return {shard.brick for shard in self.waiting}

    async def recheck_due(self) -> None:
        """Make the second checks that are due. An offline brick is swept again when it returns."""
        now = trio.current_time()
        due = iter([shard for shard, due_at in self.waiting.items() if due_at <= now])
        while batch := list(islice(due, _BATCH)):
            again = [shard for shard in batch if shard.brick in self._segments.bricks]
            with suppress(Unreachable, Overloaded):  # they wait for another grace period
                again = await self.remove_unreferenced(await self._without_newer(again))
            for shard in batch:
                del self.waiting[shard]
            self._defer(again, GRACE_S)
            await trio.lowlevel.checkpoint()

    async def _without_newer(self, shards: list[ShardFile]) -> list[ShardFile]:
        """Leave out the shards that are newer than the metadata. Only the node that has their epoch can tell."""
        unknown = {shard for shard in shards if shard.brick not in self.purged and self._record_of(shard) is None}
        await self.unknown.suspect({shard.segment for shard in unknown}, Tally())
        newer = {shard for shard in unknown if self.unknown.is_newer(shard.segment)}
        if newer:
            self._segments.request_sweep()  # which counts them for the operator
        return [shard for shard in shards if shard not in newer]

    async def _pass_on(self, shards: list[ShardFile]) -> list[ShardFile]:
        """Send shards toward their responsible nodes, and return those that the leader has not received.

        A writer that the leader cannot reach has its bricks swept again when it is back.
        """
        by_node = defaultdict[NodeId, list[ShardFile]](list)
        for shard in shards if self._custody.is_divided else ():
            node = epoch_opener(self._metadata.state, epoch_of(shard.segment)) if self._role.leads() else LEADER
            by_node[node].append(shard)
        for node, found in list(by_node.items()):
            with Attempt("sweep-report", subject=f"node {node}" if node else "leader"):
                await self.send(
                    node, FoundUnreferenced(tuple((shard.brick, shard.segment, shard.index) for shard in found))
                )
                del by_node[node]
        return by_node[LEADER]

    def is_collectable(self, shard: ShardFile) -> bool:
        """Return whether a shard is unreferenced and its segment is neither being written nor moved."""
        is_busy = shard.segment in self._segments.in_flight or shard.segment in self._claims
        return not is_busy and self._is_unreferenced(shard)

    def _is_unreferenced(self, shard: ShardFile) -> bool:
        """Return whether no record places a shard on its brick, and this node is responsible for it."""
        if (segment := self._record_of(shard)) is None:
            return self._is_ours(shard)
        is_referenced = shard.index < len(segment.bricks) and segment.bricks[shard.index] == shard.brick
        return not is_referenced and self._role.leads()

    def _is_certain(self, shard: ShardFile) -> bool:
        """Return whether no other node can be working on the shard."""
        return self._role.is_alone() or self._record_of(shard) is None

    def _record_of(self, shard: ShardFile) -> Segment | None:
        get = self._metadata.state.store.get
        raw = get(keys.segment(shard.segment)) or get(keys.garbage(shard.segment))
        return None if raw is None else records.SEGMENT.decode(raw)

    def _is_ours(self, shard: ShardFile) -> bool:
        """Return whether this node is responsible for a shard whose segment has no record."""
        state = self._metadata.state
        if not self._segments.owns(shard.segment):
            return False
        if segment_generation(shard.segment) < state.partitions.generation(segment_partition(shard.segment)):
            return self._role.leads()  # an earlier group wrote it, and can no longer commit it
        if self._role.is_alone():  # a later epoch in a bucket is that of a daemon which has taken over
            return not is_bucket(shard.brick) or epoch_of(shard.segment) <= self._metadata.epoch
        epoch = epoch_of(shard.segment)
        opener = epoch_opener(state, epoch)
        if opener == self._role.node:
            return True
        return self._role.leads() and (state.find_node(opener) is None or is_over(state, epoch))

    async def remove_unreferenced(self, shards: Iterable[ShardFile]) -> list[ShardFile]:
        """Remove the shards that are still unreferenced. Return those to retry because they are busy or failed."""
        candidates = list(shards)
        if candidates and not self._role.is_alone():
            try:
                await self._metadata.refresh()  # a stale state may miss new references
            except (Unreachable, Overloaded):
                return candidates
        foreign = [shard for shard in candidates if self._is_unplaced(shard) and not self._is_unreferenced(shard)]
        left = await self._pass_on(foreign)
        for shard in filter(self._is_unreferenced, candidates):
            async with self._removing:
                left += () if await self._remove_unreferenced_shard(shard) else (shard,)
        return left

    async def _remove_unreferenced_shard(self, shard: ShardFile) -> bool:
        """Remove or quarantine a shard; return False if it is busy, its brick fails or there is no leader."""
        try:
            if not self._is_certain(shard):
                await self._metadata.refresh()  # the leader may have changed during earlier removals
            if not self.is_collectable(shard):
                return False
            with self._claims.claim(shard.segment):
                await self._metadata.barrier()  # the command that moved the shard must be durable
                if not self._segments.owns(shard.segment):
                    return True
                if self._record_of(shard) is not None:
                    await self._segments.remove_shard(shard.segment, shard.index, shard.brick)
                elif not await self._segments.quarantine.put(shard.segment, shard.index, shard.brick):
                    return False
        except (BrickFault, Unreachable, Overloaded):
            return False
        self.removed += 1
        return True
