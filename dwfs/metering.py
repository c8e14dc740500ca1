"""What this process counts of the kernel's requests: one process is one mount, so each operation has one meter.

Rules: a request costs two looks at the clock and a place in a list. Times are sorted into buckets and added up many at
once, by C, when a list is full or somebody reads: between two requests the core's caches are cold, and each line of
Python costs three times what it does in a loop.
"""

from bisect import bisect_right
from typing import Final

from dwd.wire.messages import OperationTimes
from dwd.wire.metric import SECONDS_BOUNDS
from dwd.wire.metrics_mount import OPERATIONS
from dwfs.lately import LATELY

TIMES_MAX: Final = 256  # of one thread, that are not counted yet
_THREADS_MAX: Final = 16  # that have such times


class Meter:
    """Of one operation. `uncounted` and `failed` are changed in place, by dwfs.errno_map."""

    __slots__ = ("_counts", "_seconds", "failed", "operation", "uncounted")

    def __init__(self, operation: str) -> None:
        self.operation: Final = operation
        self.uncounted: Final[dict[int, list[float]]] = {}  # seconds, by the thread that asked
        self.failed = 0
        self._counts = [0] * (len(SECONDS_BOUNDS) + 1)
        self._seconds = 0.0

    def room_for(self, thread: int) -> list[float]:
        """An empty list in `uncounted`, for a thread that has none, or a full one."""
        if thread in self.uncounted or len(self.uncounted) >= _THREADS_MAX:
            self._count()
        return self.uncounted.setdefault(thread, [])

    def read(self) -> OperationTimes:
        """As it is told; from now on dwfs.lately knows who asked for it, too."""
        self._count()
        return OperationTimes(self.operation, tuple(self._counts), self._seconds, self.failed)

    def _count(self) -> None:
        times: list[float] = []
        for thread, own in self.uncounted.items():
            LATELY.asked(thread, len(own), sum(own))
            times += own
        self.uncounted.clear()
        self._seconds += sum(times)
        times.sort()
        below = 0
        for bucket, bound in enumerate(SECONDS_BOUNDS):
            within = bisect_right(times, bound)
            self._counts[bucket] += within - below
            below = within
        self._counts[-1] += len(times) - below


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
METERS: Final = {operation: Meter(operation) for operation in OPERATIONS}
