"""Volume-wide cost estimates and safety checks for brick operations.

The functions are pure. Each refusal states the obstacle and what to do instead.
"""

from collections.abc import Collection, Iterable, Mapping

import attrs

from dwd.model.display import shown_bytes
from dwd.model.errors import BrickInUse, NotSafe, TooSmall
from dwd.model.ids import BrickId
from dwd.placement.balance import Shortfall
from dwd.placement.capacity import reserve_bytes
from dwd.placement.loss_analysis import SegmentCondition
from dwd.placement.rendezvous import Candidate
from dwd.placement.target_selection import FreeSpacePolicy, TargetSelector
from dwd.ports import BrickSpace
from dwd.statemachine.geo.pinned_segments import awaited_on
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.loss_impact import (
    EXAMPLES,
    BadShards,
    ImpactSummary,
    ShardLookup,
    ShardUsage,
    drain_classifier,
    expose,
    held_on,
    segments_on,
    shortfall_of,
    summarize_loss,
    unplaceable_bytes,
)
from dwd.storage.metadata.read_views import QueryProgressCallback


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
            f"there is no free space for {shown_bytes(self.without_room)} of its {shown_bytes(self.held.bytes)}; "
            "delete files or add a "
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
    spaces: Mapping[BrickId, BrickSpace],
    progress: QueryProgressCallback,
) -> DrainCost:
    """Compute what draining a brick would move, and whether the other bricks can take it."""
    known = list(candidates)
    is_last = not any(candidate.weight > 0 and candidate.brick != brick for candidate in known)
    shortfall = shortfall_of(state, {brick}, known)
    exposed = (
        None
        if shortfall is None
        else expose(state, drain_classifier(brick, known), EXAMPLES, progress, among=segments_on(state, {brick}))
    )
    held = held_on(state, progress).get(brick, ShardUsage())
    reweighted = [attrs.evolve(candidate, weight=0.0) if candidate.brick == brick else candidate for candidate in known]
    usable = _space_for_drain(spaces, brick, held)
    unplaced_bytes = unplaceable_bytes(
        state, brick, TargetSelector(reweighted, FreeSpacePolicy(reweighted, usable)), progress
    )
    targets = [
        usable[candidate.brick] for candidate in reweighted if candidate.weight > 0 and candidate.brick in usable
    ]
    is_reused = brick in spaces and any(space.device == spaces[brick].device for space in targets)
    free_bytes = None if is_reused else sum({space.device: space.free for space in targets}.values())
    return DrainCost(held, shortfall, exposed, is_last, unplaced_bytes, awaited_on(state, brick, progress), free_bytes)


def _space_for_drain(
    spaces: Mapping[BrickId, BrickSpace], leaving: BrickId, held: ShardUsage
) -> dict[BrickId, BrickSpace]:
    """Return the space a drain may use: no reserves, plus what it frees on the drained brick's device."""

    def free(space: BrickSpace) -> int:
        freed = held.bytes if leaving in spaces and spaces[leaving].device == space.device else 0
        return max(0, space.free - reserve_bytes(space.total)) + freed

    return {brick: attrs.evolve(space, free=free(space)) for brick, space in spaces.items()}


def loss_cost(
    state: State,
    brick: BrickId,
    gone: Collection[BrickId],
    bad: BadShards,
    verified: ShardLookup,
    progress: QueryProgressCallback,
) -> LossCost:
    """Compute the impact of losing a brick on every segment that has a shard on it."""
    held = held_on(state, progress).get(brick, ShardUsage())
    return LossCost(
        held,
        summarize_loss(state, {*gone, brick}, bad, verified, progress, brick),
        awaited_on(state, brick, progress),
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
            f"brick {brick} holds {cost.held.shards} shards ({shown_bytes(cost.held.bytes)}): "
            "drain it first; without it "
            f"{worst(cost.exposed)}"
        )
    if is_in_service:
        raise BrickInUse(f"brick {brick} is in service and may receive writes at any time: drain it first")


def check_capacity(brick: BrickId, held: ShardUsage, free: int) -> None:
    """Raise TooSmall if the brick's shards do not fit in `free` bytes."""
    if free < held.bytes:
        raise TooSmall(
            f"brick {brick} holds {shown_bytes(held.bytes)}, but the directory has only {shown_bytes(free)} free: "
            "use a larger disk"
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
        f"{row.fate}: "
        + (f"{row.files} files" if row.files else f"{row.segments} segments")
        + f", {shown_bytes(row.bytes)}"
        + (f" and data of {len(row.snapshots)} snapshots" if row.snapshots else "")
        for row in exposed.rows
    )
    return ", ".join(texts) or "no file is affected"
