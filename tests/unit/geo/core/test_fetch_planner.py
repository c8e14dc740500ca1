"""What a region asks, fetches and logs, whatever is lost, doubled, late, or broken off."""

import random
from collections.abc import Iterable

import pytest

from dwd.geo.core import fetch_planner
from dwd.geo.core.fetch_planner import (
    REST_S_MAX,
    REST_S_MIN,
    Effect,
    FeedPage,
    FetchEntryData,
    FetchPlanner,
    LogEntries,
    RequestEntries,
    bytes_of,
)
from dwd.model.ids import BrickId, InodeNumber, LogIndex, SegmentId
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import FileData, Shipped, StoreData, Unlink
from dwd.statemachine.schema.region_commands import Confirm


def entry(index: int, length: int = 0) -> Shipped:
    """A command, with so many bytes in a segment."""
    if not length:
        return Shipped(LogIndex(index), index, Unlink(InodeNumber(1), b"x"))
    bricks = (BrickId(1),)
    segment = Segment(LogIndex(0), SegmentId(index), Protection(1, 0), length, length, bricks, b"")
    return Shipped(LogIndex(index), index, StoreData(segment, (FileData(InodeNumber(2), ((0, length, 0),)),)))


class Origin:
    """An outbox with gaps between its indexes."""

    def __init__(self, draw: random.Random, count: int) -> None:
        self.rows = [entry(3 * i + draw.randint(1, 3), draw.choice([0, 0, 1, 4 * MIB])) for i in range(count)]
        self.given: dict[int, LogIndex] = {}  # by stream
        self.pages: list[tuple[RequestEntries, FeedPage]] = []  # on their way

    def feed(self, ask: RequestEntries, limit: int) -> FeedPage:
        """What follows."""
        after = max(ask.after, self.given.get(ask.stream, ask.after))
        rows = [row for row in self.rows if row.index > after][:limit]
        self.given[ask.stream] = upto = rows[-1].index if rows else after
        return FeedPage(after, rows, upto)


class Region:
    """What our log has: only what Replicate lets in."""

    def __init__(self) -> None:
        self.cursor = LogIndex(0)
        self.applied: list[Shipped] = []
        self.here: set[LogIndex] = set()

    def log(self, effect: LogEntries) -> None:
        """Void if it begins elsewhere."""
        assert all(entry.index in self.here for entry in effect.entries if bytes_of(entry))
        if effect.after == self.cursor:
            self.applied += effect.entries
            self.cursor = effect.upto


def perform(effect: Effect, pull: FetchPlanner, origin: Origin, region: Region, draw: random.Random) -> None:
    """It is done, or fails; or its answer comes twice."""
    fails = draw.random() < 0.2
    match effect:
        case RequestEntries():
            if draw.random() < 0.05:  # another node is asked, which knows no stream
                origin.given.clear()
            ask, page = origin.pages.pop(draw.randrange(len(origin.pages)))
            if fails:
                pull.failed(ask)
                return
            for _ in range(draw.randint(1, 2)):
                pull.fed(ask, page, draw.choice((1, 4, 99)))
        case FetchEntryData(one):
            if fails:
                pull.failed(effect)
                return
            region.here.add(one.index)
            for _ in range(draw.randint(1, 2)):
                pull.fetched(one.index)
        case LogEntries():
            if not fails:
                region.log(effect)
            pull.logged(effect.upto, region.cursor)


@pytest.mark.parametrize("seed", range(200))
def test_everything_comes_once_and_in_order(seed: int) -> None:
    """Effects end in any order, fail, or are never heard of again because we crashed."""
    draw = random.Random(seed)
    origin, region = Origin(draw, 60), Region()
    pull, waiting = FetchPlanner(region.cursor), list[Effect]()
    for _ in range(5000):
        if region.cursor == origin.rows[-1].index:
            break
        if pull.is_over or draw.random() < 0.01:
            if waiting and draw.random() < 0.5:  # what was on its way to the log counts all the same
                for effect in waiting:
                    if isinstance(effect, LogEntries):
                        region.log(effect)
            pull, waiting = FetchPlanner(region.cursor), []
            origin.given, origin.pages = {}, []
        effects = pull.next()
        waiting += effects
        origin.pages += [
            (ask, origin.feed(ask, draw.randint(0, 9))) for ask in effects if isinstance(ask, RequestEntries)
        ]
        assert sum(isinstance(effect, LogEntries) for effect in waiting) <= 1
        assert (
            sum(bytes_of(one.entry) for one in waiting if isinstance(one, FetchEntryData))
            <= fetch_planner.FETCH_BYTES_MAX
        )
        if waiting:
            perform(waiting.pop(draw.randrange(len(waiting))), pull, origin, region, draw)
        if pull.rest_s:
            assert REST_S_MIN <= pull.rest_s <= REST_S_MAX
            pull.rested()
    assert region.applied == origin.rows


def only(effects: Iterable[Effect], kind: type[Effect]) -> list[Effect]:
    """Those of a kind."""
    return [effect for effect in effects if isinstance(effect, kind)]


def test_bytes_are_fetched_side_by_side_within_bounds() -> None:
    """As many as may be on their way; the next is asked for meanwhile, and nothing is logged before its bytes."""
    pull = FetchPlanner(LogIndex(0))
    assert pull.next() == [RequestEntries(LogIndex(0))]
    rows = [entry(index, 4 * MIB) for index in range(1, 20)]
    pull.fed(RequestEntries(LogIndex(0)), FeedPage(LogIndex(0), rows, LogIndex(19)))
    effects = pull.next()
    assert [one.entry.index for one in effects if isinstance(one, FetchEntryData)] == list(range(1, 9))
    assert only(effects, RequestEntries) == [RequestEntries(LogIndex(19))]
    pull.fetched(LogIndex(2))
    assert only(pull.next(), LogEntries) == []
    pull.fetched(LogIndex(1))
    assert only(pull.next(), LogEntries) == [LogEntries(LogIndex(0), tuple(rows[:2]), LogIndex(2))]


