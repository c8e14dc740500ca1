"""What is shown is what happened between two looks."""

import msgspec

from dwd.model.units import MIB
from dwd.wire.mount_counters import MountCounters, OperationTimes
from dwfs.diagnostics.activity import activity_between, lines_of
from dwfs.diagnostics.reports import Requester
from dwfs.diagnostics.root_cause import Evidence, judge
from tests.unit.dwfs.diagnostics.test_root_cause import look, operation


def test_rates_are_those_of_the_time_between() -> None:
    """The busiest first; who did nothing is not shown."""
    before = msgspec.structs.replace(
        look(),
        operations=(OperationTimes("read", (10, 5), 3.0, 0), OperationTimes("stat", (7,), 1.0, 0)),
        requesters=(Requester(5, "cat", 15, 3.0), Requester(6, "idle", 7, 1.0)),
        figures=MountCounters(read_bytes=MIB, cpu_s=1.0),
    )
    now = msgspec.structs.replace(
        before,
        clock=before.clock + 2,
        operations=(OperationTimes("read", (20, 15), 4.0, 0), OperationTimes("stat", (7,), 1.0, 0)),
        requesters=(Requester(5, "cat", 31, 3.5), Requester(6, "idle", 7, 1.0), Requester(0, "", 4, 0.5)),
        figures=MountCounters(read_bytes=5 * MIB, cpu_s=2.0, dirty_bytes=MIB),
    )
    told = activity_between(before, now)
    assert (told.each_second, told.read_each_second, told.cores) == (10.0, 2 * MIB, 0.5)
    (read,) = told.operations
    assert (read.name, read.each_second, read.milliseconds, read.waiting) == ("read", 10.0, 50.0, 0.5)
    assert [(one.pid, one.each_second) for one in told.processes] == [(5, 8.0), (0, 2.0)]
    head, *rows = lines_of(told)
    assert head == "10 operations/s, read 2.0 MiB/s, written 0.0 MiB/s, 1.0 MiB dirty, 50% CPU"
    assert [row.split()[0] for row in rows] == ["operation", "read", "process", "cat", "kernel"]


def test_what_a_program_calls_itself_does_no_harm() -> None:
    """Also where a machine reads it: whoever prints that is not to be fooled."""
    before = msgspec.structs.replace(look(), requesters=(Requester(5, "", 0, 0.0),))
    busy = msgspec.structs.replace(before, clock=before.clock + 1, requesters=(Requester(5, "\u202egnp.\x1b", 9, 1.0),))
    (process,) = activity_between(before, busy).processes
    assert process.name == r"\u202egnp.\x1b"
    slow = msgspec.structs.replace(operation(), program="\u202egnp.\x1b")
    (example,) = judge(Evidence(700.0, look(slow))).examples
    assert example.program == r"\u202egnp.\x1b"
