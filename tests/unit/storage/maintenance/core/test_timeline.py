"""The age of a timestamp is a lower bound, whatever the wall clock does."""

import random

import pytest

from dwd.model.units import NS_PER_S
from dwd.storage.maintenance.core.timeline import SPANS_MAX, Timeline

HOUR = 3600 * NS_PER_S
DAY = 24 * HOUR
START = 20_000 * DAY


@pytest.mark.parametrize("seed", range(5))
def test_no_timestamp_seems_older_than_it_is(seed):
    rng, error, true, timestamps = random.Random(seed), 0, START, []
    timeline = Timeline().resumed(true)
    for _ in range(4 * SPANS_MAX):
        if rng.random() < 0.3:
            error = rng.choice((0, 0, rng.randrange(-1000 * DAY, 1000 * DAY), rng.randrange(-DAY, DAY)))
        if rng.random() < 0.3:
            true += rng.randrange(DAY)
            timeline = timeline.resumed(true + error)
        true += (elapsed := rng.randrange(DAY))
        timeline = timeline.advanced(true + error, elapsed)
        timestamps.append((true + error, true))
        timestamp, made = rng.choice(timestamps)
        assert timeline.age(timestamp) <= true - made
    assert len(timeline.spans) == SPANS_MAX


@pytest.mark.parametrize("error", [1000 * DAY, -1000 * DAY])
def test_time_keeps_counting_through_a_jump_and_its_correction(error):
    timeline = Timeline().resumed(START).advanced(START + DAY, DAY)
    assert timeline.jump_to(START + DAY + error) == error
    timeline = timeline.advanced(START + 2 * DAY + error, DAY)
    assert timeline.jump_to(START + 2 * DAY) == 0
    timeline = timeline.advanced(START + 3 * DAY, DAY)
    assert (timeline.age(START), timeline.age(START + 2 * DAY + error)) == (3 * DAY, DAY)


def test_a_host_that_is_stopped_every_night_accumulates_its_running_time():
    timeline = Timeline()
    for morning in range(START, START + 1000 * DAY, DAY):
        timeline = timeline.resumed(morning).advanced(morning + 8 * HOUR, 8 * HOUR)
    assert timeline.age(START - DAY) == 8000 * HOUR
    assert timeline.age(START + 990 * DAY) == 80 * HOUR
