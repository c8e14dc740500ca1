"""Replacement and removal of bricks, the operations that discard a brick's shards.

A healthy brick must be drained first if it holds data that the other bricks cannot reconstruct. The old directory is
left untouched. Repeating a command completes it after a crash.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.buckets import is_bucket
from dwd.model.errors import BadConfig, BrickFault, BrickInUse, DwError, NotSafe, Overloaded, Stalled
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from dwd.ports import BrickSpace
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.bricks.reprobe import confirm
from dwd.storage.maintenance.brick_checks import (
    LossCost,
    check_capacity,
    check_removal,
    check_replacement,
    loss_cost,
    with_awaited,
    worst,
)
from dwd.storage.maintenance.brick_operations import check_directory
from dwd.storage.maintenance.brick_registry import BrickRegistry, working
from dwd.storage.maintenance.eta import Rate
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.loss_impact import ImpactSummary, ShardUsage
from dwd.storage.maintenance.rebalance import Rebalancer
from dwd.storage.maintenance.suspect_shards import SuspectShards
from dwd.storage.metadata.read_views import ReadViews, ShowProgress
from dwd.wire.admin.bricks import BrickReport
from dwd.wire.admin.protocol import Progress

_WRITES_S_MAX: Final = 30.0  # the operation is refused if in-flight writes take longer
_POLL_S: Final = 0.5
_POLL_SHARE: Final = 10  # the poll interval is at least this multiple of the time a count takes
_IDLE_S_MAX: Final = 30.0  # healing counts as stalled after being idle for this long


@attrs.define(eq=False)
class BrickReplacer:
    """The replace and remove operations."""

    register: BrickRegistry
    rebalancer: Rebalancer
    healer: Healer
    snapshots: ReadViews
    measure_space: Callable[[Path], BrickSpace]  # the directory need not exist; blocks
    rate: Callable[[], Rate]

    async def replace(self, brick_id: BrickId, directory: Path, *, force: bool, dry_run: bool) -> BrickReport:
        """Replace a brick with an empty directory. Its shards are then rebuilt from the other bricks.

        Raises:
            UnknownBrick: there is no such brick.
            BrickInUse, NotSafe: the brick is healthy, or holds data that no other brick has.
            TooSmall: the directory has less free space than the brick holds.
            BadConfig, VolumeMismatch, BrickFault, NoSpace: the directory cannot become a brick.
        """
        await check_directory(directory)
        self.register.record(brick_id)
        if is_bucket(brick_id):
            raise BadConfig(f"brick {brick_id} is a bucket and cannot be replaced; add disks, then drain and remove it")
        async with self.register.changing():
            begun = await self._has_begun(brick_id, directory)
            await self.register.bricks.inspect(brick_id)  # the last probe may predate the disk's removal
            cost = await self._cost(brick_id)
            if not begun:
                check_replacement(brick_id, cost, works=working(self.register.bricks, brick_id), force=force)
                await trio.to_thread.run_sync(self.register.places.check_replacement, brick_id, directory)
                check_capacity(brick_id, cost.held, (await trio.to_thread.run_sync(self.measure_space, directory)).free)
            if not dry_run:
                if not begun:
                    await self._stop_other_groups(brick_id, force=force)
                    await self._switch_directory(brick_id, directory)
                record = self.register.record(brick_id)
                await self.register.take_in(replace(record, admin_state=BrickAdminState.ACTIVE, note="replaced"))
                self.rebalancer.balance()
        return self._report(brick_id, cost, dry_run=dry_run)

    async def _has_begun(self, brick_id: BrickId, directory: Path) -> bool:
        """Return whether this replacement was interrupted before the record was updated.

        Raises BrickInUse if the directory is the brick itself.
        """
        register = self.register
        if not await register.is_at(brick_id, directory):
            return False
        try:
            brick = await trio.to_thread.run_sync(register.open_brick, brick_id)
        except BrickFault:
            return False  # same path, but the disk is gone or an empty one is mounted there
        uuid = brick.uuid
        brick.close()
        if register.record(brick_id).uuid in {uuid, b""}:  # empty: this is the brick, not yet registered
            raise BrickInUse(f"{directory} is brick {brick_id} itself: choose another directory")
        return True

    async def _stop_other_groups(self, brick_id: BrickId, *, force: bool) -> None:
        """Keep other groups from writing to a working brick, and check again what they have on it.

        Their processes keep the old directory open until they learn of the replacement.
        """
        register, record = self.register, self.register.record(brick_id)
        if not register.others.exist or register.bricks.find(brick_id) is None:
            return
        works = working(register.bricks, brick_id)
        if record.admin_state is BrickAdminState.ACTIVE:
            await register.put(replace(record, admin_state=BrickAdminState.DRAINING, note="being replaced"))
        try:
            await register.others.wait_for_writes()
            check_replacement(brick_id, await self._cost(brick_id), works=works, force=force)
        except DwError:
            await register.put(replace(register.record(brick_id), admin_state=record.admin_state, note=record.note))
            raise

    async def _switch_directory(self, brick_id: BrickId, directory: Path) -> None:
        """Switch the brick to the new directory. On failure, the old one stays in use.

        Raises Overloaded, and the errors of `replace_place`.
        """
        bricks = self.register.bricks
        record = bricks.records()[brick_id]
        bricks.update(replace(record, weight=0.0))  # stop new writes while those in flight commit
        try:
            await self._await_writes(brick_id)
            await trio.to_thread.run_sync(self.register.places.replace_place, brick_id, directory)
        finally:
            bricks.update(record)

    async def _await_writes(self, brick_id: BrickId) -> None:
        if not await self.register.writes_ended(_WRITES_S_MAX):
            raise Overloaded(f"writes that may involve brick {brick_id} did not finish within {_WRITES_S_MAX:.0f} s")

    async def wait_rebuilt(self, brick_id: BrickId, show: ShowProgress) -> None:
        """Wait until a brick has all its recorded shards. Raises Stalled if it goes offline or healing stalls."""
        idle_since, most_present = trio.current_time(), 0
        while (brick := self.register.bricks.find(brick_id)) is not None:
            began, (held, gap) = trio.current_time(), await self.register.held_in_volume(brick_id)
            queued = (await self.healer.bad_shards()).count_on(brick_id)
            if queued and not self.register.others.exist:
                present = held.shards - queued
            else:  # the leader has yet to notice the brick, or is done; other groups have their own queues
                present = sum([len(batch) async for batch in shards_on(brick)])
            show(Progress(min(present, held.shards), held.shards, "shards", f"on brick {brick_id}"))
            healing = self.healer.status()
            if present >= held.shards and not gap:
                return
            if present > most_present or healing.state == "healing":
                idle_since, most_present = trio.current_time(), present
            elif trio.current_time() - idle_since > _IDLE_S_MAX:
                reason = gap or healing.problem or "too few of their other shards can be read"
                lacking = "some" if gap else held.shards - present
                raise Stalled(f"brick {brick_id} was replaced but still lacks {lacking} shards: {reason}")
            await trio.sleep(max(_POLL_S, _POLL_SHARE * (trio.current_time() - began)))
        raise Stalled(f"brick {brick_id} went offline during its rebuild: {self.register.evidence(brick_id)}")

    async def remove(self, brick_id: BrickId, *, force: bool, dry_run: bool) -> BrickReport:
        """Remove a brick from the volume, leaving its directory untouched.

        Raises:
            UnknownBrick: there is no such brick.
            BrickInUse: the brick holds shards or is in service.
            NotSafe: it is the last brick.
        """
        async with self.register.changing():
            if self._is_half_removed(brick_id):
                await self.register.forget(brick_id)
                return self._report(brick_id, LossCost(ShardUsage(), ImpactSummary((), 0, 0, 0, 0, 0)), dry_run=False)
            record = self.register.record(brick_id)
            if len(self.register.present()) == 1:
                raise NotSafe(f"brick {brick_id} is the volume's last brick: add another first")
            if not force:
                await self._await_writes(brick_id)
                await self.register.others.wait_for_writes()
            await self.register.bricks.inspect(brick_id)
            cost = await self._cost(brick_id)
            serves = record.admin_state is BrickAdminState.ACTIVE and self.register.bricks.find(brick_id) is not None
            bucket = self.register.bricks.in_service.bucket  # if there is one, it takes all writes
            check_removal(brick_id, cost, is_in_service=serves if bucket is None else brick_id == bucket, force=force)
            report = self._report(brick_id, cost, dry_run=dry_run)
            if dry_run:
                return report
            await self.register.put(replace(record, admin_state=BrickAdminState.REMOVED, note="removed by an operator"))
            await self.register.forget(brick_id)
        self.rebalancer.wake()
        return replace(report, standing="removed")

    def _is_half_removed(self, brick_id: BrickId) -> bool:
        """Return whether a removal updated the record but was interrupted before updating the data directory."""
        locations = self.register.places.identity.bricks
        return self.register.admin_state(brick_id) == "removed" and any(
            location.id == brick_id for location in locations
        )

    async def _cost(self, brick_id: BrickId) -> LossCost:
        return await self.register.others.loss_cost(brick_id, lambda: self.loss_cost(brick_id))

    async def loss_cost(self, brick_id: BrickId) -> LossCost:
        """Return the impact of losing a brick on this group's segments."""
        await confirm(self.register.bricks, but={brick_id})
        absent = self.register.absent()
        bad = await self.healer.bad_shards()
        suspects = SuspectShards(bad, {brick_id, *absent})

        async def assess() -> LossCost:
            return await self.snapshots.request(
                lambda state, progress: loss_cost(state, brick_id, absent, bad, suspects.bad, progress)
            )

        cost = await assess()
        return await assess() if await suspects.verify(self.register.metadata.state, self.register.segments) else cost

    def _report(self, brick_id: BrickId, cost: LossCost, *, dry_run: bool) -> BrickReport:
        warning = f"without its shards, {worst(cost.exposed)}" if cost.held.shards else ""
        return BrickReport(
            id=brick_id,
            path=self.register.shown_path(brick_id),
            standing=self.register.admin_state(brick_id),
            weight=self.register.weight(brick_id),
            dry_run=dry_run,
            shards=cost.held.shards,
            bytes_to_move=cost.held.bytes,
            seconds=self.rate().seconds(cost.exposed.touched_bytes),
            warning=with_awaited(warning, cost.awaited),
            exposed=cost.exposed.rows,
        )
