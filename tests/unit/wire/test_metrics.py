"""The registry of metrics: what each must have, and that nothing is in it that nobody counts."""

import pytest

from dwd.model.invariants import InvariantViolated
from dwd.wire.metric import SECONDS_BOUNDS, Kind, Label, counter, gauge
from dwd.wire.metrics import METRICS
from dwd.wire.metrics_mount import OPERATIONS
from dwfs.fuse.allocation_operations import AllocationOperations
from dwfs.fuse.lock_operations import LockOperations
from dwfs.fuse.operations import Operations


@pytest.mark.parametrize("name", ["dwfs_reads", "reads_total", "dwfs_Reads_total", "dwfs_reads-ms_total"])
def test_a_wrong_name_is_no_metric(name: str) -> None:
    """A counter ends in _total, and all begin with ours: else the process does not start."""
    with pytest.raises(InvariantViolated):
        counter(name, "Something.")


def test_a_gauge_is_no_counter() -> None:
    """Nothing else ends as a counter does, nor goes without a help text."""
    with pytest.raises(InvariantViolated):
        gauge("dwfs_reads_total", "Something.")
    with pytest.raises(InvariantViolated):
        gauge("dwfs_reads", "")


def test_labels_are_bounded() -> None:
    """Labels that allow too many series make no metric."""
    gauge("dwfs_reads", "Something.", Label("brick", most=1024))
    with pytest.raises(InvariantViolated):
        gauge("dwfs_reads", "Something.", Label("brick", most=512), Label("state", ("a", "b", "c")))


def test_units_are_base_units() -> None:
    """Bytes and seconds, and nothing of a thousandth of them; a histogram is of seconds."""
    for metric in METRICS.values():
        words = metric.name.split("_")
        assert not {"ms", "us", "milliseconds", "kib", "mib", "kb", "mb", "percent"}.intersection(words), metric.name
        if metric.kind is Kind.HISTOGRAM:
            assert metric.unit == "seconds"


def test_buckets_fit_what_is_measured() -> None:
    """From 50 microseconds to 10 seconds, rising."""
    assert (SECONDS_BOUNDS[0], SECONDS_BOUNDS[-1]) == (50e-6, 10.0)
    assert list(SECONDS_BOUNDS) == sorted(set(SECONDS_BOUNDS))


def test_operations_are_those_of_the_mount() -> None:
    """Each name is a handler that is metered, and each such handler has its name here."""
    handlers = vars(Operations) | vars(AllocationOperations) | vars(LockOperations)
    metered = {name for name, value in handlers.items() if hasattr(value, "__wrapped__")}
    assert metered == set(OPERATIONS)
