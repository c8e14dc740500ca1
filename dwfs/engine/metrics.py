"""Request metrics of the mount process, with one meter per operation (ADR 13).

Every request except FORGET and RELEASE is counted. A *plain* request (fast, successful and without trace state) costs
one clock read and two additions. Plain requests are recorded in bulk at the end of their *run*, using the thread and
latency of the last one sampled. All other requests, and the first of each run, are recorded individually. A run starts
as one request and grows only while requests arrive quickly.
"""

import math
import random
from bisect import bisect_left
from typing import Final

from dwd.wire.metric import SECONDS_BOUNDS
from dwd.wire.metrics_mount import OPERATIONS
from dwd.wire.mount_counters import OperationTimes
from dwfs.client.tracing import TRACER
from dwfs.diagnostics.slow_ops import SLOW_OP_HISTORY

_RUN_MAX: Final = 2048  # requests
_BUSY_S: Final = 0.01  # runs grow while one lasts less than this per request of its maximum length,
_RUN_S_MAX: Final = 0.5  # and less than this in total
_GROWTH: Final = 1.1


class Meter:
    """Metrics of one operation. dwfs.fuse.errno_map updates `left`, `plain`, `sample` and `failed` directly."""

    __slots__ = (
        "_began", "_counts", "_longest", "_next_is_sampled", "_seconds", "failed", "left", "operation", "plain",
        "sample",
    )  # fmt: skip

    def __init__(self, operation: str) -> None:
        self.left = 0  # requests remaining in this run
        self.plain = 0  # plain requests not yet recorded
        self.sample = 0, 0.0  # thread and latency of a representative one
        self.failed = 0
        self.operation: Final = operation
        self._began = -math.inf
        self._longest = 1  # maximum length of a run
        self._next_is_sampled = False  # the request after this run is traced; otherwise it is sampled normally
        self._counts = [0] * (len(SECONDS_BOUNDS) + 1)
        self._seconds = 0.0

    def begin_run(self, arrived_at: float) -> None:
        """Start a run with the current request, which arrived at `arrived_at`.

        If arrival times are not recorded, `arrived_at` is -inf and each request is timed individually. The run length
        is random, so that it does not synchronize with programs that alternate.
        """
        is_busy = arrived_at < self._began + min(_RUN_S_MAX, _BUSY_S * self._longest)
        self._longest = min(_RUN_MAX, math.ceil(self._longest * _GROWTH)) if is_busy else max(1, self._longest // 2)
        TRACER.begin(force_sample=self._next_is_sampled)
        self._end_run()
        self._began = arrived_at
        run_length, unsampled = int(random.random() * self._longest), TRACER.unsampled_requests()  # noqa: S311  # not security-sensitive
        self.left, self._next_is_sampled = min(run_length, unsampled), unsampled < run_length

    def read(self) -> OperationTimes:
        """End the current run, which updates the per-thread load in `slow_ops`, and return the metrics."""
        self._end_run()
        return OperationTimes(self.operation, tuple(self._counts), self._seconds, self.failed)

    def _end_run(self) -> None:
        if self.plain:
            self.record(*self.sample, self.plain)
        self.left, self.plain, self._next_is_sampled = 0, 0, False

    def record(self, thread: int, each_s: float, count: int = 1) -> None:
        """Record `count` finished requests of one thread that took `each_s` seconds each."""
        self._counts[bisect_left(SECONDS_BOUNDS, each_s)] += count
        self._seconds += count * each_s
        SLOW_OP_HISTORY.add_load(thread, count, count * each_s)


class Traffic:
    """Bytes of file data read and written by the kernel."""

    __slots__ = ("read", "written")

    def __init__(self) -> None:
        self.read = 0
        self.written = 0


class CacheHitCounter:
    """Hit and miss counters of one cache."""

    __slots__ = ("hits", "misses")

    def __init__(self) -> None:
        self.hits = 0
        self.misses = 0


class DiskCacheCounter(CacheHitCounter):
    """The counters of the disk cache."""

    __slots__ = ("data_bytes", "errors", "warmed_bytes")

    def __init__(self) -> None:
        super().__init__()
        self.data_bytes = 0
        self.errors = 0
        self.warmed_bytes = 0


class NativeReadCounter:
    """The reads that native threads have answered, and those that they have given back."""

    __slots__ = ("bytes", "reads", "returned")

    def __init__(self) -> None:
        self.reads = 0
        self.bytes = 0
        self.returned = 0


NATIVE: Final = NativeReadCounter()
INODES: Final = CacheHitCounter()
BLOCKS: Final = CacheHitCounter()
DISK: Final = DiskCacheCounter()
METERS: Final = {operation: Meter(operation) for operation in OPERATIONS}
