"""Give up what a brick holds: another folder takes its place, or it is removed.

Rules: a brick that works gives nothing up that no other bricks could give: it is drained first. Its old folder stays
as it is. What a crash leaves is finished by asking again.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Final

import attrs
import trio
from msgspec.structs import replace

from dwd.model.errors import BrickFault, BrickInUse, NotSafe, Overloaded, Stalled
from dwd.model.ids import BrickId
from dwd.model.topology import Standing
from dwd.ports import BrickSpace
from dwd.services.bricks.census import shards_on
from dwd.services.bricks.seeking import confirm
from dwd.services.metadata.snapshots import ShowProgress, Snapshots
from dwd.services.upkeep.brick_checks import (
    LossCost,
    check_removal,
    check_replacement,
    check_room,
    loss_cost,
    with_awaited,
    worst,
)
from dwd.services.upkeep.brick_operations import check_folder
from dwd.services.upkeep.brick_register import BrickRegister, working
from dwd.services.upkeep.doubts import Doubts
from dwd.services.upkeep.exposure import Exposed, Held
from dwd.services.upkeep.healing import Healer
from dwd.services.upkeep.moving import Mover
from dwd.services.upkeep.pace import Rate
from dwd.wire.admin import Progress
from dwd.wire.reports_bricks import BrickReport

_WRITES_S_MAX: Final = 30.0  # refuse: writes that had begun do not end
_POLL_S: Final = 0.5
_IDLE_S_MAX: Final = 30.0  # that healing may rest before it counts as done with what it can do


@attrs.define(eq=False)
class BrickReplacing:
    """The two operations."""

    register: BrickRegister
    mover: Mover
    healer: Healer
    snapshots: Snapshots
    room_of: Callable[[Path], BrickSpace]  # of a folder that may be absent; blocks
    rate: Callable[[], Rate]

    async def replace(self, number: BrickId, folder: Path, *, force: bool, dry_run: bool) -> BrickReport:
        """Let an empty folder take the place of a brick; its shards are then computed from the others.

        Raises:
            UnknownBrick: there is none.
            BrickInUse, NotSafe: it works, or has bytes that no other brick has.
            TooSmall: the folder has less room than what the brick holds.
            BadConfig, VolumeMismatch, BrickFault, NoSpace: the folder cannot become a brick.
        """
        await check_folder(folder)
        self.register.record(number)
        async with self.register.changing():
            begun = await self._has_begun(number, folder)
            await self.register.bricks.inspect(number)  # the last look may be of before its disk was pulled
            cost = await self._cost(number)
            if not begun:
                check_replacement(number, cost, works=working(self.register.bricks, number), force=force)
                await trio.to_thread.run_sync(self.register.places.check_replacement, number, folder)
                check_room(number, cost.held, (await trio.to_thread.run_sync(self.room_of, folder)).free)
            if not dry_run:
                if not begun:
                    await self._exchange(number, folder)
                record = self.register.record(number)
                await self.register.take_in(replace(record, standing=Standing.ACTIVE, note="replaced"))
                self.mover.balance()
        return self._report(number, cost, dry_run=dry_run)

    async def _has_begun(self, number: BrickId, folder: Path) -> bool:
        """Whether this was interrupted before the record knew. Raises BrickInUse: the folder is the brick itself."""
        register = self.register
        if not await register.is_at(number, folder):
            return False
        try:
            brick = await trio.to_thread.run_sync(register.open_brick, number)
        except BrickFault:
            return False  # its disk is gone or another, empty one is mounted there: the place is the same
        uuid = brick.uuid
        brick.close()
        if register.record(number).uuid in {uuid, b""}:  # nothing: it is not registered yet, and this is it
            raise BrickInUse(f"{folder} is brick {number} itself: name another folder")
        return True

    async def _exchange(self, number: BrickId, folder: Path) -> None:
        """Raises Overloaded, and what replace_place() raises; the brick is then written as before."""
        bricks = self.register.bricks
        record = bricks.records()[number]
        bricks.update(replace(record, weight=0.0))  # nothing new goes there, and what goes there now is named
        try:
            await self._await_writes(number)
            await trio.to_thread.run_sync(self.register.places.replace_place, number, folder)
        finally:
            bricks.update(record)

    async def _await_writes(self, number: BrickId) -> None:
        if not await self.register.writes_ended(_WRITES_S_MAX):
            raise Overloaded(f"writes that may be for brick {number} have not ended for {_WRITES_S_MAX:.0f} s")

    async def wait_rebuilt(self, number: BrickId, show: ShowProgress) -> None:
        """Until a brick has what the records name there. Raises Stalled: it went, or healing can do no more."""
        idle_since, most = trio.current_time(), 0
        while (brick := self.register.bricks.find(number)) is not None:
            there, held = 0, await self.register.held(number)
            async for piece in shards_on(brick):
                there += len(piece)
            show(Progress(min(there, held.shards), held.shards, "shards", f"on brick {number}"))
            healing = self.healer.status()
            if there >= held.shards:
                return
            if there > most or healing.state == "healing":
                idle_since, most = trio.current_time(), there
            elif trio.current_time() - idle_since > _IDLE_S_MAX:
                why = healing.problem or "too few of their other shards can be read"
                raise Stalled(f"brick {number} is replaced, and lacks {held.shards - there} shards: {why}")
            await trio.sleep(_POLL_S)
        raise Stalled(f"brick {number} went while it was rebuilt: {self.register.evidence(number)}")

    async def remove(self, number: BrickId, *, force: bool, dry_run: bool) -> BrickReport:
        """Forget a brick; its folder stays as it is.

        Raises:
            UnknownBrick: there is none.
            BrickInUse: it holds something, or is in service.
            NotSafe: it is the last.
        """
        async with self.register.changing():
            if self._is_half_removed(number):
                await self.register.forget(number)
                return self._report(number, LossCost(Held(), Exposed((), 0, 0, 0, 0, 0)), dry_run=False)
            record = self.register.record(number)
            if len(self.register.present()) == 1:
                raise NotSafe(f"brick {number} is the last of the volume: add another first")
            if not force:
                await self._await_writes(number)
            await self.register.bricks.inspect(number)
            cost = await self._cost(number)
            serves = record.standing is Standing.ACTIVE and self.register.bricks.find(number) is not None
            check_removal(number, cost, is_in_service=serves, force=force)
            report = self._report(number, cost, dry_run=dry_run)
            if dry_run:
                return report
            await self.register.put(replace(record, standing=Standing.REMOVED, note="removed by an operator"))
            await self.register.forget(number)
        self.mover.wake()
        return replace(report, standing="removed")

    def _is_half_removed(self, number: BrickId) -> bool:
        """Whether a removal was interrupted when the record knew, and the data folder did not."""
        places = self.register.places.identity.bricks
        return self.register.standing(number) == "removed" and any(place.id == number for place in places)

    async def _cost(self, number: BrickId) -> LossCost:
        await confirm(self.register.bricks, but={number})
        absent = self.register.absent()
        doubts = Doubts(self.healer.bad_shards(), {number, *absent})

        async def judge() -> LossCost:
            return await self.snapshots.ask(lambda state, beat: loss_cost(state, number, absent, doubts.bad, beat))

        cost = await judge()
        return await judge() if await doubts.look(self.register.metadata.state, self.register.segments) else cost

    def _report(self, number: BrickId, cost: LossCost, *, dry_run: bool) -> BrickReport:
        warning = f"without what it holds, {worst(cost.exposed)}" if cost.held.shards else ""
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
