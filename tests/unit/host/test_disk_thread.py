"""A disk that hangs, and who waits for it."""

import threading
from functools import partial
from time import monotonic

import pytest

from dwd.host.disk_thread import DiskThread
from dwd.model.errors import BrickFault


def test_what_is_submitted_is_done_in_order() -> None:
    """Whoever waits has what came of it, or what went wrong."""
    thread, done = DiskThread("test"), list[int]()
    for number in range(5):
        thread.submit(partial(done.append, number))
    assert thread.call(lambda: len(done), 10) == 5
    assert done == [0, 1, 2, 3, 4]
    with pytest.raises(ZeroDivisionError):
        thread.call(lambda: 1 // 0, 10)
    thread.end()


def test_a_disk_that_hangs_keeps_nobody_longer_than_the_bound() -> None:
    """The first waits that long, the next not at all; what was given up is not done when it comes back."""
    thread, back, done = DiskThread("test"), threading.Event(), list[int]()
    with pytest.raises(BrickFault, match="within 0 s"):
        thread.call(back.wait, 0.3)
    began = monotonic()
    for _ in range(100):
        with pytest.raises(BrickFault):
            thread.call(lambda: done.append(1), 0.2)
    assert monotonic() - began < 10  # waiting for each call would take 20 s
    with pytest.raises(BrickFault):
        thread.call(lambda: done.append(2), 0.5)
    back.set()
    assert thread.call(lambda: list(done), 10) == []
    thread.end()
