"""Impact on files of losing or draining bricks, with exact totals and example paths.

The analysis runs on a state that does not change meanwhile. Memory use is bounded by the number of example paths
requested.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Final, TypeAlias, TypeVar

import attrs

from dwd.model.escaping import shown_name
from dwd.model.ids import NO_BRICK, BrickId, InodeNumber, LogIndex, ShardIndex
from dwd.model.segment import Segment
from dwd.placement.loss_analysis import SegmentCondition, fate_at, margin, missing_shards
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.placement.target_selection import TargetSelector
from dwd.placement.usage import shard_bytes
from dwd.statemachine.namespace.locate import exposures, paths, snapshot_exposures
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.read_views import PROGRESS_INTERVAL_ROWS, QueryProgressCallback
from dwd.wire.admin.bricks import ExposureRow

T = TypeVar("T")
EXAMPLES: Final = 10  # default number of example paths per outcome
_FATES: Final = tuple(SegmentCondition)  # the worst first
_INTACT: Final = len(_FATES)


BadShards: TypeAlias = Callable[[Segment], Collection[ShardIndex]]  # damaged or missing, on online bricks


@attrs.frozen
class SegmentImpact:
    """The outcome for one segment."""

    fate: SegmentCondition
    missing: Collection[ShardIndex]


ImpactClassifier: TypeAlias = Callable[[Segment], SegmentImpact | None]  # None: unaffected


@attrs.frozen
class ShardUsage:
    """The shards and bytes that the segment records place on a brick."""

    shards: int = 0
    bytes: int = 0


@attrs.frozen
class ImpactSummary:
    """The result of an impact analysis."""

    rows: tuple[ExposureRow, ...]  # one per outcome that occurs
    files: int  # files with data in the whole volume
    bytes: int
    rebuild_bytes: int  # shard bytes to rebuild to restore all readable segments to full width
    touched_bytes: int  # bytes read and written by that rebuild
    homeless: int  # shards to rebuild that have no target brick

    def segments(self, fate: SegmentCondition) -> int:
        """Return the number of segments with this outcome."""
        return next((row.segments for row in self.rows if row.fate == fate.value), 0)


def loss_classifier(gone: Collection[BrickId], bad: BadShards) -> ImpactClassifier:
    """Return a classifier of segments for the loss of these bricks and bad shards."""

    def judge(segment: Segment) -> SegmentImpact | None:
        missing = missing_shards(segment, gone, bad(segment))
        return SegmentImpact(fate_at(margin(segment, missing)), missing) if missing else None

    return judge


def brick_loss_classifier(brick: BrickId, gone: Collection[BrickId], bad: BadShards) -> ImpactClassifier:
    """Return a classifier like `loss_classifier`, limited to the segments with a shard on one brick."""
    judge = loss_classifier({*gone, brick}, bad)
    return lambda segment: judge(segment) if brick in segment.bricks else None


def classify_as_unreadable(_: Segment) -> SegmentImpact:
    """Classify every segment as unreadable, as it is when the metadata is unavailable."""
    return SegmentImpact(SegmentCondition.UNREADABLE, ())


def drain_classifier(leaving: BrickId, candidates: Iterable[Candidate]) -> ImpactClassifier:
    """Return a classifier that marks as degraded the segments that the remaining bricks cannot hold."""
    placer = ShardPlacer(
        attrs.evolve(candidate, weight=0.0) if candidate.brick == leaving else candidate for candidate in candidates
    )

    def judge(segment: Segment) -> SegmentImpact | None:
        if leaving not in segment.bricks or placer.holds(segment.protection):
            return None
        return SegmentImpact(SegmentCondition.DEGRADED, (ShardIndex(segment.bricks.index(leaving)),))

    return judge


def expose(
    state: State,
    judge: ImpactClassifier,
    limit: int,
    progress: QueryProgressCallback,
    targets: TargetSelector | None = None,
    inline: SegmentCondition | None = None,
) -> ImpactSummary:
    """Compute the impact on the whole volume.

    A file counts once, under its worst outcome; each of its bytes counts under its own outcome. `targets` gives the
    bricks that could receive rebuilt shards. `inline` is the outcome for data stored inline in the metadata.
    """
    files, sizes, segments = Counter[int](), Counter[int](), Counter[int]()
    first: dict[int, list[InodeNumber]] = {code: [] for code in range(_INTACT)}
    of_inline = _INTACT if inline is None else _FATES.index(inline)
    for exposure in _with_progress(exposures(state, lambda segment: _code(judge(segment)), of_inline), progress):
        worst = min(exposure.bytes)
        files[worst] += 1
        sizes.update(exposure.bytes)
        if worst < _INTACT and len(first[worst]) < limit:
            first[worst].append(exposure.number)
    rebuild = touched = unplaced = 0
    targets = targets or TargetSelector(())
    for segment in _with_progress(state.segments(b"S"), progress):
        segment_impact = judge(segment)
        segments[_code(segment_impact)] += 1
        if segment_impact is not None and segment_impact.fate is not SegmentCondition.UNREADABLE:
            rebuild += len(segment_impact.missing) * shard_bytes(segment)
            touched += (len(segment_impact.missing) + segment.protection.k) * shard_bytes(segment)
            unplaced += _count_unplaced(segment, segment_impact.missing, targets)
    names = paths(state, [number for numbers in first.values() for number in numbers])
    snapshots: dict[int, set[LogIndex]] = {code: set() for code in range(_INTACT)}
    for outcome_code, inode, since, until in _with_progress(
        snapshot_exposures(state, lambda segment: _code(judge(segment)), of_inline), progress
    ):
        if outcome_code is not None and outcome_code < _INTACT:
            snapshots[outcome_code].update(state.snapshots_of(inode).between(since, until))
    rows = tuple(
        ExposureRow(
            fate=fate.value,
            files=files[code],
            bytes=sizes[code],
            segments=segments[code],
            some=tuple(_shown(names.get(number), number) for number in first[code]),
            snapshots=tuple(dict.fromkeys(state.snapshots.by_id[index].name for index in sorted(snapshots[code]))),
        )
        for code, fate in enumerate(_FATES)
        if segments[code] or sizes[code] or snapshots[code]
    )
    return ImpactSummary(rows, files.total(), sizes.total(), rebuild, touched, unplaced)


def _count_unplaced(segment: Segment, missing: Collection[ShardIndex], targets: TargetSelector) -> int:
    """Count a segment's missing shards that have no target brick. A damaged shard is rebuilt in place."""
    occupied = {brick for i, brick in enumerate(segment.bricks) if i not in missing or targets.takes(brick)}
    lost = [i for i in missing if not targets.takes(segment.bricks[i])]
    for placed in range(len(lost)):
        target = targets.take(segment, occupied)
        if target is None:
            return len(lost) - placed
        occupied.add(target)
    return 0


