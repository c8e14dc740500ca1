"""Activity rates computed from two samples."""

import msgspec

from dwd.model.units import MIB
from dwd.wire.mount_counters import MountCounters, OperationTimes
from dwfs.diagnostics.activity import activity_between, lines_of
from dwfs.diagnostics.reports import Requester
from dwfs.diagnostics.root_cause import Evidence, diagnose
from tests.unit.dwfs.diagnostics.samples import operation, sample


def test_rates_cover_the_interval_between_samples() -> None:
    """The busiest entries come first, and idle ones are omitted."""
    before = msgspec.structs.replace(
        sample(),
        operations=(OperationTimes("read", (10, 5), 3.0, 0), OperationTimes("stat", (7,), 1.0, 0)),
        requesters=(Requester(5, "cat", 15, 3.0), Requester(6, "idle", 7, 1.0)),
        counters=MountCounters(read_bytes=MIB, cpu_s=1.0),
    )
    now = msgspec.structs.replace(
        before,
        clock=before.clock + 2,
        operations=(OperationTimes("read", (20, 15), 4.0, 0), OperationTimes("stat", (7,), 1.0, 0)),
        requesters=(Requester(5, "cat", 31, 3.5), Requester(6, "idle", 7, 1.0), Requester(0, "", 4, 0.5)),
        counters=MountCounters(read_bytes=5 * MIB, cpu_s=2.0, dirty_bytes=MIB),
    )
    activity = activity_between(before, now)
    assert (activity.each_second, activity.read_each_second, activity.cores) == (10.0, 2 * MIB, 0.5)
    (read,) = activity.operations
    assert (read.name, read.each_second, read.milliseconds, read.waiting) == ("read", 10.0, 50.0, 0.5)
    assert [(rate.pid, rate.each_second) for rate in activity.processes] == [(5, 8.0), (0, 2.0)]
    head, *rows = lines_of(activity)
    assert head == "10 operations/s, read 2.0 MiB/s, written 0.0 MiB/s, 1.0 MiB dirty, 50% CPU"
    assert [row.split()[0] for row in rows] == ["operation", "read", "process", "cat", "kernel"]


def test_control_characters_in_a_program_name_are_escaped() -> None:
    """This includes machine-readable output, which may be printed later."""
    before = msgspec.structs.replace(sample(), requesters=(Requester(5, "", 0, 0.0),))
    busy = msgspec.structs.replace(before, clock=before.clock + 1, requesters=(Requester(5, "\u202egnp.\x1b", 9, 1.0),))
    (process,) = activity_between(before, busy).processes
    assert process.name == r"\u202egnp.\x1b"
    slow = msgspec.structs.replace(operation(), program="\u202egnp.\x1b")
    (example,) = diagnose(Evidence(700.0, sample(slow))).examples
    assert example.program == r"\u202egnp.\x1b"
