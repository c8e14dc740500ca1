"""Volume-wide cost estimates and safety checks for brick operations.

The functions are pure. Each refusal states the obstacle and what to do instead.
"""

from collections.abc import Collection, Iterable, Mapping

import attrs

from dwd.maintenance.loss_impact import (
    EXAMPLES,
    BadShards,
    ImpactSummary,
    ShardUsage,
    bytes_without_room,
    expose,
    held_on,
    judge_drain,
    judge_loss_of,
)
from dwd.metadata.read_views import QueryProgressCallback
from dwd.model.errors import BrickInUse, NotSafe, TooSmall
from dwd.model.ids import BrickId
from dwd.placement.balance import Shortfall, drain_shortfall
from dwd.placement.capacity import reserve_bytes
from dwd.placement.loss_analysis import SegmentCondition
from dwd.placement.rendezvous import Candidate
from dwd.placement.target_selection import FreeSpacePolicy, TargetSelector
from dwd.ports import BrickSpace
from dwd.statemachine.geo.pinned_segments import awaited_on
from dwd.statemachine.schema.state import State


@attrs.frozen
class DrainCost:
    """The data that draining a brick would move, and the data it could not move."""

    held: ShardUsage
    shortfall: Shortfall | None
    exposed: ImpactSummary | None  # with a shortfall: the data that would remain
    is_last: bool  # no other brick is writable
    without_room: int  # shard bytes that fit on no other brick without using its reserve
    awaited: int  # dead segments on the brick that another region has yet to fetch; they are not moved
    room: int | None = None  # free bytes on the other bricks; None if the drain frees space on one of their devices

    @property
    def obstacle(self) -> str:
        """The reason why the brick cannot be drained, or an empty string."""
        if self.shortfall is not None:
            return self.shortfall.reason
        lacking = (
            f"there is no free space for {self.without_room} of its {self.held.bytes} bytes; delete files or add a "
            "brick"
        )
        return lacking if self.without_room else ""


@attrs.frozen
class LossCost:
    """The impact of losing a brick's shards on top of the current failures."""

    held: ShardUsage
    exposed: ImpactSummary
    awaited: int = 0  # as in DrainCost

    @property
    def unreadable(self) -> int:
        """The number of segments that would be unreadable."""
        return self.exposed.segments(SegmentCondition.UNREADABLE)


def drain_cost(
    state: State,
    brick: BrickId,
    candidates: Iterable[Candidate],
    rooms: Mapping[BrickId, BrickSpace],
    beat: QueryProgressCallback,
) -> DrainCost:
    """Compute what draining a brick would move, and whether the other bricks can take it."""
    known = list(candidates)
    is_last = not any(one.weight > 0 and one.brick != brick for one in known)
    shortfall = drain_shortfall(state.segments(b"S"), {brick}, known)
    exposed = None if shortfall is None else expose(state, judge_drain(brick, known), EXAMPLES, beat)
    held = held_on(state, beat).get(brick, ShardUsage())
    others = [attrs.evolve(one, weight=0.0) if one.brick == brick else one for one in known]
    usable = _rooms_for_drain(rooms, brick, held)
    without_room = bytes_without_room(state, brick, TargetSelector(others, FreeSpacePolicy(others, usable)), beat)
    targets = [usable[one.brick] for one in others if one.weight > 0 and one.brick in usable]
    is_reused = brick in rooms and any(one.device == rooms[brick].device for one in targets)
    room = None if is_reused else sum({one.device: one.free for one in targets}.values())
    return DrainCost(held, shortfall, exposed, is_last, without_room, awaited_on(state, brick, beat), room)


def _rooms_for_drain(
    rooms: Mapping[BrickId, BrickSpace], leaving: BrickId, held: ShardUsage
) -> dict[BrickId, BrickSpace]:
    """Return the space a drain may use: no reserves, plus what it frees on the drained brick's device."""

    def free(room: BrickSpace) -> int:
        freed = held.bytes if leaving in rooms and rooms[leaving].device == room.device else 0
        return max(0, room.free - reserve_bytes(room.total)) + freed

    return {brick: attrs.evolve(room, free=free(room)) for brick, room in rooms.items()}


def loss_cost(
    state: State, brick: BrickId, gone: Collection[BrickId], bad: BadShards, beat: QueryProgressCallback
) -> LossCost:
    """Compute the impact of losing a brick on every segment that has a shard on it."""
    held = held_on(state, beat).get(brick, ShardUsage())
    return LossCost(
        held, expose(state, judge_loss_of(brick, gone, bad), EXAMPLES, beat), awaited_on(state, brick, beat)
    )


def check_drain(brick: BrickId, cost: DrainCost) -> None:
    """Raise NotSafe if the brick cannot be drained completely."""
    if cost.is_last:
        raise NotSafe(
            f"brick {brick} is the last writable brick: nothing could be written any more, and its "
            f"{cost.held.shards} shards could not be moved; add a brick first"
        )
    if cost.obstacle:
        raise NotSafe(f"brick {brick} cannot be drained: {cost.obstacle}")


def check_replacement(brick: BrickId, cost: LossCost, *, works: bool, force: bool) -> None:
    """Raise NotSafe if replacing the brick would lose data, or BrickInUse if it should be drained first."""
    lost = f"{cost.unreadable} segments cannot be read without brick {brick} ({worst(cost.exposed)})"
    if works and cost.unreadable:
        raise NotSafe(f"{lost}, and it is healthy: drain it, then replace or remove it, so that no data is lost")
    if works and cost.held.shards and not force:
        raise BrickInUse(
            f"brick {brick} is healthy and holds {cost.held.shards} shards: drain it first; --force rebuilds them "
            "from other bricks instead"
        )
    if cost.unreadable and not force:
        raise NotSafe(f"{lost}: bring it back, or use --force to accept their loss")


def check_removal(brick: BrickId, cost: LossCost, *, is_in_service: bool, force: bool) -> None:
    """Raise BrickInUse if the brick holds shards or is in service, unless `force` is set."""
    if force:
        return
    if cost.held.shards:
        raise BrickInUse(
            f"brick {brick} holds {cost.held.shards} shards ({cost.held.bytes} bytes): drain it first; without it "
            f"{worst(cost.exposed)}"
        )
    if is_in_service:
        raise BrickInUse(f"brick {brick} is in service and may receive writes at any time: drain it first")


def check_room(brick: BrickId, held: ShardUsage, free: int) -> None:
    """Raise TooSmall if the brick's shards do not fit in `free` bytes."""
    if free < held.bytes:
        raise TooSmall(
            f"brick {brick} holds {held.bytes} bytes, but the directory has only {free} free: use a larger disk"
        )


def with_awaited(warning: str, awaited: int) -> str:
    """Extend a warning with a note about segments retained for other regions, if there are any."""
    kept = (
        f"it has shards of {awaited} segments that are retained for another region and are neither moved nor "
        "healed: let all regions catch up (`dwd region ls`) before removing more bricks"
    )
    return "; ".join(filter(None, (warning, kept if awaited else "")))


def worst(exposed: ImpactSummary) -> str:
    """Summarize the impact on files, worst outcome first."""
    texts = (
        f"{row.fate}: {row.files} files, {row.bytes} bytes"
        + (f" and data of {len(row.snapshots)} snapshots" if row.snapshots else "")
        for row in exposed.rows
    )
    return ", ".join(texts) or "no file is affected"
