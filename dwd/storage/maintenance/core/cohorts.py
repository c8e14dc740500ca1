"""Classification of segments by the number of their unavailable shards, from the bitmaps of the brick index."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from dwd.model.ids import BrickId
from dwd.statemachine.cluster.holdings import Run
from dwd.statemachine.schema.brick_index import Layout


class Cohort(NamedTuple):
    """Segments that have the same layout and the same number of shards in each condition."""

    layout: Layout
    gone: int = 0
    offline: int = 0
    suspects: int = 0
    leaving: int = 0
    concentrated: int = 0  # 0 or 1

    @property
    def missing(self) -> int:
        """The number of shards that cannot be read."""
        return self.gone + self.offline + self.suspects

    @property
    def margin(self) -> int:
        """The number of further shards that can be lost."""
        return self.layout.protection.m - self.missing


def cohorts_in(
    run: Run, conditions: Mapping[BrickId, str], suspects: Mapping[BrickId, int], concentrated: int = 0
) -> Iterator[tuple[Cohort, int]]:
    """Divide the segments of a run. `conditions` has a field of `Cohort` for each brick that is not in order."""
    members, marks = defaultdict[Layout, int](int), defaultdict[Layout, list[tuple[str, int]]](list)
    for (layout, brick), bitmap in run.bitmaps.items():
        members[layout] |= bitmap
        condition = conditions.get(brick, "")
        suspect = 0 if condition in {"gone", "offline"} else bitmap & suspects.get(brick, 0)
        marks[layout] += [("suspects", suspect), (condition, bitmap & ~suspect if condition else 0)]
    for layout, bitmap in members.items():
        yield from _divide({Cohort(layout): bitmap}, [*marks[layout], ("concentrated", concentrated)]).items()


def _divide(cohorts: dict[Cohort, int], marks: Iterable[tuple[str, int]]) -> dict[Cohort, int]:
    for field, marked in marks:
        if marked:
            before, cohorts = cohorts, defaultdict(int)
            for cohort, bitmap in before.items():
                if bitmap & ~marked:
                    cohorts[cohort] |= bitmap & ~marked
                if bitmap & marked:
                    cohorts[cohort._replace(**{field: getattr(cohort, field) + 1})] |= bitmap & marked
    return cohorts
