"""The load that has lasted for several observations, so that a short spike causes no action."""

from collections import deque

from msgspec.structs import replace

from dwd.partitions.core.costs import READ_COST
from dwd.partitions.core.load import ClusterLoad, GroupLoad, PartitionLoad


class RecentLoad:
    """The latest observations. Rates are kept by partition, so they stay valid when a partition moves."""

    def __init__(self) -> None:
        self._samples: deque[dict[int, PartitionLoad]] = deque()

    @property
    def count(self) -> int:
        """The number of observations kept."""
        return len(self._samples)

    def add(self, load: ClusterLoad, keep: int) -> None:
        """Add an observation, and forget all but the last `keep`."""
        self._samples.append({one.bucket: one for group in load.groups for one in group.partitions})
        while len(self._samples) > keep:
            self._samples.popleft()

    def sustained(self, load: ClusterLoad) -> ClusterLoad:
        """Return the placement in `load`, each group with the rates of the observation in which it was least busy."""
        return replace(load, groups=tuple(map(self._quietest, load.groups)))

    def _quietest(self, group: GroupLoad) -> GroupLoad:
        read_cost = READ_COST / max(len(group.replicas), 1)
        least, quietest = float("inf"), {}
        for sample in self._samples:
            cost = 0.0
            for one in group.partitions:
                if (seen := sample.get(one.bucket)) is not None:
                    cost += seen.writes + read_cost * seen.reads
            if cost < least:
                least, quietest = cost, sample
        partitions = []
        for one in group.partitions:
            seen = quietest.get(one.bucket)
            partitions.append(replace(one, reads=seen.reads if seen else 0.0, writes=seen.writes if seen else 0.0))
        return replace(group, partitions=tuple(partitions))
