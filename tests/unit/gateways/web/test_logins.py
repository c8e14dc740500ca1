"""One word lets one browser in, for a while; and so much is kept, and no more."""

import pytest

from dwd.gateways.web.logins import SESSION_S, SESSIONS_MAX, WORD_S, WORDS_MAX, Logins


class Clock:
    """It goes when a test says so."""

    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock() -> Clock:
    """At some time."""
    return Clock()


@pytest.fixture
def logins(clock: Clock) -> Logins:
    """Nobody is in."""
    return Logins(clock)


def test_a_word_is_good_once(logins: Logins) -> None:
    """Whoever comes second has to ask for another."""
    word = logins.offer()
    cookie = logins.enter(word)
    assert cookie is not None
    assert logins.admits(cookie)
    assert logins.enter(word) is None
    assert not logins.admits(word)


@pytest.mark.parametrize("wrong", ["", "x", "\udcff", "a" * 10_000])
def test_what_is_no_word(logins: Logins, wrong: str) -> None:
    """Lets nobody in, and is no cookie."""
    logins.offer()
    assert logins.enter(wrong) is None
    assert not logins.admits(wrong)


def test_both_expire(logins: Logins, clock: Clock) -> None:
    """A word within minutes, a session within hours."""
    late = logins.offer()
    clock.now += WORD_S
    assert logins.enter(late) is None
    cookie = logins.enter(logins.offer())
    assert cookie is not None
    clock.now += SESSION_S - 1
    assert logins.admits(cookie)
    clock.now += 1
    assert not logins.admits(cookie)


def test_both_are_bounded(logins: Logins) -> None:
    """The oldest go."""
    words = [logins.offer() for _ in range(WORDS_MAX + 1)]
    assert logins.enter(words[0]) is None
    assert logins.enter(words[1]) is not None
    cookies = [logins.enter(logins.offer()) or "" for _ in range(SESSIONS_MAX + 1)]
    assert [logins.admits(cookie) for cookie in cookies] == [False, *[True] * SESSIONS_MAX]


def test_what_has_expired_makes_room(logins: Logins, clock: Clock) -> None:
    """Before anything that is good goes."""
    for _ in range(WORDS_MAX - 1):
        logins.offer()
    clock.now += WORD_S - 1
    good = logins.offer()
    clock.now += 1
    for _ in range(WORDS_MAX - 1):
        logins.offer()
    assert logins.enter(good) is not None


def test_no_secret_is_kept(logins: Logins) -> None:
    """A core dump lets nobody in."""
    word = logins.offer()
    cookie = logins.enter(logins.offer())
    assert cookie is not None
    assert word not in repr(vars(logins))
    assert cookie not in repr(vars(logins))
