"""What was waited for is known for a while, and so is what still is."""

from time import monotonic

from dwd.runtime.delays import DELAY_S_MIN, DELAYS_MAX, Delays


def test_what_is_quick_leaves_nothing_behind() -> None:
    """And of what is slow the last ones are kept."""
    delays = Delays()
    delays.note("log", DELAY_S_MIN / 2)
    with delays.during("brick", "3"):
        pass
    assert delays.since(0) == ()
    assert delays.complete_since == 0
    delays.note("node", 1.0, "2")
    for seconds in range(DELAYS_MAX + 5):
        delays.note("log", 1.0 + seconds)
    kept = [delay for delay in delays.since(0) if delay.place == "log"]
    assert len(delays.since(0)) == DELAYS_MAX + 1  # that of another place is not driven out
    assert delays.complete_since == kept[0].ended
    assert (len(kept), kept[0].seconds, kept[-1].seconds) == (DELAYS_MAX, 6.0, DELAYS_MAX + 5.0)
    assert delays.since(monotonic()) == ()


def test_what_lasts_is_told() -> None:
    """A disk that hangs has not ended anything yet."""
    delays = Delays()
    lasting = delays.during("brick", "3")
    with lasting:
        delays._lasting[lasting] -= 2.0
        (told,) = delays.since(monotonic())
        assert (told.place, told.subject) == ("brick", "3")
        assert 2.0 <= told.seconds < 3.0
    (ended,) = delays.since(0)
    assert ended.seconds >= 2.0