def unplaceable_bytes(state: State, leaving: BrickId, targets: TargetSelector, progress: QueryProgressCallback) -> int:
    """Return the size of the shards on a brick that no other brick could take."""
    held = (segment for segment in _with_progress(state.segments(b"S"), progress) if leaving in segment.bricks)
    return sum(
        shard_bytes(segment) for segment in held if targets.take(segment, set(segment.bricks) - {leaving}) is None
    )


def held_on(state: State, progress: QueryProgressCallback) -> dict[BrickId, ShardUsage]:
    """Return the shards and bytes that the segment records place on each brick."""
    shards, sizes = Counter[BrickId](), Counter[BrickId]()
    for segment in _with_progress(state.segments(b"S"), progress):
        size = shard_bytes(segment)
        for brick in segment.bricks:
            shards[brick] += 1
            sizes[brick] += size
    return {brick: ShardUsage(shards[brick], sizes[brick]) for brick in shards if brick != NO_BRICK}


def _with_progress(items: Iterable[T], progress: QueryProgressCallback) -> Iterator[T]:
    for done, item in enumerate(items):
        if done % PROGRESS_INTERVAL_ROWS == 0:
            progress(done)
        yield item


def _code(segment_impact: SegmentImpact | None) -> int:
    return _INTACT if segment_impact is None else _FATES.index(segment_impact.fate)


def _shown(path: bytes | None, number: InodeNumber) -> str:
    return f"(deleted but still open: inode {number})" if path is None else shown_name(path)
