"""The last hour in figures: what comes of counters, how much is kept, and what is said of the room."""

import attrs
import pytest

from dwd.monitoring import history
from dwd.monitoring.history import ROOM_MAX, SAMPLES_MAX, CounterSnapshot, History, quantile, slope
from dwd.wire.admin.overview import Samples
from dwd.wire.metric import SECONDS_BOUNDS

NONE = (0,) * (len(SECONDS_BOUNDS) + 1)
START = CounterSnapshot(1e9, 0.0, 0, 0, 0, NONE, NONE, NONE, 0, 0, 0)


def all_in(bucket: int, count: int) -> tuple[int, ...]:
    """So many of one bucket."""
    return (*NONE[:bucket], count, *NONE[bucket + 1 :])


def later(seconds: float, **counters: int | tuple[int, ...]) -> CounterSnapshot:
    """What was counted so long after the start."""
    return attrs.evolve(START, time=START.time + seconds, steady=seconds, **counters)  # type: ignore[arg-type]


def test_rates_are_over_two_samples() -> None:
    """A mount that tells twice in one interval and not in the next has an even rate."""
    kept = History()
    for step, told in enumerate((0, 0, 2, 2, 4)):
        kept.take(later(5.0 * step, read=told * 1000, reads=all_in(3, told * 10)))
    samples = kept.since(0)
    assert samples.time == (1e9 + 5, 1e9 + 10, 1e9 + 15, 1e9 + 20)
    assert samples.read == (0.0, 200.0, 200.0, 200.0)
    assert samples.operations == (0.0, 2.0, 2.0, 2.0)
    low, high = SECONDS_BOUNDS[2:4]
    assert samples.median == (None, *((low + high) / 2,) * 3)
    assert samples.read_slowest[-1] == pytest.approx(low + 0.99 * (high - low))
    assert samples.write_slowest == (None,) * 4


def test_every_counter_has_its_column() -> None:
    """No two are mixed up."""
    kept = History()
    kept.take(START)
    reads, writes, names = all_in(0, 1), all_in(5, 1), all_in(len(SECONDS_BOUNDS), 8)
    counters = {"read": 10, "written": 20, "failed": 30, "segment_read": 40, "segment_written": 50, "background": 60}
    kept.take(later(10, reads=reads, writes=writes, names=names, **counters))
    found = {name: getattr(kept.since(0), name)[0] for name in Samples.__struct_fields__}
    assert {name: found[name] * 10 for name in counters} == counters
    assert found["operations"] == 1
    assert found["read_slowest"] == SECONDS_BOUNDS[0]  # of 49.5 µs, to the microsecond
    assert SECONDS_BOUNDS[4] < found["write_slowest"] < SECONDS_BOUNDS[5]
    assert found["name_slowest"] == found["median"] == SECONDS_BOUNDS[-1]


def test_what_is_kept_is_bounded() -> None:
    """The oldest go; whoever names a time gets what came after it."""
    kept = History()
    for step in range(SAMPLES_MAX + 50):
        kept.take(later(5.0 * step))
    samples = kept.since(0)
    assert len(samples.time) == SAMPLES_MAX
    assert kept.since(samples.time[-3]).time == samples.time[-2:]
    assert kept.since(samples.time[-1]) == Samples()


def test_a_clock_that_stands_still() -> None:
    """Two looks at one moment make no sample: nothing is divided by zero."""
    kept = History()
    kept.take(START)
    kept.take(attrs.evolve(START, read=5))
    assert kept.since(0) == Samples()


def test_the_forecast() -> None:
    """By the line through what was used; nothing is said before five minutes, or of a volume that does not fill up."""
    kept = History()
    assert kept.forecast(1000).full_in is None
    for step in range(12):
        kept.take_room(step * 30.0, step * 300)
    told = kept.forecast(1000)
    assert told.over == 300.0
    assert told.full_in == pytest.approx(100.0)
    assert told.growth == pytest.approx(10.0)
    even, falling = History(), History()
    for step in range(20):
        even.take_room(step * 60.0, 5)
        falling.take_room(step * 60.0, 1000 - step)
    assert even.forecast(1000).full_in is None
    assert falling.forecast(1000).full_in is None
    assert falling.forecast(1000).growth < 0
    slow = History()
    slow.take_room(0, 0)
    slow.take_room(1e6, 1)
    assert slow.forecast(10**12).full_in is None  # in ten thousand years


def test_looks_at_the_room_are_bounded() -> None:
    """One a minute, for a day."""
    kept = History()
    for step in range(2 * ROOM_MAX + 100):
        kept.take_room(step * 60.0, 0)
    assert kept.forecast(1).over == (ROOM_MAX - 1) * history.ROOM_S


def test_quantiles() -> None:
    """Even within a bucket, none of nothing, and the last bound for all that is above it."""
    assert quantile(NONE, 0.5) is None
    assert quantile(all_in(0, 4), 0.5) == SECONDS_BOUNDS[0] / 2
    assert quantile(all_in(len(SECONDS_BOUNDS), 1), 0.5) == SECONDS_BOUNDS[-1]
    assert quantile(all_in(0, 99), 0.99) < quantile([99, 1, *NONE[2:]], 0.999) <= SECONDS_BOUNDS[1]  # type: ignore[operator]


def test_slope_of_one_moment() -> None:
    """There is none."""
    assert slope([(1.0, 1.0), (1.0, 5.0)]) == 0
