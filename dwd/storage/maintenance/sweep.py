"""The sweep: listing bricks to find the shards that no record places on them, for `UnreferencedShards` to remove.

Each node lists the bricks in its custody, all at once. Before cluster version 8, every node lists every brick. A pass
begins at full speed, which completes a small brick, and continues at a fixed pace from a saved position.

A brick is swept periodically, and whenever any node sees it come online or becomes the leader. It is also swept some
time after a failed operation, which may have taken effect anyway, and after a failure to remove uncommitted shards.
Shards without a record stay in place if they are numerous or newer than the metadata, until `purge_unknown()`.
"""

import math
from contextlib import aclosing
from typing import Final

import attrs
import msgspec
import trio

from dwd.model.buckets import BUCKET_LISTING_S, is_bucket
from dwd.model.errors import BrickFault, Overloaded, Unreachable
from dwd.model.ids import BrickId, SegmentId, ShardIndex
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.maintenance import unreferenced_shards
from dwd.storage.maintenance.custody import Custody, Positions
from dwd.storage.maintenance.shard_queues import ShardFile, StoredQueue
from dwd.storage.maintenance.unknown_shards import Tally
from dwd.storage.maintenance.unreferenced_shards import UnreferencedShards
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import Attempt, run_periodic
from dwd.system.runtime.concurrency import for_each
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.wire.peer_messages import FoundUnreferenced, SweepBrick

_PERIOD_S: Final = 3600.0  # between the starts of two passes, unless one takes longer
_POLL_S: Final = 1.0
_RETRY_S: Final = 5.0  # of a request to another node
_FIRST_SHARDS: Final = 8192  # listed at the start of a pass
_STEP_SHARDS: Final = 2048  # and in each later step; both are rounded up to whole directories
_SHARDS_PER_S: Final = 50.0  # on each brick: a full disk of 16 TB takes two days
_SAVE_S: Final = 300.0
_CONCURRENCY: Final = 32
_DIRECTORIES: Final = 256


class _Position(msgspec.Struct, frozen=True):
    """A brick's unfinished pass, and the result of its last one."""

    directory: int = 0  # the next to list
    count: int = 0  # of the pass so far; see `Tally`
    has_newer: bool = False
    kept: int = 0  # the unknown shards that wait for the operator


@attrs.define
class _Pass:
    at_once: bool  # see `UnreferencedShards.dispose`
    is_purge: bool = False
    directory: int = 0
    tally: Tally = attrs.Factory(Tally)
    deferred: list[ShardFile] = attrs.Factory(list)  # unknown shards, while they are few
    resume_at: float = -math.inf
    saved_at: float = -math.inf


@attrs.frozen
class _LastRequest:
    """The conditions when this node last had a brick swept."""

    at: float
    appearances: int
    leavings: int
    leading: bool  # this node has been the leader since then


