"""The shards without a record that sweeps leave in place, because they suggest that the metadata is old (ADR 74)."""

from collections.abc import Collection
from typing import Final

import attrs
import msgspec

from dwd.model.ids import SegmentId
from dwd.model.partition_ids import epoch_of, segment_generation, segment_partition
from dwd.statemachine.cluster.epochs import epoch_opener, is_over
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata

SWEPT_MAX: Final = 256  # per brick; far more than the unfinished writes of a crash
_EPOCHS_SKIPPED_MAX: Final = 4096
_NAME: Final = "newer"


class _Epochs(msgspec.Struct, frozen=True):
    """The epochs of shards that were newer than the metadata. They are stored, because each start opens an epoch."""

    first: int
    last: int

    def joined(self, other: "_Epochs | None") -> "_Epochs":
        return self if other is None else _Epochs(min(self.first, other.first), max(self.last, other.last))


@attrs.define
class Tally:
    """The suspect shards that one sweep of a brick has found."""

    count: int = 0
    has_newer: bool = False

    @property
    def needs_operator(self) -> bool:
        """Whether they stay in place until the operator purges them."""
        return self.has_newer or self.count > SWEPT_MAX


class UnknownShards:
    """The classifier of segments that have a shard but no record."""

    def __init__(self, metadata: Metadata) -> None:
        self._metadata = metadata
        self._stored = Documents(metadata, "unknown epochs", _Epochs, 1)
        self._found: _Epochs | None = None  # since the start; cluster version 1 cannot store them

    async def suspect(self, segments: Collection[SegmentId], tally: Tally) -> set[SegmentId]:
        """Count and return those that no running daemon has written. Raises Unreachable, Overloaded."""
        metadata, state = self._metadata, self._metadata.state
        # The epochs of a partition's earlier generations are those of other groups.
        own = [s for s in segments if segment_generation(s) >= state.partitions.generation(segment_partition(s))]
        if any(map(metadata.is_unallocated, own)):
            await metadata.refresh()  # another node may have just opened the epoch
            if epochs := [epoch_of(segment) for segment in own if metadata.is_unallocated(segment)]:
                await self._skip(_Epochs(min(epochs), max(epochs)))
        suspect = set(segments)
        for segment in own:
            epoch = epoch_of(segment)
            if self.is_newer(segment):
                tally.has_newer = True
            elif epoch in {metadata.epoch, state.newest_epoch(epoch_opener(state, epoch))} and not is_over(
                state, epoch
            ):
                suspect.discard(segment)
        tally.count += len(suspect)
        return suspect

    def is_newer(self, segment: SegmentId) -> bool:
        """Return whether a segment is from an epoch that `suspect` has found to be newer than the metadata."""
        newer, partitions = self._stored.get(_NAME) or self._found, self._metadata.state.partitions
        is_own = segment_generation(segment) >= partitions.generation(segment_partition(segment))
        return is_own and newer is not None and newer.first <= epoch_of(segment) <= newer.last

    async def _skip(self, epochs: _Epochs) -> None:
        """Record the epochs and leave them behind, so that new segments do not overwrite their shards."""
        self._found = epochs.joined(self._found)
        if self._stored.is_available:
            await self._stored.update(_NAME, epochs.joined)
        while 0 <= epochs.last - self._metadata.epoch < _EPOCHS_SKIPPED_MAX:
            await self._metadata.renew_epoch()
        await self._metadata.barrier()
