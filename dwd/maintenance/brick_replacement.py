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

from dwd.bricks.inventory import shards_on
from dwd.bricks.reprobe import confirm
from dwd.maintenance.brick_checks import (
    LossCost,
    check_removal,
    check_replacement,
    check_room,
    loss_cost,
    with_awaited,
    worst,
)
from dwd.maintenance.brick_operations import check_folder
from dwd.maintenance.brick_registry import BrickRegistry, working
from dwd.maintenance.eta import Rate
from dwd.maintenance.healing import Healer
from dwd.maintenance.loss_impact import ImpactSummary, ShardUsage
from dwd.maintenance.rebalance import Rebalancer
from dwd.maintenance.suspect_shards import SuspectShards
from dwd.metadata.read_views import ReadViews, ShowProgress
from dwd.model.buckets import is_bucket
from dwd.model.errors import BadConfig, BrickFault, BrickInUse, DwError, NotSafe, Overloaded, Stalled
from dwd.model.ids import BrickId
from dwd.model.topology import BrickAdminState
from dwd.ports import BrickSpace
from dwd.wire.admin.bricks import BrickReport
from dwd.wire.admin.protocol import Progress

_WRITES_S_MAX: Final = 30.0  # the operation is refused if in-flight writes take longer
_POLL_S: Final = 0.5
_IDLE_S_MAX: Final = 30.0  # healing counts as stalled after being idle for this long


