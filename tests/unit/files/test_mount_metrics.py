"""What mounts tell, as the node's page has it."""

from dwd.files.mount_metrics import MountMetricsAggregator
from dwd.host.wall_clock import SystemClock
from dwd.model.ids import SessionId
from dwd.wire import metrics_mount as m
from dwd.wire.messages import Measured
from dwd.wire.metric import OTHER, SECONDS_BOUNDS, Distribution, LabelValues, Metric, Value
from dwd.wire.mount_counters import MountCounters, OperationTimes

ONE, TWO = SessionId(b"1" * 16), SessionId(b"2" * 16)
BUCKETS = len(SECONDS_BOUNDS) + 1


def report(reads: int, seconds: float = 0.0, read_bytes: int = 0, failed: int = 0) -> Measured:
    """Of a mount that was asked to read so often."""
    counts = (reads, *(0,) * (BUCKETS - 1))
    times = (OperationTimes("read", counts, seconds, failed), OperationTimes("fly", counts, seconds, 0))
    return Measured(times, MountCounters(read_bytes=read_bytes, dirty_bytes=7))


def series(measures: MountMetricsAggregator, metric: Metric) -> dict[LabelValues, Value]:
    """What one metric is now."""
    return dict(next(reading.series for reading in measures.readings() if reading.metric is metric))


def test_sums_do_not_fall_when_a_mount_goes() -> None:
    """What a mount has counted stays counted; its own series end with it."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    measures.tell(ONE, "/a", report(2, 0.5, read_bytes=10))
    measures.tell(TWO, "/b", report(3, 0.25, read_bytes=5, failed=1))
    measures.tell(ONE, "/a", report(4, 1.0, read_bytes=11))
    measures.forget(ONE)
    read = series(measures, m.FUSE_SECONDS)["read",]
    assert isinstance(read, Distribution)
    assert (sum(read.counts), read.total) == (7, 1.25)
    assert series(measures, m.FUSE_READ) == {(): 16}
    assert series(measures, m.FUSE_ERRORS)["read",] == 1
    assert series(measures, m.MOUNT_OPERATIONS) == {("/b",): 3}


def test_what_mounts_remember_is_summed() -> None:
    """Over all that there were."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    measures.tell(ONE, "/a", Measured((), MountCounters(inode_hits=5, block_misses=1)))
    measures.tell(ONE, "/a", Measured((), MountCounters(inode_hits=7, block_misses=1)))
    measures.forget(ONE)
    measures.tell(TWO, "/b", Measured((), MountCounters(inode_hits=1, inode_misses=2, disk_hits=3)))
    lookups = {("inodes", "hit"): 8, ("inodes", "miss"): 2, ("blocks", "hit"): 0, ("blocks", "miss"): 1}
    assert series(measures, m.CACHE_LOOKUPS) == lookups | {("disk", "hit"): 3, ("disk", "miss"): 0}


def test_an_operation_that_is_not_known_is_passed_over() -> None:
    """A newer mount may count more than this daemon shows."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    measures.tell(ONE, "/a", report(2))
    assert set(series(measures, m.FUSE_SECONDS)) == {(name,) for name in m.OPERATIONS}
    assert series(measures, m.MOUNT_OPERATIONS) == {("/a",): 2}


def test_a_report_that_falls_takes_nothing_back() -> None:
    """A counter only rises, whatever a mount says."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    measures.tell(ONE, "/a", report(5, 5.0, read_bytes=5, failed=5))
    measures.tell(ONE, "/a", report(1, 1.0))
    read = series(measures, m.FUSE_SECONDS)["read",]
    assert isinstance(read, Distribution)
    assert (read.counts[0], read.total) == (5, 5.0)


def test_many_mounts_share_a_series() -> None:
    """Beyond a bound they are summed under one label, so no series is without limit."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    for number in range(m.MOUNTS_MAX + 10):
        measures.tell(SessionId(number.to_bytes(16)), f"/mnt/{number}", report(1))
    operations = series(measures, m.MOUNT_OPERATIONS)
    assert len(operations) == m.MOUNTS_MAX + 1
    assert operations[OTHER,] == 10
    assert series(measures, m.MOUNT_DIRTY)[OTHER,] == 70


def test_no_report_makes_a_sum_that_cannot_be_told() -> None:
    """Counts that rise and fall used to outgrow 64 bits, and whoever then asked for them ended the daemon."""
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    for count in ((1 << 63) - 1, 0) * 4:
        measures.tell(ONE, "/a", report(count, read_bytes=count, failed=count))
    assert max(*measures.counts(["read"]), measures.totals().read, measures.totals().failed) < 1 << 63


def test_the_first_report_of_a_resumed_session_has_no_new_requests():
    measures = MountMetricsAggregator(SystemClock(), 5.0)
    measures.tell(ONE, "/a", report(30, 0.5, failed=20), is_resumed=True)
    assert measures.take_requests() == {}
    measures.tell(ONE, "/a", report(32, 0.6, failed=21), is_resumed=True)
    for totals in (measures.take_requests(), measures.recent()):
        assert sum(one.failed for one in totals.values()) == 1
    assert measures.totals().failed == 21
