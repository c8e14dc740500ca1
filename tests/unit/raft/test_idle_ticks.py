"""Sleeping through ticks: a node is told of each, once and in time."""

from hypothesis import given
from hypothesis import strategies as st

from dwd.raft.idle_ticks import IdleTicks

TICK = 10


def test_nap_ends_with_the_first_tick_that_may_do_something() -> None:
    """All of them are told of then."""
    nap = IdleTicks(TICK)
    nap.begin(100, 3)
    assert (nap.is_long, nap.ends) == (True, 140)
    assert nap.end() == 4
    nap.begin(140, 0)
    assert (nap.is_long, nap.ends, nap.end()) == (False, 150, 1)


def test_ticks_that_are_over_are_told_of_before_anything_comes() -> None:
    """Each once; the last is left to whoever wakes for it, however late that is."""
    nap = IdleTicks(TICK)
    nap.begin(100, 3)
    assert [nap.passed(now) for now in (109, 110, 119, 135, 1000)] == [0, 1, 0, 2, 0]
    assert (nap.ends, nap.end()) == (140, 1)


def test_nap_is_cut_short_when_something_is_due() -> None:
    """It ends with a tick that would have been one without it; it is never made longer."""
    nap = IdleTicks(TICK)
    nap.begin(100, 9)
    assert nap.passed(125) == 2
    assert nap.shorten(1)
    assert nap.ends == 140
    assert not nap.shorten(5)
    assert nap.shorten(0)
    assert (nap.ends, nap.end()) == (130, 1)


def test_who_is_awake_has_nothing_to_catch_up_with() -> None:
    """Also before the first nap, and behind one."""
    nap = IdleTicks(TICK)
    assert (nap.passed(1000), nap.shorten(0), nap.is_long) == (0, False, False)
    nap.begin(1000, 5)
    nap.end()
    assert (nap.passed(2000), nap.shorten(0), nap.is_long) == (0, False, False)


@given(st.lists(st.tuples(st.integers(0, 35), st.integers(0, 12)), max_size=30), st.integers(0, 12))
def test_no_tick_is_lost_or_told_of_twice(events: list[tuple[int, int]], idle: int) -> None:
    """Whatever comes in, and whenever: whoever wakes in time has told of as many ticks as there were."""
    nap, now, told = IdleTicks(TICK), 0, 0
    nap.begin(now, idle)
    for wait, idle_then in events:
        while nap.ends <= now + wait:
            wait -= int(nap.ends) - now  # noqa: PLW2901 what is left of it
            now = int(nap.ends)
            told += nap.end()
            assert told == now // TICK
            nap.begin(now, idle_then)
        now += wait
        told += nap.passed(now)
        assert told == now // TICK
        nap.shorten(idle_then)
        assert now < nap.ends <= now + (idle_then + 1) * TICK


def test_a_nap_grows_when_the_leader_is_heard_unless_it_is_over() -> None:
    """Else a follower would wake for an election that is off; and one that is woken would tell of ticks to come."""
    nap = IdleTicks(TICK)
    nap.begin(0, 4)
    assert nap.passed(2 * TICK) == 2
    assert nap.lengthen(2 * TICK, 6)
    assert nap.ends == 9 * TICK
    assert not nap.lengthen(2 * TICK, 3)
    assert not nap.lengthen(9 * TICK, 20)
    assert nap.end() == 7