@attrs.define(eq=False)
class BrickReplacer:
    """The replace and remove operations."""

    register: BrickRegistry
    mover: Rebalancer
    healer: Healer
    snapshots: ReadViews
    room_of: Callable[[Path], BrickSpace]  # the directory need not exist; blocks
    rate: Callable[[], Rate]

    async def replace(self, number: BrickId, folder: Path, *, force: bool, dry_run: bool) -> BrickReport:
        """Replace a brick with an empty directory. Its shards are then rebuilt from the other bricks.

        Raises:
            UnknownBrick: there is no such brick.
            BrickInUse, NotSafe: the brick is healthy, or holds data that no other brick has.
            TooSmall: the directory has less free space than the brick holds.
            BadConfig, VolumeMismatch, BrickFault, NoSpace: the directory cannot become a brick.
        """
        await check_folder(folder)
        self.register.record(number)
        if is_bucket(number):
            raise BadConfig(f"brick {number} is a bucket and cannot be replaced; add disks, then drain and remove it")
        async with self.register.changing():
            begun = await self._has_begun(number, folder)
            await self.register.bricks.inspect(number)  # the last probe may predate the disk's removal
            cost = await self._cost(number)
            if not begun:
                check_replacement(number, cost, works=working(self.register.bricks, number), force=force)
                await trio.to_thread.run_sync(self.register.places.check_replacement, number, folder)
                check_room(number, cost.held, (await trio.to_thread.run_sync(self.room_of, folder)).free)
            if not dry_run:
                if not begun:
                    await self._stop_other_groups(number, force=force)
                    await self._exchange(number, folder)
                record = self.register.record(number)
                await self.register.take_in(replace(record, standing=BrickAdminState.ACTIVE, note="replaced"))
                self.mover.balance()
        return self._report(number, cost, dry_run=dry_run)

    async def _has_begun(self, number: BrickId, folder: Path) -> bool:
        """Return whether this replacement was interrupted before the record was updated.

        Raises BrickInUse if the directory is the brick itself.
        """
        register = self.register
        if not await register.is_at(number, folder):
            return False
        try:
            brick = await trio.to_thread.run_sync(register.open_brick, number)
        except BrickFault:
            return False  # same path, but the disk is gone or an empty one is mounted there
        uuid = brick.uuid
        brick.close()
        if register.record(number).uuid in {uuid, b""}:  # empty: this is the brick, not yet registered
            raise BrickInUse(f"{folder} is brick {number} itself: choose another directory")
        return True

    async def _stop_other_groups(self, number: BrickId, *, force: bool) -> None:
        """Keep other groups from writing to a working brick, and check again what they have on it.

        Their processes keep the old directory open until they learn of the replacement.
        """
        register, record = self.register, self.register.record(number)
        if not register.others.exist or register.bricks.find(number) is None:
            return
        works = working(register.bricks, number)
        if record.standing is BrickAdminState.ACTIVE:
            await register.put(replace(record, standing=BrickAdminState.DRAINING, note="being replaced"))
        try:
            await register.others.settle()
            check_replacement(number, await self._cost(number), works=works, force=force)
        except DwError:
            await register.put(replace(register.record(number), standing=record.standing, note=record.note))
            raise

    async def _exchange(self, number: BrickId, folder: Path) -> None:
        """Switch the brick to the new directory. On failure, the old one stays in use.

        Raises Overloaded, and the errors of `replace_place`.
        """
        bricks = self.register.bricks
        record = bricks.records()[number]
        bricks.update(replace(record, weight=0.0))  # stop new writes while those in flight commit
        try:
            await self._await_writes(number)
            await trio.to_thread.run_sync(self.register.places.replace_place, number, folder)
        finally:
            bricks.update(record)

    async def _await_writes(self, number: BrickId) -> None:
        if not await self.register.writes_ended(_WRITES_S_MAX):
            raise Overloaded(f"writes that may involve brick {number} did not finish within {_WRITES_S_MAX:.0f} s")

    async def wait_rebuilt(self, number: BrickId, show: ShowProgress) -> None:
        """Wait until a brick has all its recorded shards. Raises Stalled if it goes offline or healing stalls."""
        idle_since, most = trio.current_time(), 0
        while (brick := self.register.bricks.find(number)) is not None:
            there, (held, gap) = 0, await self.register.held_in_volume(number)
            async for piece in shards_on(brick):
                there += len(piece)
            show(Progress(min(there, held.shards), held.shards, "shards", f"on brick {number}"))
            healing = self.healer.status()
            if there >= held.shards and not gap:
                return
            if there > most or healing.state == "healing":
                idle_since, most = trio.current_time(), there
            elif trio.current_time() - idle_since > _IDLE_S_MAX:
                why = gap or healing.problem or "too few of their other shards can be read"
                lacking = "some" if gap else held.shards - there
                raise Stalled(f"brick {number} was replaced but still lacks {lacking} shards: {why}")
            await trio.sleep(_POLL_S)
        raise Stalled(f"brick {number} went offline during its rebuild: {self.register.evidence(number)}")

    async def remove(self, number: BrickId, *, force: bool, dry_run: bool) -> BrickReport:
        """Remove a brick from the volume, leaving its directory untouched.

        Raises:
            UnknownBrick: there is no such brick.
            BrickInUse: the brick holds shards or is in service.
            NotSafe: it is the last brick.
        """
        async with self.register.changing():
            if self._is_half_removed(number):
                await self.register.forget(number)
                return self._report(number, LossCost(ShardUsage(), ImpactSummary((), 0, 0, 0, 0, 0)), dry_run=False)
            record = self.register.record(number)
            if len(self.register.present()) == 1:
                raise NotSafe(f"brick {number} is the volume's last brick: add another first")
            if not force:
                await self._await_writes(number)
                await self.register.others.settle()
            await self.register.bricks.inspect(number)
            cost = await self._cost(number)
            serves = record.standing is BrickAdminState.ACTIVE and self.register.bricks.find(number) is not None
            bucket = self.register.bricks.in_service.bucket  # if there is one, it takes all writes
            check_removal(number, cost, is_in_service=serves if bucket is None else number == bucket, force=force)
            report = self._report(number, cost, dry_run=dry_run)
            if dry_run:
                return report
            await self.register.put(replace(record, standing=BrickAdminState.REMOVED, note="removed by an operator"))
            await self.register.forget(number)
        self.mover.wake()
        return replace(report, standing="removed")

    def _is_half_removed(self, number: BrickId) -> bool:
        """Return whether a removal updated the record but was interrupted before updating the data directory."""
        places = self.register.places.identity.bricks
        return self.register.standing(number) == "removed" and any(place.id == number for place in places)

    async def _cost(self, number: BrickId) -> LossCost:
        return await self.register.others.loss_cost(number, lambda: self.loss_cost(number))

    async def loss_cost(self, number: BrickId) -> LossCost:
        """Return the impact of losing a brick on this group's segments."""
        await confirm(self.register.bricks, but={number})
        absent = self.register.absent()
        doubts = SuspectShards(self.healer.bad_shards(), {number, *absent})

        async def judge() -> LossCost:
            return await self.snapshots.ask(lambda state, beat: loss_cost(state, number, absent, doubts.bad, beat))

        cost = await judge()
        return await judge() if await doubts.look(self.register.metadata.state, self.register.segments) else cost

    def _report(self, number: BrickId, cost: LossCost, *, dry_run: bool) -> BrickReport:
        warning = f"without its shards, {worst(cost.exposed)}" if cost.held.shards else ""
        return BrickReport(
            id=number,
            path=self.register.shown_path(number),
            standing=self.register.standing(number),
            weight=self.register.weight(number),
            dry_run=dry_run,
            shards=cost.held.shards,
            bytes_to_move=cost.held.bytes,
            seconds=self.rate().seconds(cost.exposed.touched_bytes),
            warning=with_awaited(warning, cost.awaited),
            exposed=cost.exposed.rows,
        )
