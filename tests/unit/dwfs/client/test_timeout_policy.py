"""How long to wait for a daemon that says nothing."""

import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.waits import WaitRegistry

_TIMEOUT_S = 30.0


def test_who_queues_behind_others_does_not_wait_a_bound_for_each() -> None:
    """As processes that fsync one file do, which the kernel lets in one by one."""
    silence, now = TimeoutPolicy(_TIMEOUT_S), 100.0
    waits = []
    for _ in range(12):
        answers, until = silence.answers, silence.deadline(now)
        waits.append(until - now)
        now = until
        silence.gave_up(answers, waits[-1])
    assert waits[:5] == pytest.approx([_TIMEOUT_S, 2, 1, 0.5, 0.25])
    assert min(waits) == pytest.approx(0.1), "a daemon that is back can be heard in that time"
    silence.answered()
    assert silence.deadline(now) == now + _TIMEOUT_S
    assert silence.grace == 2


def test_many_who_give_up_together_count_once() -> None:
    """They had the same time."""
    silence = TimeoutPolicy(_TIMEOUT_S)
    for _ in range(99):
        silence.gave_up(silence.answers, _TIMEOUT_S)
    assert silence.deadline(0) == 2


def test_who_gives_up_while_others_are_answered_has_met_no_silence() -> None:
    """The daemon lives, and something else takes long."""
    silence = TimeoutPolicy(_TIMEOUT_S)
    answers = silence.answers
    silence.answered()
    silence.gave_up(answers, _TIMEOUT_S)
    assert silence.deadline(0) == _TIMEOUT_S


def test_a_daemon_that_is_away_has_one_bound_to_come_back() -> None:
    """Whoever comes late waits for what is left of it, and for a little at least."""
    silence = TimeoutPolicy(_TIMEOUT_S)
    silence.daemon_left(0)
    assert [silence.deadline(now) for now in (0, 20, 29, 100)] == [30, 30, 31, 102]
    silence.daemon_came()
    assert silence.deadline(100) == 130


def test_a_daemon_that_is_killed_whenever_it_serves_does_not_lengthen_a_wait() -> None:
    """Only an answer does; who comes when it is there has the whole bound."""
    silence, lengthened = TimeoutPolicy(_TIMEOUT_S), list[bool]()
    silence.when_over(lambda: lengthened.append(True))
    silence.gave_up(silence.answers, _TIMEOUT_S)
    silence.daemon_left(100)
    silence.daemon_came()
    assert silence.deadline(100) == 130
    assert not lengthened
    silence.answered()
    silence.answered()
    assert lengthened == [True]


def test_who_came_in_a_long_silence_says_nothing_of_a_daemon_that_is_back() -> None:
    """His time was short: those who come now have the whole bound, until there is more to go by."""
    silence, now = TimeoutPolicy(_TIMEOUT_S), 100.0
    silence.daemon_left(0)
    for _ in range(5):
        silence.gave_up(silence.answers, silence.deadline(now) - now)
    waits_s = silence.deadline(now) - now
    assert waits_s < 0.2
    answers = silence.answers
    silence.daemon_came()
    silence.gave_up(answers, waits_s)
    assert silence.deadline(now) == now + _TIMEOUT_S


async def test_what_waits_in_the_mount_has_the_same_rule(autojump_clock: MockClock) -> None:
    """A second wait behind a silence is short; one that lasts when the daemon is heard has its whole bound again."""
    silence = TimeoutPolicy(_TIMEOUT_S)
    patience, took = WaitRegistry(silence), []

    async def wait() -> None:
        began = trio.current_time()
        with pytest.raises(Unreachable), patience.bounded("the bytes"):
            await trio.sleep_forever()
        took.append(trio.current_time() - began)

    await wait()
    await wait()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await trio.sleep(0.5)
        silence.answered()
    assert took == pytest.approx([_TIMEOUT_S, 2, _TIMEOUT_S])
