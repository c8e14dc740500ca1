"""Root cause analysis on synthetic samples with one or two causes."""

import msgspec
import pytest

from dwd.wire.admin.delays import Delay, DelaySource
from dwfs.diagnostics.causes import TEXTS, Cause
from dwfs.diagnostics.reports import BUFFER_SPACE, Listing, MountDiagnostics, TimeInterval
from dwfs.diagnostics.root_cause import Evidence, diagnose
from tests.unit.dwfs.diagnostics.samples import operation, sample


def waiting(reason: str) -> MountDiagnostics:
    """Return the diagnostics of a mount that waited one second for one reason."""
    return sample(operation(TimeInterval(900.0, 901.0, reason)))


def delay(source: DelaySource, subject: str = "", began: float = 900.0, ended: float = 901.0) -> Delay:
    """Return a delay that the daemon recorded."""
    return Delay(place=source, subject=subject, ended=ended, seconds=ended - began)


LISTING = Listing(number=42, entries=1_200_000, pid=5, program="ls", ended=950.0, seconds=12.5, quick=12.5)
CASES: dict[Cause, tuple[Evidence, str]] = {
    "brick": (Evidence(700.0, waiting("Read"), delays=(delay("brick", "3"),)), "brick 3 is slow (once, 1.0 s)"),
    "log": (Evidence(700.0, waiting("Barrier"), delays=(delay("log"),)), "is slow to sync (once"),
    "region": (Evidence(700.0, waiting("Mutate"), delays=(delay("region", "oslo"),)), "region oslo"),
    "node": (Evidence(700.0, waiting("Mutate"), delays=(delay("node", "2"),)), "node 2, or the network to it"),
    "recall": (Evidence(700.0, waiting("Mutate"), delays=(delay("recall", "/b"),)), "recalled from /b"),
    "buffer": (
        Evidence(700.0, waiting(BUFFER_SPACE), delays=(delay("brick", "1"), delay("brick", "2"))),
        "write buffer was full (64 MiB dirty now)",
    ),
    "directory": (Evidence(700.0, sample(listings=(LISTING,))), "by ls (5): inode 42, 1,200,000 entries, 12.5 s"),
    "cpu": (Evidence(700.0, sample(operation(), starved=(TimeInterval(900.0, 903.0),))), "for 3.0 s in total"),
    "queue": (Evidence(700.0, sample(late=(TimeInterval(900.0, 902.0),))), "in the kernel's queue"),
    "dwfs": (Evidence(700.0, sample(operation())), "the time was spent in the mount process"),
    "dwd": (Evidence(700.0, waiting("Mutate"), delays=(delay("loop"),)), "the time was spent in the daemon (once"),
    "away": (
        Evidence(700.0, sample(waiting("Read").slow[0], offline=(TimeInterval(890.0, 902.0),))),
        "the daemon was offline",
    ),
}


@pytest.mark.parametrize("cause", TEXTS)
def test_each_cause_is_named(cause: Cause) -> None:
    """The verdict includes the measurements and a remedy."""
    evidence, message = CASES[cause]
    verdict = diagnose(evidence)
    assert (verdict.slow, verdict.cause) == (True, cause)
    assert message in verdict.summary
    assert "100% of the" in verdict.summary
    assert verdict.remedy


@pytest.mark.parametrize(
    ("reason", "delays", "cause"),
    [
        ("Barrier", (delay("brick", "3"), delay("log")), "log"),  # a barrier involves no brick
        ("Store", (delay("node", "2"), delay("log", began=900.1)), "log"),  # the node also waited for the log
        ("Mutate", (delay("node"),), "node"),
        (
            BUFFER_SPACE,
            (delay("brick", "1"), delay("brick", "2", ended=900.2)),
            "brick",
        ),  # one slow brick is enough to fill the buffer
        (BUFFER_SPACE, (delay("brick", "1"),), "brick"),
    ],
)
def test_a_wait_is_attributed_to_the_most_certain_cause(reason: str, delays: tuple[Delay, ...], cause: str) -> None:
    assert diagnose(Evidence(700.0, waiting(reason), delays=delays)).cause == cause


def test_a_delay_without_a_node_is_reported_as_no_leader() -> None:
    assert "the cluster had no leader" in diagnose(Evidence(700.0, waiting("Mutate"), delays=(delay("node"),))).summary


