"""The fetch planner's requests, fetches and log writes under lost, duplicated, delayed and aborted effects."""

import random
from collections.abc import Iterable

import pytest

from dwd.geo.core import fetch_planner
from dwd.geo.core.fetch_planner import (
    RETRY_S_MAX,
    RETRY_S_MIN,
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
from tests.harness.sizes import sampled


def entry(index: int, length: int = 0) -> Shipped:
    """Return an outbox entry with `length` bytes in a segment, or without a segment if that is 0."""
    if not length:
        return Shipped(LogIndex(index), index, Unlink(InodeNumber(1), b"x"))
    bricks = (BrickId(1),)
    segment = Segment(LogIndex(0), SegmentId(index), Protection(1, 0), length, length, bricks, b"")
    return Shipped(LogIndex(index), index, StoreData(segment, (FileData(InodeNumber(2), ((0, length, 0),)),)))


class Origin:
    """An outbox with gaps between its indexes."""

    def __init__(self, rng: random.Random, count: int) -> None:
        self.rows = [entry(3 * i + rng.randint(1, 3), rng.choice([0, 0, 1, 4 * MIB])) for i in range(count)]
        self.record_grant: dict[int, LogIndex] = {}  # by stream
        self.pages: list[tuple[RequestEntries, FeedPage]] = []  # replies in flight

    def feed(self, request: RequestEntries, limit: int) -> FeedPage:
        """Return the next page of the request's stream."""
        after = max(request.after, self.record_grant.get(request.stream, request.after))
        rows = [row for row in self.rows if row.index > after][:limit]
        self.record_grant[request.stream] = upto = rows[-1].index if rows else after
        return FeedPage(after, rows, upto)


class Region:
    """The local log, which accepts entries by the rules of `Replicate`."""

    def __init__(self) -> None:
        self.cursor = LogIndex(0)
        self.applied: list[Shipped] = []
        self.here: set[LogIndex] = set()

    def log(self, effect: LogEntries) -> None:
        """Apply the entries, unless they do not start at the cursor."""
        assert all(entry.index in self.here for entry in effect.entries if bytes_of(entry))
        if effect.after == self.cursor:
            self.applied += effect.entries
            self.cursor = effect.upto


def perform(effect: Effect, planner: FetchPlanner, origin: Origin, region: Region, rng: random.Random) -> None:
    """Complete an effect, fail it, or deliver its result twice."""
    fails = rng.random() < 0.2
    match effect:
        case RequestEntries():
            if rng.random() < 0.05:  # the request goes to another node, which has no stream state
                origin.record_grant.clear()
            request, page = origin.pages.pop(rng.randrange(len(origin.pages)))
            if fails:
                planner.failed(request)
                return
            for _ in range(rng.randint(1, 2)):
                planner.fed(request, page, rng.choice((1, 4, 99)))
        case FetchEntryData(shipped):
            if fails:
                planner.failed(effect)
                return
            region.here.add(shipped.index)
            for _ in range(rng.randint(1, 2)):
                planner.fetched(shipped.index)
        case LogEntries():
            if not fails:
                region.log(effect)
            planner.logged(effect.upto, region.cursor)


@pytest.mark.parametrize("seed", sampled(range(200), 3))
def test_every_entry_is_applied_once_and_in_order(seed: int) -> None:
    """Effects complete in any order, fail, or are lost in a crash."""
    rng = random.Random(seed)
    origin, region = Origin(rng, 60), Region()
    planner, waiting = FetchPlanner(region.cursor), list[Effect]()
    for _ in range(5000):
        if region.cursor == origin.rows[-1].index:
            break
        if planner.is_over or rng.random() < 0.01:
            if waiting and rng.random() < 0.5:  # log writes that were in flight still take effect
                for effect in waiting:
                    if isinstance(effect, LogEntries):
                        region.log(effect)
            planner, waiting = FetchPlanner(region.cursor), []
            origin.record_grant, origin.pages = {}, []
        effects = planner.next()
        waiting += effects
        origin.pages += [
            (request, origin.feed(request, rng.randint(0, 9)))
            for request in effects
            if isinstance(request, RequestEntries)
        ]
        assert sum(isinstance(effect, LogEntries) for effect in waiting) <= 1
        assert (
            sum(bytes_of(effect.entry) for effect in waiting if isinstance(effect, FetchEntryData))
            <= fetch_planner.FETCH_BYTES_MAX
        )
        if waiting:
            perform(waiting.pop(rng.randrange(len(waiting))), planner, origin, region, rng)
        if planner.backoff_s:
            assert RETRY_S_MIN <= planner.backoff_s <= RETRY_S_MAX
            planner.rested()
    assert region.applied == origin.rows


def of_type(effects: Iterable[Effect], kind: type[Effect]) -> list[Effect]:
    """Return the effects of the given type."""
    return [effect for effect in effects if isinstance(effect, kind)]


def test_data_is_fetched_concurrently_up_to_the_byte_limit() -> None:
    """The next page is requested meanwhile, and no entry is logged before its data arrives."""
    planner = FetchPlanner(LogIndex(0))
    assert planner.next() == [RequestEntries(LogIndex(0))]
    rows = [entry(index, 4 * MIB) for index in range(1, 20)]
    planner.fed(RequestEntries(LogIndex(0)), FeedPage(LogIndex(0), rows, LogIndex(19)))
    effects = planner.next()
    assert [effect.entry.index for effect in effects if isinstance(effect, FetchEntryData)] == list(range(1, 9))
    assert of_type(effects, RequestEntries) == [RequestEntries(LogIndex(19))]
    planner.fetched(LogIndex(2))
    assert of_type(planner.next(), LogEntries) == []
    planner.fetched(LogIndex(1))
    assert of_type(planner.next(), LogEntries) == [LogEntries(LogIndex(0), tuple(rows[:2]), LogIndex(2))]


def test_no_page_is_requested_while_the_entry_buffer_is_full() -> None:
    """An entry that cannot be logged yet blocks those after it."""
    planner = FetchPlanner(LogIndex(0))
    planner.next()
    planner.fed(
        RequestEntries(LogIndex(0)),
        FeedPage(LogIndex(0), [entry(1, 1), *(entry(i) for i in range(2, fetch_planner.ROWS_MAX + 1))], LogIndex(0)),
    )
    assert [type(effect) for effect in planner.next()] == [FetchEntryData]
    planner.fetched(LogIndex(1))
    (log,) = planner.next()
    assert isinstance(log, LogEntries)
    assert len(log.entries) == fetch_planner.LOG_ROWS_MAX
    planner.logged(log.upto, log.upto)
    assert [type(effect) for effect in planner.next()] == [LogEntries, RequestEntries]


def test_out_of_order_replies_are_buffered_and_count_as_in_flight() -> None:
    """Requests in flight stay within the limit. After a failure, one request is sent, on a new stream."""
    planner, first, more = FetchPlanner(LogIndex(0)), RequestEntries(LogIndex(0)), RequestEntries(LogIndex(0))
    planner.next()
    planner.fed(first, FeedPage(LogIndex(0), [], LogIndex(0)), 99)
    assert planner.next() == [more] * fetch_planner.REQUESTS_MAX
    planner.fed(more, FeedPage(LogIndex(1), [entry(2)], LogIndex(2)), 99)
    assert planner.next() == []
    planner.fed(more, FeedPage(LogIndex(0), [entry(1)], LogIndex(1)), 99)
    assert planner.next() == [
        LogEntries(LogIndex(0), (entry(1), entry(2)), LogIndex(2)),
        RequestEntries(LogIndex(2)),
        RequestEntries(LogIndex(2)),
    ]
    planner.failed(more)
    planner.rested()
    planner.failed(more)
    assert planner.next() == [RequestEntries(LogIndex(2), 1)]


def test_an_empty_page_advances_the_cursor() -> None:
    """Regions that have applied the same changes must have the same cursor."""
    planner = FetchPlanner(LogIndex(5))
    planner.next()
    planner.fed(RequestEntries(LogIndex(5)), FeedPage(LogIndex(5), [], LogIndex(9)))
    assert planner.next() == [LogEntries(LogIndex(5), (), LogIndex(9)), RequestEntries(LogIndex(9))]


def test_backoff_grows_and_resets_on_the_first_reply() -> None:
    """Concurrent failures count as one."""
    planner, backoffs = FetchPlanner(LogIndex(0)), list[float]()
    for _ in range(9):
        (request,) = planner.next()
        assert isinstance(request, RequestEntries)
        planner.failed(request)
        assert planner.next() == []
        backoffs.append(planner.backoff_s)
        planner.rested()
    assert backoffs[:4] == [0.1, 0.2, 0.4, 0.8]
    assert backoffs[-1] == RETRY_S_MAX
    (request,) = planner.next()
    assert isinstance(request, RequestEntries)
    planner.fed(request, FeedPage(LogIndex(0), [entry(1, 1), entry(2, 1)], LogIndex(2)))
    first, second = of_type(planner.next(), FetchEntryData)
    for effect in (first, second):
        assert isinstance(effect, FetchEntryData)
        planner.failed(effect)
    assert planner.backoff_s == RETRY_S_MIN


def test_the_planner_stops_on_a_cursor_mismatch() -> None:
    """Another leader logged the entries first, or a full resync has started."""
    planner = FetchPlanner(LogIndex(0))
    planner.next()
    planner.fed(RequestEntries(LogIndex(0)), FeedPage(LogIndex(0), [entry(1)], LogIndex(1)))
    planner.next()
    planner.logged(LogIndex(1), LogIndex(0))
    assert planner.is_over
    assert planner.next() == []


def _active_active_entry(index: int) -> Shipped:
    return Shipped(LogIndex(index), 0, Confirm(), (), ())


def test_the_cursor_advances_up_to_a_blocked_change() -> None:
    """This prevents a deadlock between two regions.

    A full resync leaves cursors between changes, and other changes depend on those indexes.
    """
    planner = FetchPlanner(LogIndex(1))
    planner.next()
    planner.fed(RequestEntries(LogIndex(1)), FeedPage(LogIndex(1), [_active_active_entry(9)], LogIndex(9)))
    assert LogEntries(LogIndex(1), (), LogIndex(8)) in planner.next(lambda _: True)
    planner.logged(LogIndex(8), LogIndex(8))
    assert planner.next(lambda _: True) == []
    assert planner.next() == [LogEntries(LogIndex(8), (_active_active_entry(9),), LogIndex(9))]


def test_a_full_resync_logs_only_active_active_changes() -> None:
    """Entries after the resync's snapshot are not logged either."""
    planner = FetchPlanner(LogIndex(1), until=LogIndex(7))
    planner.next()
    planner.fed(
        RequestEntries(LogIndex(1)),
        FeedPage(
            LogIndex(1),
            [Shipped(LogIndex(2), 0, Confirm()), _active_active_entry(3), _active_active_entry(9)],
            LogIndex(9),
        ),
    )
    assert planner.next() == [LogEntries(LogIndex(1), (_active_active_entry(3),), LogIndex(7))]
    planner.logged(LogIndex(7), LogIndex(7))
    assert planner.is_over