class Sweeper:
    """The task that has bricks swept when this node has a cause, and sweeps those in its custody."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        custody: Custody,
        found: UnreferencedShards,
        leftovers: StoredQueue,
    ) -> None:
        self._metadata = metadata
        self._segments = segments
        self._bricks = segments.brick_set
        self._custody = custody
        self._role = custody.role
        self.unreferenced: Final = found
        self._leftovers = leftovers
        self._unknown = found.unknown
        self._positions = Positions(metadata, "sweep positions", _Position)
        self._requested: dict[BrickId, _LastRequest] = {}
        self._retry_at: dict[BrickId, float] = {}
        self._purging: set[BrickId] = set()  # to be requested
        self._wanted: dict[BrickId, SweepBrick] = {}  # passes that have yet to begin here
        self._passes: dict[BrickId, _Pass] = {}
        self._again_at: dict[BrickId, float] = {}  # after a failure, or to confirm a count of unknown shards
        self.swept = trio.Event()  # set once the first step on every brick that is online at startup has ended

    async def run(self) -> None:
        """Sweep bricks until cancelled. Runs on every node."""
        await run_periodic("garbage-sweep", _POLL_S, self.round, at_once=True)

    async def round(self) -> None:
        """Do the work that is due."""
        if not self._role.leads():  # another leader may move shards, which invalidates earlier sweeps
            self._purging.clear()
            self._requested |= {b: attrs.evolve(r, leading=False) for b, r in self._requested.items() if r.leading}
        now = trio.current_time()
        if due := [b for b in self._online() if self._has_cause(b) and now >= self._retry_at.get(b, now)]:
            await for_each(due, min(len(due), _CONCURRENCY), self._request)
        for brick in [brick for brick, due_at in self._again_at.items() if due_at <= now]:
            del self._again_at[brick]
            self.heard(SweepBrick(brick))
        if due := [brick for brick in {**self._wanted, **self._passes} if self._is_ready(brick)]:
            await for_each(due, min(len(due), _CONCURRENCY), self._step)
        self.swept.set()
        await self.unreferenced.recheck_due()

    def _online(self) -> list[BrickId]:
        return [brick for brick in self._bricks.watched() if brick in self._segments.bricks]

    def _lists(self, brick: BrickId) -> bool:
        return not self._custody.is_divided or self._custody.has(brick)

    def _is_new(self, brick: BrickId) -> bool:
        known = self._requested.get(brick)
        return known is None or known.appearances != self._bricks.appearances(brick)

    def _has_cause(self, brick: BrickId) -> bool:
        if self._is_new(brick) or brick in self._purging:
            return True
        known = self._requested[brick]
        age = trio.current_time() - known.at
        if age >= (BUCKET_LISTING_S if is_bucket(brick) else _PERIOD_S) and (self._lists(brick) or self._role.leads()):
            return True
        has_leavings = known.leavings != self._segments.leavings(brick)
        return (self._role.leads() and not known.leading) or (has_leavings and age >= unreferenced_shards.GRACE_S)

    async def _request(self, brick: BrickId) -> None:
        if brick not in self._segments.bricks:
            return
        now, request = trio.current_time(), SweepBrick(brick, self._is_new(brick), brick in self._purging)
        conditions = _LastRequest(
            now, self._bricks.appearances(brick), self._segments.leavings(brick), self._role.leads()
        )
        custodian = None if self._lists(brick) else self._custody.custodian(brick)
        self._retry_at[brick] = now + _RETRY_S
        with Attempt("sweep-request", subject=f"brick {brick}"):
            if self._role.leads():  # the leader's healer must learn of restored shards
                await self._segments.quarantine.take_back(brick, self._metadata.state.find_segment)
            if custodian is None:
                self.heard(request)
            else:
                await self.unreferenced.send(custodian, request)
            self._requested[brick] = conditions
            self._purging -= {brick} if request.is_purge else set()
            del self._retry_at[brick]

    def heard(self, request: SweepBrick | FoundUnreferenced) -> None:
        """Accept a request of this node or another."""
        if isinstance(request, FoundUnreferenced):
            self.unreferenced.heard(request)
        elif request.brick in self._segments.bricks:  # otherwise it is swept when it returns
            earlier = self._wanted.get(request.brick, request)
            self._wanted[request.brick] = SweepBrick(
                request.brick, request.at_once or earlier.at_once, request.is_purge or earlier.is_purge
            )

    def _is_ready(self, brick: BrickId) -> bool:
        """Begin or drop a brick's pass as necessary, and return whether its next step is due."""
        if brick not in self._segments.bricks or not self._lists(brick):
            self._wanted.pop(brick, None)
            self._passes.pop(brick, None)
            return False
        if brick in self._wanted and self._wanted[brick].is_purge:
            self._passes[brick] = _Pass(self._wanted.pop(brick).at_once, is_purge=True)
            self.unreferenced.purged.add(brick)
        elif brick not in self._passes:
            saved = self._positions.get(brick) or _Position()
            request = self._wanted[brick] if saved.directory else self._wanted.pop(brick)  # a whole pass must follow
            self._passes[brick] = _Pass(
                request.at_once, directory=saved.directory, tally=Tally(saved.count, saved.has_newer)
            )
        return trio.current_time() >= self._passes[brick].resume_at

    async def sweep(self, brick: BrickId, *, at_once: bool) -> None:
        """Take the next step on a brick now. It completes a small one."""
        self.heard(SweepBrick(brick, at_once))
        if self._is_ready(brick):
            await self._step(brick)

    async def _step(self, brick: BrickId) -> None:
        current = self._passes[brick]
        with Attempt("sweep", (BrickFault, Unreachable, Overloaded), subject=f"brick {brick}") as attempt:
            if not self._role.leads():
                await self._metadata.refresh()  # or recent segments would count as unknown
            listed = await self._list(brick, current)
            if current.directory == _DIRECTORIES:
                await self._finish(brick, current)
            else:
                await self._pause(brick, current, listed)
        if attempt.failure is not None:
            self._again_at[brick] = trio.current_time() + unreferenced_shards.GRACE_S
            self._wanted.pop(brick, None)
        if attempt.failure is not None or current.directory == _DIRECTORIES:
            del self._passes[brick]

    async def _list(self, brick: BrickId, current: _Pass) -> int:
        """Examine the next directories, and return the number of their shards."""
        if (online := self._bricks.find(brick)) is None:
            raise BrickFault(f"brick {brick} is offline")
        listed, limit = 0, math.inf if is_bucket(brick) else _STEP_SHARDS if current.directory else _FIRST_SHARDS
        end = _DIRECTORIES
        async with aclosing(shards_on(online, current.directory)) as batches:
            async for batch in batches:
                within = [shard for shard in batch if shard[0] % _DIRECTORIES < end]
                await self._examine(brick, current, within)
                listed += len(within)
                if len(within) < len(batch):
                    current.directory = end
                    return listed
                if listed >= limit:
                    end = batch[-1][0] % _DIRECTORIES + 1
        current.directory = _DIRECTORIES
        return listed

    async def _examine(self, brick: BrickId, current: _Pass, batch: list[tuple[SegmentId, ShardIndex]]) -> None:
        slicer = TimeSlicer()
        unreferenced, unrecorded = self.unreferenced.classify(brick, batch)
        await slicer.pause()
        unknown = [shard for shard in unrecorded if shard not in self._leftovers]
        if current.directory and not current.tally.needs_operator:  # in a long pass, fresh deletions would add up
            unknown = [shard for shard in unknown if await self._may_exist(shard)]
        suspect = await self._unknown.suspect({shard.segment for shard in unknown}, current.tally) if unknown else ()
        await self.unreferenced.dispose([s for s in unreferenced if s.segment not in suspect], at_once=current.at_once)
        if current.is_purge:
            await self.unreferenced.dispose([s for s in unreferenced if s.segment in suspect], at_once=True)
        elif not current.tally.needs_operator:
            current.deferred += (shard for shard in unreferenced if shard.segment in suspect)

    async def _may_exist(self, shard: ShardFile) -> bool:
        try:
            return not await self._segments.lacks(shard.brick, shard.segment, shard.index)
        except BrickFault:  # the brick's health has counted it; one unreadable file must not stop the pass
            return True

    async def _pause(self, brick: BrickId, current: _Pass, listed: int) -> None:
        if current.is_purge:  # the operator is waiting for it
            return
        now, tally, kept = trio.current_time(), current.tally, (self._positions.get(brick) or _Position()).kept
        current.resume_at, current.at_once = now + listed / _SHARDS_PER_S, False
        if now - current.saved_at >= _SAVE_S:
            current.saved_at, kept = now, max(kept, tally.count if tally.needs_operator else 0)
            await self._positions.save(brick, _Position(current.directory, tally.count, tally.has_newer, kept))

    async def _finish(self, brick: BrickId, current: _Pass) -> None:
        kept = current.tally.count if current.tally.needs_operator and not current.is_purge else 0
        if not kept:
            await self.unreferenced.dispose(current.deferred, at_once=current.at_once)
        elif (
            kept != (self._positions.get(brick) or _Position()).kept
        ):  # it may include shards that were being collected
            self._again_at[brick] = trio.current_time() + unreferenced_shards.GRACE_S
        await self._positions.save(brick, _Position(kept=kept) if kept else None)

    def pending(self) -> int:
        """Return the number of online bricks that may hold unreferenced shards for which this node has work left."""
        leftovers = self._leftovers.bricks() if self._role.leads() else ()
        unfinished = {*self._wanted, *self._passes, *self._again_at, *self.unreferenced.bricks(), *leftovers}
        return sum(
            brick in unfinished
            or self._has_cause(brick)
            or self._requested[brick].leavings != self._segments.leavings(brick)
            for brick in self._online()
        )

    def kept_unknown(self) -> dict[BrickId, int]:
        """Return the number of unknown shards that wait for the operator on each online brick, on the leader."""
        positions = self._positions.all().items() if self._role.leads() else ()
        return {
            brick: position.kept for brick, position in positions if position.kept and brick in self._segments.bricks
        }

    def purge_unknown(self) -> None:
        """Have the next sweeps, which begin at once, quarantine those shards."""
        self._purging.update(self.kept_unknown())
        self.unreferenced.purged.update(self._purging)
