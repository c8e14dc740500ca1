"""Remove the shards of segments that nothing points into, and shards that no record names where they lie.

Rules: a brick that is away or fails stops nothing: the segment is forgotten, and its shard there is an orphan once the
brick is back. A shard is an orphan when no record names this brick for it, nobody writes its segment, and nobody
moves its shards. What makes it one is durable before it goes. One of a segment without any record is only set aside.
A dead segment that another region has yet to fetch stays, as long as all such take less room than is left.

In a cluster nobody knows what others have in hand. So garbage is the leader's, and so are shards of a segment that
has a record, for only a leader moves shards, and what an earlier one decided counts no more (lead.py); one that led
before may still be at it, so they are looked at twice, and before each is removed this node makes sure that it leads.
Shards of a segment without a record are swept by the node that opened its epoch; by the leader too, when that node was
removed or has opened another epoch since: then nobody can name that segment any more.

A brick is swept when it comes, when this node begins to lead, some time after an operation on it failed, for it may
have been performed all the same, or after shards that nobody will name could not be removed, and now and then. Shards
that a leader forgets while their brick is away are its own to remove later: the node that opened their epoch need not
have missed that brick.
"""

import logging
from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

import attrs
import trio

from dwd.model.errors import BrickFault, Overloaded, Unreachable
from dwd.model.ids import BrickId, SegmentId, ShardIndex, segment_epoch
from dwd.model.segment import Segment
from dwd.namespace import keys, records
from dwd.namespace.awaited_segments import AwaitedSegments
from dwd.namespace.commands import ForgetSegments
from dwd.namespace.epochs import epoch_opener, is_over
from dwd.services.bricks.census import shards_on
from dwd.services.consensus.part import ALONE, Part
from dwd.services.files.space import SpaceKeeper
from dwd.services.metadata.metadata import Metadata
from dwd.services.segments.segments import Segments
from dwd.services.timing.beats import next_beat
from dwd.services.timing.leisure import Leisure
from dwd.services.upkeep.claims import Claims

_log = logging.getLogger("dwd")
_BATCH: Final = 64  # segments forgotten by one command
_PERIOD_S: Final = 0.25  # while something is deleted
_IDLE_S: Final = 1.0  # while nothing is
_KEPT_REST_S: Final = 0.0002  # for each segment that was kept for a region: twenty times what it took to look at it
_SWEEP_S: Final = 3600.0  # a brick is swept at least as often
_LOOK_S: Final = 1.0  # for bricks that came
_GRACE_S: Final = 60.0  # a later sweep looks twice: none of our rules should be needed to save a shard
_STRAYS_MAX: Final = 100_000  # remembered for the second look, or for a brick's return; more wait for the next sweep
_LEFT_S: Final = 10.0  # from one try to remove what was left to the next
_CHECKED_AT_ONCE: Final = 64  # rows looked at before others get their turn


@attrs.frozen(order=True)
class ShardFile:
    """One shard where it lies."""

    brick: BrickId
    segment: SegmentId
    index: ShardIndex


@attrs.frozen
class _Swept:
    """How it was when a brick was swept last."""

    at: float
    appearances: int
    leavings: int
    leading: bool  # and all the time since


@attrs.frozen
class _Doubtful:
    """What a sweep of a brick found that others may have in hand."""

    due: float  # for the second look
    strays: list[ShardFile]


@attrs.define
class _Kept:
    """What one pass over the garbage has left for other regions, and what it could not."""

    segments: int = 0
    bytes: int = 0
    given_up: int = 0


@attrs.frozen
class GarbageStatus:
    """What was done since the start."""

    segments_removed: int
    strays_removed: int
    shards_left: int  # of forgotten segments, on bricks that were away or failed: later sweeps take them


