"""DiskThread: ordering of calls, and timeouts when the disk hangs."""

import threading
from functools import partial
from unittest.mock import patch

import pytest

from dwd.model.errors import BrickFault
from dwd.system.host.disk_thread import DiskThread
from tests.harness.time_limits import HANG_S


def test_submitted_calls_run_in_order() -> None:
    """A waiting caller gets the result or the exception."""
    thread, done = DiskThread("test"), list[int]()
    for number in range(5):
        thread.submit(partial(done.append, number))
    assert thread.call(lambda: len(done), 10) == 5
    assert done == [0, 1, 2, 3, 4]
    with pytest.raises(ZeroDivisionError):
        thread.call(lambda: 1 // 0, 10)
    thread.end()


def test_a_hung_disk_blocks_no_caller_longer_than_the_timeout() -> None:
    """The first caller waits for the timeout and later ones fail at once. Abandoned calls never run."""
    thread, recovered, done = DiskThread("test"), threading.Event(), list[int]()
    hangs = threading.Event()
    thread.submit(lambda: (hangs.set(), recovered.wait()))
    assert hangs.wait(HANG_S)
    with pytest.raises(BrickFault, match="within 0 s"):
        thread.call(lambda: done.append(0), 0.3)
    with patch.object(thread, "submit", side_effect=AssertionError("the caller waits")), pytest.raises(BrickFault):
        thread.call(lambda: done.append(1), 0.2)
    recovered.set()
    assert thread.call(lambda: list(done), HANG_S) == []
    thread.end()