def test_no_more_is_asked_for_than_there_is_room_for() -> None:
    """What cannot be logged holds up the rest."""
    pull = FetchPlanner(LogIndex(0))
    pull.next()
    pull.fed(
        RequestEntries(LogIndex(0)),
        FeedPage(LogIndex(0), [entry(1, 1), *(entry(i) for i in range(2, fetch_planner.ROWS_MAX + 1))], LogIndex(0)),
    )
    assert [type(effect) for effect in pull.next()] == [FetchEntryData]
    pull.fetched(LogIndex(1))
    (log,) = pull.next()
    assert isinstance(log, LogEntries)
    assert len(log.entries) == fetch_planner.LOG_ROWS_MAX
    pull.logged(log.upto, log.upto)
    assert [type(effect) for effect in pull.next()] == [LogEntries, RequestEntries]


def test_answers_that_overtake_wait_and_hold_their_places() -> None:
    """No more questions are under way than there may be; after a failure there is one, of another stream."""
    pull, first, more = FetchPlanner(LogIndex(0)), RequestEntries(LogIndex(0)), RequestEntries(LogIndex(0))
    pull.next()
    pull.fed(first, FeedPage(LogIndex(0), [], LogIndex(0)), 99)
    assert pull.next() == [more] * fetch_planner.ASKS_MAX
    pull.fed(more, FeedPage(LogIndex(1), [entry(2)], LogIndex(2)), 99)
    assert pull.next() == []
    pull.fed(more, FeedPage(LogIndex(0), [entry(1)], LogIndex(1)), 99)
    assert pull.next() == [
        LogEntries(LogIndex(0), (entry(1), entry(2)), LogIndex(2)),
        RequestEntries(LogIndex(2)),
        RequestEntries(LogIndex(2)),
    ]
    pull.failed(more)
    pull.rested()
    pull.failed(more)
    assert pull.next() == [RequestEntries(LogIndex(2), 1)]


def test_an_index_without_a_command_moves_the_cursor() -> None:
    """All regions that have the same are to be at the same place."""
    pull = FetchPlanner(LogIndex(5))
    pull.next()
    pull.fed(RequestEntries(LogIndex(5)), FeedPage(LogIndex(5), [], LogIndex(9)))
    assert pull.next() == [LogEntries(LogIndex(5), (), LogIndex(9)), RequestEntries(LogIndex(9))]


def test_rests_grow_and_end_with_the_first_answer() -> None:
    """What fails together is one failure."""
    pull, rests = FetchPlanner(LogIndex(0)), list[float]()
    for _ in range(9):
        (ask,) = pull.next()
        assert isinstance(ask, RequestEntries)
        pull.failed(ask)
        assert pull.next() == []
        rests.append(pull.rest_s)
        pull.rested()
    assert rests[:4] == [0.1, 0.2, 0.4, 0.8]
    assert rests[-1] == REST_S_MAX
    (ask,) = pull.next()
    assert isinstance(ask, RequestEntries)
    pull.fed(ask, FeedPage(LogIndex(0), [entry(1, 1), entry(2, 1)], LogIndex(2)))
    first, second = only(pull.next(), FetchEntryData)
    for effect in (first, second):
        assert isinstance(effect, FetchEntryData)
        pull.failed(effect)
    assert pull.rest_s == REST_S_MIN


def test_a_state_that_says_otherwise_ends_it() -> None:
    """Another leader was quicker, or a whole sync has begun."""
    pull = FetchPlanner(LogIndex(0))
    pull.next()
    pull.fed(RequestEntries(LogIndex(0)), FeedPage(LogIndex(0), [entry(1)], LogIndex(1)))
    pull.next()
    pull.logged(LogIndex(1), LogIndex(0))
    assert pull.is_over
    assert pull.next() == []


def _merging(index: int) -> Shipped:
    return Shipped(LogIndex(index), 0, Confirm(), (), ())


def test_the_cursor_goes_up_to_a_change_that_waits() -> None:
    """Else two could wait for each other: a whole sync leaves cursors between changes, and others name these."""
    pull = FetchPlanner(LogIndex(1))
    pull.next()
    pull.fed(RequestEntries(LogIndex(1)), FeedPage(LogIndex(1), [_merging(9)], LogIndex(9)))
    assert LogEntries(LogIndex(1), (), LogIndex(8)) in pull.next(lambda _: True)
    pull.logged(LogIndex(8), LogIndex(8))
    assert pull.next(lambda _: True) == []
    assert pull.next() == [LogEntries(LogIndex(8), (_merging(9),), LogIndex(9))]


def test_with_a_whole_sync_only_what_merges_is_wanted() -> None:
    """And nothing behind its snapshot."""
    pull = FetchPlanner(LogIndex(1), until=LogIndex(7))
    pull.next()
    pull.fed(
        RequestEntries(LogIndex(1)),
        FeedPage(LogIndex(1), [Shipped(LogIndex(2), 0, Confirm()), _merging(3), _merging(9)], LogIndex(9)),
    )
    assert pull.next() == [LogEntries(LogIndex(1), (_merging(3),), LogIndex(7))]
    pull.logged(LogIndex(7), LogIndex(7))
    assert pull.is_over