class GarbageCollector:
    """Two tasks: garbage is a table of the state and needs no plan; orphans are what a listing finds."""

    def __init__(
        self, metadata: Metadata, segments: Segments, space: SpaceKeeper, claims: Claims, part: Part = ALONE
    ) -> None:
        self._part = part
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._claims = claims
        self._awaited = AwaitedSegments(metadata.state)
        self._swept: dict[BrickId, _Swept] = {}
        self._doubtful: dict[BrickId, _Doubtful] = {}
        self._left: set[ShardFile] = set()  # of segments that this node has forgotten as the leader
        self._left_due = 0.0
        self.segments_removed = 0
        self.strays_removed = 0
        self.shards_left = 0
        self.swept = trio.Event()  # every brick that was here at the start, once

    async def run(self) -> None:
        """Collect for ever: on the leader."""
        while True:
            before = self.segments_removed
            kept = await self.collect()
            if kept:
                await trio.sleep(kept * _KEPT_REST_S)
            await next_beat(_IDLE_S if self.segments_removed == before else _PERIOD_S)

    def status(self) -> GarbageStatus:
        """An immutable snapshot."""
        return GarbageStatus(self.segments_removed, self.strays_removed, self.shards_left)

    async def collect(self) -> int:
        """Remove all garbage that there is; says how many segments were kept for other regions."""
        if not self._metadata.state.has_garbage:
            return 0
        leisure, kept = Leisure(), _Kept()
        while self._awaited.read_on():
            await leisure.rest()
        first = SegmentId(0)
        while batch := self._batch_from(first):
            first = SegmentId(batch[-1].id + 1)
            if unwanted := [segment for segment in batch if not self._keeps(segment, kept)]:
                await self._collect(unwanted)
            else:
                await leisure.rest()
        if kept.given_up:
            _log.warning(
                "for want of room, %d segments are removed that another region has not fetched: until it has caught "
                "up, it cannot read these bytes; do not promote it before",
                kept.given_up,
            )
        return kept.segments

    def _keeps(self, segment: Segment, kept: _Kept) -> bool:
        """A full volume must get room by removing files, also while a region is away."""
        if not self._awaited.is_awaited(segment):
            return False
        # With fewer the room is not short, but away: as at a start before all disks are mounted.
        is_here = sum(brick in self._segments.bricks for brick in segment.bricks) >= segment.protection.k
        if is_here and kept.bytes + segment.length > self._space.room().available:
            kept.given_up += 1
            return False
        kept.segments, kept.bytes = kept.segments + 1, kept.bytes + segment.length
        return True

    async def _collect(self, batch: list[Segment]) -> None:
        # The command that made it garbage must outlive a power cut before its shards may go.
        await self._metadata.barrier()
        removed = [segment.id for segment in batch if await self._remove(segment)]
        if removed:
            await self._metadata.perform(ForgetSegments(tuple(removed)))
            self.segments_removed += len(removed)
            self._space.forget()

    def _batch_from(self, first: SegmentId) -> list[Segment]:
        rows = self._metadata.state.store.range(keys.garbage(first), keys.table(b"G")[1], _BATCH)
        return [records.SEGMENT.decode(raw) for _, raw in rows]

    async def _remove(self, segment: Segment) -> bool:
        """False: somebody moves its shards just now."""
        with self._claims.claim(segment.id) as ours:
            if not ours:
                return False
            for index, brick in enumerate(segment.bricks):
                if not await self._try_to_remove(ShardFile(brick, segment.id, ShardIndex(index))):
                    self.shards_left += 1
                    if len(self._left) < _STRAYS_MAX:
                        self._left.add(ShardFile(brick, segment.id, ShardIndex(index)))
        return True

    async def _try_to_remove(self, shard: ShardFile) -> bool:
        """Whether it has gone: its brick may be away, or fail."""
        if self._segments.brick_set.find(shard.brick) is None:
            return False
        try:
            await self._segments.remove_shard(shard.segment, shard.index, shard.brick)
        except BrickFault:
            return False
        return True

    async def run_sweeps(self) -> None:
        """Sweep for ever: on every node."""
        while True:
            self._note_lead()
            for brick in list(self._segments.bricks):
                if brick not in self._segments.bricks:
                    continue  # it went while others were swept
                first = self._is_new(brick)
                if first or self._is_due(brick):
                    self._doubt(brick, await self.sweep(brick, at_once=first))
            self.swept.set()
            await self._look_again()
            if trio.current_time() >= self._left_due:
                self._left_due = trio.current_time() + _LEFT_S
                await self.remove_left()
            await next_beat(_LOOK_S)

    def _note_lead(self) -> None:
        """While another leads, it moves shards: what was seen before it is not all that there may be."""
        if not self._part.leads():
            self._left.clear()
            self._swept = {brick: attrs.evolve(swept, leading=False) for brick, swept in self._swept.items()}

    def _is_new(self, brick: BrickId) -> bool:
        """Whether it came since it was swept last."""
        known = self._swept.get(brick)
        return known is None or known.appearances != self._segments.brick_set.appearances(brick)

    def _is_due(self, brick: BrickId) -> bool:
        known = self._swept[brick]
        age = trio.current_time() - known.at
        littered = known.leavings != self._segments.leavings(brick)
        return age >= _SWEEP_S or (self._part.leads() and not known.leading) or (littered and age >= _GRACE_S)

    def _doubt(self, brick: BrickId, strays: list[ShardFile]) -> None:
        self._doubtful.pop(brick, None)
        if strays:
            self._doubtful[brick] = _Doubtful(trio.current_time() + _GRACE_S, strays)

    async def _look_again(self) -> None:
        due = [brick for brick, found in self._doubtful.items() if found.due <= trio.current_time()]
        for brick in due:
            strays = self._doubtful.pop(brick).strays
            if brick in self._segments.bricks:  # else it is swept when it comes back
                self._doubt(brick, await self.remove_strays(strays))

    async def remove_left(self) -> None:
        """Remove what was left when its segment was forgotten, where its brick is here now."""
        present = self._segments.brick_set.records()
        self._left = {shard for shard in self._left if shard.brick in present}
        for shard in sorted(self._left):
            if self._record_of(shard) is None and await self._try_to_remove(shard):
                self._left.discard(shard)

    async def sweep(self, brick: BrickId, *, at_once: bool) -> list[ShardFile]:
        """Look through a brick; removes its orphans, or says which may be some, for remove_strays() after a grace.

        `at_once`: nothing of ours can be on its way there. What a leader before us does there is not known.
        """
        appearances, leavings = self._segments.brick_set.appearances(brick), self._segments.leavings(brick)
        self._swept[brick] = _Swept(trio.current_time(), appearances, leavings, leading=self._part.leads())
        found: list[ShardFile] = []
        with suppress(BrickFault, KeyError):  # it went: it is swept when it comes back
            if self._part.leads():  # it is the leader's healer that must hear of them
                await self._segments.aside.take_back(brick, self._metadata.state.find_segment)
            async with aclosing(shards_on(self._segments.bricks[brick])) as pieces:
                async for piece in pieces:
                    strays = await self._strays_of(brick, piece)
                    if at_once:
                        certain = [one for one in strays if self._is_certain(one)]
                        strays = [one for one in strays if not self._is_certain(one)]
                        strays += await self.remove_strays(certain)
                    if len(found) < _STRAYS_MAX:
                        found += strays
        return found

    async def _strays_of(self, brick: BrickId, piece: list[tuple[SegmentId, ShardIndex]]) -> list[ShardFile]:
        strays: list[ShardFile] = []
        leisure = Leisure()
        for start in range(0, len(piece), _CHECKED_AT_ONCE):
            shards = (ShardFile(brick, *shard) for shard in piece[start : start + _CHECKED_AT_ONCE])
            strays += filter(self._is_unnamed, shards)
            await leisure.rest()
        return strays

    def is_stray(self, shard: ShardFile) -> bool:
        """Whether no record names this brick for it, and nobody has its segment in hand."""
        in_hand = shard.segment in self._segments.in_flight or shard.segment in self._claims
        return not in_hand and self._is_unnamed(shard)

    def _is_unnamed(self, shard: ShardFile) -> bool:
        """Whether no record names this brick for it, and that is for us to see to."""
        segment = self._record_of(shard)
        if segment is None:
            return self._is_ours(shard)
        named = shard.index < len(segment.bricks) and segment.bricks[shard.index] == shard.brick
        return not named and self._part.leads()

    def _is_certain(self, stray: ShardFile) -> bool:
        """Whether no other node can have it in hand."""
        return self._part.is_alone() or self._record_of(stray) is None

    def _record_of(self, shard: ShardFile) -> Segment | None:
        get = self._metadata.state.store.get
        raw = get(keys.segment(shard.segment)) or get(keys.garbage(shard.segment))
        return None if raw is None else records.SEGMENT.decode(raw)

    def _is_ours(self, shard: ShardFile) -> bool:
        """Whether it is for us to sweep what no record names."""
        if self._part.is_alone():
            return True
        state = self._metadata.state
        epoch = segment_epoch(shard.segment)
        opener = epoch_opener(state, epoch)
        if opener == self._part.node:
            return True
        return self._part.leads() and (state.find_node(opener) is None or is_over(state, epoch))

    async def remove_strays(self, shards: Iterable[ShardFile]) -> list[ShardFile]:
        """Remove those of them that are orphans now. Returns those to look at again: in hand, or it failed."""
        doubtful = list(shards)
        if doubtful and not self._part.is_alone():
            try:
                await self._metadata.refresh()  # a state that lags behind knows orphans that are none any more
            except (Unreachable, Overloaded):
                return doubtful
        return [shard for shard in doubtful if self._is_unnamed(shard) and not await self._remove_stray(shard)]

    async def _remove_stray(self, shard: ShardFile) -> bool:
        """Whether it has gone: somebody may have it in hand, its brick may fail or not keep it, nobody may lead."""
        try:
            if not self._is_certain(shard):
                await self._metadata.refresh()  # many may have been removed since the last, and another may lead
            if not self.is_stray(shard):
                return False
            with self._claims.claim(shard.segment):
                await self._metadata.barrier()  # who named another brick for it must outlive a power cut
                if self._record_of(shard) is not None:
                    await self._segments.remove_shard(shard.segment, shard.index, shard.brick)
                elif not await self._segments.aside.put(shard.segment, shard.index, shard.brick):
                    return False
        except (BrickFault, Unreachable, Overloaded):
            return False
        self.strays_removed += 1
        return True