def test_no_time_is_counted_twice() -> None:
    """The shares add up to the total, and time outside any wait is attributed to the mount."""
    slow = operation(TimeInterval(900.0, 900.3, "Read"))
    starved = (TimeInterval(900.3, 900.5),)
    verdict = diagnose(Evidence(700.0, sample(slow, starved=starved), delays=(delay("brick", "3", 900.1, 950.0),)))
    assert {share.cause: share.seconds for share in verdict.shares} == {
        "dwfs": 0.5,
        "brick": 0.2,
        "cpu": 0.2,
        "dwd": 0.1,
    }


@pytest.mark.parametrize("source", ["log", "brick"])
def test_a_disk_is_not_blamed_for_cpu_starvation(source: DelaySource) -> None:
    """Calls of 10 ms are the disk's fault only if a core was available; a call of one second always is."""
    short = tuple(delay(source, "1", 900 + step / 100, 900 + (step + 1) / 100) for step in range(100))
    busy = msgspec.structs.replace(waiting("Store"), starved=(TimeInterval(890.0, 910.0),))
    assert diagnose(Evidence(700.0, busy, delays=short)).cause == "cpu"
    assert diagnose(Evidence(700.0, waiting("Store"), delays=short)).cause == source
    assert diagnose(Evidence(700.0, busy, delays=(delay(source, "1"),))).cause == source


def test_slow_pages_of_a_large_listing_are_blamed_on_the_directory() -> None:
    """Time with another cause is excluded: a distant node is slow for any directory."""
    page = msgspec.structs.replace(
        operation(TimeInterval(900.0, 900.4, "ReadDirectory"), number=42), operation="readdir"
    )
    listing = msgspec.structs.replace(LISTING, quick=0.0)
    evidence = Evidence(700.0, sample(page, listings=(listing,)), delays=(delay("node", "2", 900.0, 900.2),))
    shares = {share.cause: share.seconds for share in diagnose(evidence).shares}
    assert shares == {"directory": 0.8, "node": 0.2}


def test_late_requests_are_split_between_cpu_and_queue() -> None:
    late = sample(late=(TimeInterval(900.0, 902.0),), starved=(TimeInterval(900.0, 901.5),))
    assert {share.cause: share.seconds for share in diagnose(Evidence(700.0, late)).shares} == {
        "cpu": 1.5,
        "queue": 0.5,
    }


def test_an_unresponsive_mount_or_daemon_is_named() -> None:
    assert diagnose(Evidence(0.0, None, mount="process 7, which is stopped")).cause == "dwfs"
    busy = msgspec.structs.replace(waiting("Mutate"), starved=(TimeInterval(890.0, 910.0),))
    daemon = diagnose(Evidence(700.0, busy, daemon="process 8, which is stopped"))
    assert daemon.cause == "dwd"
    assert "process 8, which is stopped" in daemon.summary


def test_operations_are_filtered_by_process_inode_and_time() -> None:
    evidence = Evidence(700.0, sample(operation(pid=5, number=9), operation(pid=6, number=10), listings=(LISTING,)))
    assert diagnose(evidence).operations == 2
    assert diagnose(evidence, pid=6).operations == diagnose(evidence, inode=10).operations == 1
    assert diagnose(evidence, inode=42).cause == "directory"
    assert not diagnose(evidence, pid=4).slow
    assert not diagnose(Evidence(960.0, evidence.snapshot)).slow


def test_many_slightly_slow_operations_add_up_to_slow() -> None:
    """A single one does not."""
    brief = diagnose(Evidence(700.0, sample(operation(ended=900.01))))
    assert (brief.slow, brief.summary) == (False, "nothing was slow: the longest operation took 10 ms")
    assert diagnose(Evidence(700.0, sample())).summary == "nothing was slow"
    many = [operation(began=800.0 + n / 10, ended=800.02 + n / 10) for n in range(200)]
    assert diagnose(Evidence(700.0, sample(*many))).slow


def test_a_listing_without_recorded_slow_pages_is_not_slow() -> None:
    """The mount keeps a limited number of slow operations, and remembers listings for longer."""
    forgotten = msgspec.structs.replace(LISTING, quick=0.0)
    assert not diagnose(Evidence(900.0, sample(listings=(forgotten,)))).slow
