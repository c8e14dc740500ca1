"""What this process counts of the kernel's requests: one process is one mount, so each operation has one meter.

Rules (ADR 19): every request but FORGET and RELEASE is counted. One that is plain (quick, successful, nothing kept for
a trace) costs a look at the clock and two additions: it is booked with its run, with the thread and the time of the
last plain one that was sampled. All others are booked by themselves, and so is the first of a run. A run is one
request, and grows only while they come quickly.
"""

import math
import random
from bisect import bisect_left
from typing import Final

from dwd.wire.metric import SECONDS_BOUNDS
from dwd.wire.metrics_mount import OPERATIONS
from dwd.wire.mount_figures import OperationTimes
from dwfs.lately import LATELY
from dwfs.tracing import TRACER

_RUN_MAX: Final = 2048  # requests
_BUSY_S: Final = 0.01  # runs grow while one lasts less than this for each request that it might have had,
_RUN_S_MAX: Final = 0.5  # and less than this in all
_GROWTH: Final = 1.1


class Meter:
    """Of one operation. `left`, `plain`, `sample` and `failed` are changed in place, by dwfs.errno_map."""

    __slots__ = (
        "_began", "_counts", "_longest", "_next_is_drawn", "_seconds", "failed", "left", "operation", "plain", "sample",
    )  # fmt: skip

    def __init__(self, operation: str) -> None:
        self.left = 0  # requests that may yet begin in this run
        self.plain = 0  # that are not booked yet
        self.sample = 0, 0.0  # the thread and the seconds of one like them
        self.failed = 0
        self.operation: Final = operation
        self._began = -math.inf
        self._longest = 1  # that a run may be
        self._next_is_drawn = False  # the request behind the run; otherwise it has its chance yet
        self._counts = [0] * (len(SECONDS_BOUNDS) + 1)
        self._seconds = 0.0

    def begin_run(self, came: float) -> None:
        """With the request in hand, which came then (-inf: nobody notes that, so each is timed by itself).

        The length is drawn, lest it keep step with programs that take turns.
        """
        is_busy = came < self._began + min(_RUN_S_MAX, _BUSY_S * self._longest)
        self._longest = min(_RUN_MAX, math.ceil(self._longest * _GROWTH)) if is_busy else max(1, self._longest // 2)
        TRACER.begin(is_drawn=self._next_is_drawn)
        self._end_run()
        self._began = came
        most, undrawn = int(random.random() * self._longest), TRACER.undrawn()  # noqa: S311 - no secret
        self.left, self._next_is_drawn = min(most, undrawn), undrawn < most

    def read(self) -> OperationTimes:
        """As it is told; the run ends, and dwfs.lately knows who asked for it."""
        self._end_run()
        return OperationTimes(self.operation, tuple(self._counts), self._seconds, self.failed)

    def _end_run(self) -> None:
        if self.plain:
            self.book(*self.sample, self.plain)
        self.left, self.plain, self._next_is_drawn = 0, 0, False

    def book(self, thread: int, each_s: float, count: int = 1) -> None:
        """Requests are over."""
        self._counts[bisect_left(SECONDS_BOUNDS, each_s)] += count
        self._seconds += count * each_s
        LATELY.asked(thread, count, count * each_s)


class Traffic:
    """Bytes of files that the kernel was given, and gave."""

    __slots__ = ("read", "written")

    def __init__(self) -> None:
        self.read = 0
        self.written = 0


class Looks:
    """Into something that this process remembers."""

    __slots__ = ("hits", "misses")

    def __init__(self) -> None:
        self.hits = 0
        self.misses = 0


INODES: Final = Looks()
BLOCKS: Final = Looks()
DISK: Final = Looks()
METERS: Final = {operation: Meter(operation) for operation in OPERATIONS}
