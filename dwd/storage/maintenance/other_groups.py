"""What brick and node operations need to know about the data of other groups, which share the bricks."""

from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping
from typing import TypeAlias, TypeVar

from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection
from dwd.placement.balance import Shortfall
from dwd.placement.rendezvous import Candidate
from dwd.storage.maintenance.brick_checks import DrainCost, LossCost
from dwd.storage.maintenance.loss_impact import ShardUsage

_T = TypeVar("_T")
Own: TypeAlias = Callable[[], Awaitable[_T]]  # computes this group's part of a result
Holdings: TypeAlias = Mapping[BrickId, ShardUsage]


class OtherGroups:
    """No other groups. `dwd.partitions.assessment` has the implementation that the root group uses.

    There, all methods but `held` raise NotSafe if a group is unavailable or a partition is changing groups.
    """

    @property
    def exist(self) -> bool:
        """Whether the volume has other groups."""
        return False

    async def wait_for_writes(self) -> None:
        """Wait until they have the current brick records, and the writes that began before that have ended."""

    async def held(self, own: Own[Holdings]) -> tuple[Holdings, str]:
        """Return what each brick holds, and why that is incomplete, if it is."""
        return await own(), ""

    async def drain_cost(self, _: BrickId, own: Own[DrainCost], /) -> DrainCost:
        """Return the cost of draining a brick."""
        return await own()

    async def loss_cost(self, _: BrickId, own: Own[LossCost], /) -> LossCost:
        """Return the impact of losing a brick."""
        return await own()

    async def node_loss(self, _: Collection[BrickId], own: Own[LossCost], /) -> LossCost:
        """Return the impact of losing the bricks of some nodes."""
        return await own()

    async def shortfall(self, _: Collection[BrickId], own: Own[Shortfall | None], /) -> Shortfall | None:
        """Return why a node's bricks cannot be drained, or None if they can."""
        return await own()

    async def to_rebalance(self, _: Collection[Candidate], own: Own[int], /) -> int:
        """Return the bytes that must move to match these weights."""
        return await own()

    async def bytes_by_mode(self, *, in_bucket: bool) -> Counter[Protection]:  # noqa: ARG002 - see the subclass
        """Return the size of their data in the bucket or on the disks, by its intended protection."""
        return Counter()

    async def quorum_problems(self, _: Collection[NodeId], /) -> list[str]:
        """Return a reason for each other group that would have no quorum without these nodes."""
        return []
