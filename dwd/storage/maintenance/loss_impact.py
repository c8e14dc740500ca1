"""Impact on files of losing or draining bricks, with exact totals and example paths.

The analysis runs on a state that does not change meanwhile. It reads only the affected segments, and keeps one bit
for each affected file.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, TypeAlias, TypeVar

import attrs
from msgspec.structs import replace

from dwd.model.bitmaps import ids_in, locate
from dwd.model.buckets import is_bucket
from dwd.model.escaping import shown_name
from dwd.model.ids import NO_BRICK, BrickId, InodeNumber, LogIndex, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.placement.balance import Shortfall, drain_shortfall
from dwd.placement.loss_analysis import SegmentCondition, fate_at, margin, missing_shards
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.placement.target_selection import TargetSelector
from dwd.placement.usage import BrickUsage, shard_bytes
from dwd.statemachine.cluster.holdings import (
    Holdings,
    chunks_of,
    chunks_on,
    file_bytes,
    holdings_of,
    runs_on,
)
from dwd.statemachine.namespace.locate import (
    Reference,
    data_totals,
    inline_references,
    paths,
    references,
)
from dwd.statemachine.schema.state import State
from dwd.storage.maintenance.core.cohorts import Cohort, cohorts_in
from dwd.storage.metadata.read_views import PROGRESS_INTERVAL_ROWS, QueryProgressCallback
from dwd.wire.admin.bricks import ExposureRow

T = TypeVar("T")
EXAMPLES: Final = 10  # default number of example paths per outcome
_FATES: Final = tuple(SegmentCondition)  # the worst first
_COUNTED_MIN: Final = 20_000  # extents read for the totals of the volume
_COUNTED_FACTOR: Final = 16  # and this many more for each affected extent
_DETAILED_MAX: Final = 4096  # on bricks with more shards, only the unreadable segments are traced to files


ShardLookup: TypeAlias = Callable[[Segment], Collection[ShardIndex]]


@attrs.frozen
class BadShards:
    """The damaged or missing shards on online bricks. It is a `ShardLookup`."""

    bitmaps: dict[int, dict[BrickId, int]] = attrs.Factory(dict)  # by run and brick

    def __call__(self, segment: Segment) -> set[ShardIndex]:
        """Return the bad shards of a segment."""
        run, bit = locate(segment.id)
        bitmaps = self.bitmaps.get(run, {})
        return {ShardIndex(index) for index, brick in enumerate(segment.bricks) if bitmaps.get(brick, 0) & bit}

    def with_damaged(self, state: State, damaged: Mapping[SegmentId, Collection[ShardIndex]]) -> "BadShards":
        """Add the shards that have been reported, and return this object."""
        for segment in filter(None, map(state.find_segment, damaged)):
            run, bit = locate(segment.id)
            bitmaps = self.bitmaps.setdefault(run, {})
            for brick in (brick for index, brick in enumerate(segment.bricks) if index in damaged[segment.id]):
                bitmaps[brick] = bitmaps.get(brick, 0) | bit
        return self

    def count_on(self, brick: BrickId) -> int:
        """Return the number of bad shards on a brick."""
        return sum(bitmaps.get(brick, 0).bit_count() for bitmaps in self.bitmaps.values())

    def bricks(self) -> set[BrickId]:
        """Return the bricks that have bad shards."""
        return set(chain.from_iterable(self.bitmaps.values()))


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
    totals_estimated: bool = attrs.field(default=False, kw_only=True)  # `files` and `bytes` are upper bounds

    def segments(self, fate: SegmentCondition) -> int:
        """Return the number of segments with this outcome."""
        return next((row.segments for row in self.rows if row.fate == fate.value), 0)


def loss_classifier(gone: Collection[BrickId], bad: ShardLookup) -> ImpactClassifier:
    """Return a classifier of segments for the loss of these bricks and bad shards."""

    def judge(segment: Segment) -> SegmentImpact | None:
        missing = missing_shards(segment, gone, bad(segment))
        return SegmentImpact(fate_at(margin(segment, missing)), missing) if missing else None

    return judge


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


def segments_on(state: State, bricks: Collection[BrickId]) -> Iterator[Segment]:
    """Yield the segments that have a shard on one of these bricks."""
    return chain.from_iterable(chunks_on(state, bricks))


def affected_by(state: State, gone: Collection[BrickId], bad: BadShards) -> Iterator[Segment]:
    """Yield the segments that would lack a shard without these bricks."""
    conditions = dict.fromkeys({*gone, *holdings_of(state).unplaced}, "gone")
    for run in runs_on(state, {*conditions, *bad.bricks()}):
        cohorts = cohorts_in(run, conditions, bad.bitmaps.get(run.number, {}))
        yield from chain.from_iterable(chunks_of(state, run.number, sum(b for cohort, b in cohorts if cohort.missing)))


class _Exposed:
    """What has one outcome."""

    def __init__(self) -> None:
        self.segments = self.bytes = self.extents = 0
        self.files = defaultdict[int, int](int)  # bitmaps of inode numbers
        self.snapshots: set[LogIndex] = set()

    def add(self, state: State, found: Iterable[Reference]) -> None:
        for number, extent, until in found:
            self.extents += 1
            if until is None:
                run, bit = locate(number)
                self.files[run] |= bit
                self.bytes += extent.length
            if (latest := state.snapshots.latest) is not None:
                self.snapshots.update(state.snapshots_of(number).between(extent.changed, until or latest.changed))


def expose(  # noqa: PLR0913 - the options of one query
    state: State,
    judge: ImpactClassifier,
    limit: int,
    progress: QueryProgressCallback,
    targets: TargetSelector | None = None,
    inline: SegmentCondition | None = None,
    *,
    among: Iterable[Segment] | None = None,
) -> ImpactSummary:
    """Compute the impact on the volume. `among` has every segment that may be affected; the default is all.

    A file counts once, under its worst outcome; each of its bytes counts under its own outcome. `targets` gives the
    bricks that could receive rebuilt shards. `inline` is the outcome for data stored inline in the metadata.
    """
    exposed, targets = {fate: _Exposed() for fate in _FATES}, targets or TargetSelector(())
    rebuild = touched = unplaced = 0
    for segment in _with_progress(state.segments(b"S") if among is None else among, progress):
        if (impact := judge(segment)) is None:
            continue
        exposed[impact.fate].segments += 1
        exposed[impact.fate].add(state, references(state, segment))
        if impact.fate is not SegmentCondition.UNREADABLE:
            rebuild += len(impact.missing) * shard_bytes(segment)
            touched += (len(impact.missing) + segment.protection.k) * shard_bytes(segment)
            unplaced += _count_unplaced(segment, impact.missing, targets)
    if inline is not None:
        exposed[inline].add(state, _with_progress(inline_references(state), progress))
    totals = data_totals(state, _COUNTED_MIN + _COUNTED_FACTOR * sum(e.extents for e in exposed.values()), progress)
    files, size = totals or (state.volume.inodes, state.volume.used)
    return ImpactSummary(
        _rows(state, exposed, limit), files, size, rebuild, touched, unplaced, totals_estimated=totals is None
    )


def _rows(state: State, exposed: Mapping[SegmentCondition, _Exposed], limit: int) -> tuple[ExposureRow, ...]:
    worse, first = defaultdict[int, int](int), dict[SegmentCondition, list[InodeNumber]]()
    for fate, found in exposed.items():
        for run, bitmap in found.files.items():
            found.files[run], worse[run] = bitmap & ~worse[run], bitmap | worse[run]
        numbers = (InodeNumber(number) for row in sorted(found.files.items()) for number in ids_in(*row))
        first[fate] = list(islice(numbers, limit))
    names = paths(state, [number for numbers in first.values() for number in numbers])
    return tuple(
        ExposureRow(
            fate=fate.value,
            files=sum(bitmap.bit_count() for bitmap in found.files.values()),
            bytes=found.bytes,
            segments=found.segments,
            some=tuple(_shown(names.get(number), number) for number in first[fate]),
            snapshots=tuple(dict.fromkeys(state.snapshots.by_id[index].name for index in sorted(found.snapshots))),
        )
        for fate, found in exposed.items()
        if found.segments or found.bytes or found.snapshots
    )


def summarize_loss(
    state: State,
    gone: Collection[BrickId],
    bad: BadShards,
    verified: ShardLookup,
    progress: QueryProgressCallback,
    brick: BrickId | None = None,
) -> ImpactSummary:
    """Compute the impact of losing bricks, or only that on the segments of `brick`, which is one of them.

    `verified` may exclude some of the bad shards. If the bricks are large, the rows for the segments that stay readable
    have no files, and their sizes are estimates.
    """
    holdings, judge = holdings_of(state, progress), loss_classifier(gone, verified)
    if sum(holdings.on(number).segments for number in (gone if brick is None else (brick,))) <= _DETAILED_MAX:
        among = affected_by(state, gone, bad) if brick is None else segments_on(state, {brick})
        return expose(state, judge, EXAMPLES, progress, among=among)
    conditions, readable = dict.fromkeys({*gone, *holdings.unplaced}, "gone"), Counter[Cohort]()

    def unreadable() -> Iterator[Segment]:
        for run in _with_progress(runs_on(state, {*conditions, *bad.bricks()}), progress):
            for cohort, bitmap in cohorts_in(run, conditions, bad.bitmaps.get(run.number, {})):
                if cohort.margin < 0:
                    yield from chain.from_iterable(chunks_of(state, run.number, bitmap & run.on(brick)))
                elif cohort.missing:
                    readable[cohort] += (bitmap & run.on(brick)).bit_count()

    summary = expose(state, judge, EXAMPLES, progress, among=unreadable())
    rows, rebuild, touched = {row.fate: row for row in summary.rows}, summary.rebuild_bytes, summary.touched_bytes
    for cohort, count in (+readable).items():
        record, fate = holdings.by_layout[cohort.layout], fate_at(cohort.margin)
        row = rows.get(fate.value) or ExposureRow(fate=fate.value, files=0, bytes=0, segments=0, some=())
        size, shards = count * record.stored_bytes // record.segments, count * file_bytes(record) // record.segments
        rows[fate.value] = replace(row, segments=row.segments + count, bytes=row.bytes + size)
        rebuild += cohort.missing * shards
        touched += (cohort.missing + cohort.layout.protection.k) * shards
    ordered = tuple(rows[fate.value] for fate in _FATES if fate.value in rows)
    return attrs.evolve(summary, rows=ordered, rebuild_bytes=rebuild, touched_bytes=touched)


def shortfall_of(state: State, leaving: Collection[BrickId], candidates: Collection[Candidate]) -> Shortfall | None:
    """Return why bricks cannot be drained, or None. Their segments are read only if some mode would not fit."""
    placer = ShardPlacer(candidate for candidate in candidates if candidate.brick not in leaving)
    if all(placer.holds(layout.protection) for layout, brick in holdings_of(state).by_set if brick in leaving):
        return None
    return drain_shortfall(segments_on(state, leaving), leaving, candidates)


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
    held = _with_progress(segments_on(state, {leaving}), progress)
    return sum(
        shard_bytes(segment) for segment in held if targets.take(segment, set(segment.bricks) - {leaving}) is None
    )


def held_on(state: State, progress: QueryProgressCallback) -> dict[BrickId, ShardUsage]:
    """Return the shards and bytes that the segment records place on each brick."""
    held = holdings_of(state, progress).by_brick.items()
    return {brick: ShardUsage(record.segments, file_bytes(record)) for brick, record in held if brick > NO_BRICK}


def disk_usage(holdings: Holdings) -> BrickUsage:
    """Return the size of the shard files on each disk."""
    held = {b: file_bytes(record) for b, record in holdings.by_brick.items() if b > NO_BRICK and not is_bucket(b)}
    return BrickUsage(
        held, sum(file_bytes(found) for layout, found in holdings.by_layout.items() if not layout.in_bucket)
    )


def _with_progress(items: Iterable[T], progress: QueryProgressCallback) -> Iterator[T]:
    for done, item in enumerate(items):
        if done % PROGRESS_INTERVAL_ROWS == 0:
            progress(done)
        yield item


def _shown(path: bytes | None, number: InodeNumber) -> str:
    return f"(deleted but still open: inode {number})" if path is None else shown_name(path)
