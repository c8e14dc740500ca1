import os
import platform
from itertools import pairwise
from pathlib import Path

import pytest

from dwd.host.wall_clock import FileClock
from dwfs.engine.timestamps import stamp

_KERNEL = tuple(int(part) for part in platform.release().split("-")[0].split(".")[:2])


def test_files_and_their_clock_have_one_order(tmp_path: Path) -> None:
    """What the kernel stamps between two looks at the clock lies between them, also when all three fall in one tick."""
    clock, touched = FileClock(), tmp_path / "touched"
    touched.touch()
    for _ in range(200):
        before = clock.now_ns()
        os.utime(touched)
        assert before <= touched.stat().st_mtime_ns <= clock.now_ns()


@pytest.mark.skipif(_KERNEL < (6, 13), reason="its files have the time of the last tick")
def test_two_clocks_never_show_one_time() -> None:
    """The mount and the daemon stamp the same file: what the one does after the other is seen to have changed it."""
    clock = FileClock()
    times = [look() for _ in range(2000) for look in (clock.now_ns, stamp)]
    assert all(earlier < later for earlier, later in pairwise(times))
