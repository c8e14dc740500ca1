"""The cause is named, from made-up samples: each with one cause, and some with two."""

import msgspec
import pytest

from dwd.model.units import MIB
from dwd.wire.admin.delays import Delay, DelaySource
from dwd.wire.mount_counters import MountCounters
from dwfs.diagnostics.causes import TEXTS, Cause
from dwfs.diagnostics.reports import ROOM, Listing, MountDiagnostics, SlowOperation, TimeInterval
from dwfs.diagnostics.root_cause import Evidence, judge

NOW = 1000.0


def look(
    *slow: SlowOperation,
    late: tuple[TimeInterval, ...] = (),
    starved: tuple[TimeInterval, ...] = (),
    away: tuple[TimeInterval, ...] = (),
    listings: tuple[Listing, ...] = (),
) -> MountDiagnostics:
    """A mount that has been slow so."""
    return MountDiagnostics(
        clock=NOW,
        pid=7,
        data=b"/data",
        daemon=8,
        number=0,
        slow=slow,
        listings=listings,
        late=late,
        starved=starved,
        away=away,
        operations=(),
        requesters=(),
        figures=MountCounters(dirty_bytes=64 * MIB),
        exclusive=True,
    )


def operation(
    *waits: TimeInterval, began: float = 900.0, ended: float = 901.0, pid: int = 5, number: int = 9
) -> SlowOperation:
    """One of a second."""
    return SlowOperation("read", began, ended, pid, "cat", number, b"name", waits=waits)


def waiting(what: str) -> MountDiagnostics:
    """A mount that waited for one thing, for a second."""
    return look(operation(TimeInterval(900.0, 901.0, what)))


def delay(place: DelaySource, subject: str = "", began: float = 900.0, ended: float = 901.0) -> Delay:
    """Something the daemon waited for."""
    return Delay(place=place, subject=subject, ended=ended, seconds=ended - began)


LISTING = Listing(number=42, entries=1_200_000, pid=5, program="ls", ended=950.0, seconds=12.5, quick=12.5)
CASES: dict[Cause, tuple[Evidence, str]] = {
    "brick": (Evidence(700.0, waiting("Read"), delays=(delay("brick", "3"),)), "brick 3 is slow (once, 1.0 s)"),
    "log": (Evidence(700.0, waiting("Barrier"), delays=(delay("log"),)), "is slow to sync (once"),
    "region": (Evidence(700.0, waiting("Mutate"), delays=(delay("region", "oslo"),)), "region oslo"),
    "node": (Evidence(700.0, waiting("Mutate"), delays=(delay("node", "2"),)), "node 2, or the network to it"),
    "recall": (Evidence(700.0, waiting("Mutate"), delays=(delay("recall", "/b"),)), "recalled from /b"),
    "buffer": (
        Evidence(700.0, waiting(ROOM), delays=(delay("brick", "1"), delay("brick", "2"))),
        "write buffer was full (64 MiB dirty now)",
    ),
    "directory": (Evidence(700.0, look(listings=(LISTING,))), "by ls (5): inode 42, 1,200,000 entries, 12.5 s"),
    "cpu": (Evidence(700.0, look(operation(), starved=(TimeInterval(900.0, 903.0),))), "for 3.0 s in total"),
    "queue": (Evidence(700.0, look(late=(TimeInterval(900.0, 902.0),))), "in the kernel's queue"),
    "dwfs": (Evidence(700.0, look(operation())), "the time was spent in the mount process"),
    "dwd": (Evidence(700.0, waiting("Mutate"), delays=(delay("loop"),)), "the time was spent in the daemon (once"),
    "away": (
        Evidence(700.0, look(waiting("Read").slow[0], away=(TimeInterval(890.0, 902.0),))),
        "the daemon was offline",
    ),
}


@pytest.mark.parametrize("cause", TEXTS)
def test_each_cause_is_named(cause: Cause) -> None:
    """With its figures, and what to do."""
    evidence, said = CASES[cause]
    verdict = judge(evidence)
    assert (verdict.slow, verdict.cause) == (True, cause)
    assert said in verdict.summary
    assert "100% of the" in verdict.summary
    assert verdict.remedy


@pytest.mark.parametrize(
    ("what", "delays", "cause"),
    [
        ("Barrier", (delay("brick", "3"), delay("log")), "log"),  # no brick is asked for a barrier
        ("Store", (delay("node", "2"), delay("log", began=900.1)), "log"),  # which the node waited for, too
        ("Mutate", (delay("node"),), "node"),
        (ROOM, (delay("brick", "1"), delay("brick", "2", ended=900.2)), "brick"),  # one alone fills the buffer
        (ROOM, (delay("brick", "1"),), "brick"),
    ],
)
def test_of_several_things_one_explains_a_wait(what: str, delays: tuple[Delay, ...], cause: str) -> None:
    """The most certain first."""
    assert judge(Evidence(700.0, waiting(what), delays=delays)).cause == cause


def test_a_cluster_without_a_leader_is_said_to_have_none() -> None:
    """There is no node to be named."""
    assert "the cluster had no leader" in judge(Evidence(700.0, waiting("Mutate"), delays=(delay("node"),))).summary


def test_nothing_counts_twice() -> None:
    """The shares are the whole; what is not waited for is the mount's own."""
    slow = operation(TimeInterval(900.0, 900.3, "Read"))
    starved = (TimeInterval(900.3, 900.5),)
    verdict = judge(Evidence(700.0, look(slow, starved=starved), delays=(delay("brick", "3", 900.1, 950.0),)))
    assert {share.cause: share.seconds for share in verdict.shares} == {
        "dwfs": 0.5,
        "brick": 0.2,
        "cpu": 0.2,
        "dwd": 0.1,
    }


@pytest.mark.parametrize("place", ["log", "brick"])
def test_a_disk_is_not_blamed_for_the_core_that_its_thread_waited_for(place: DelaySource) -> None:
    """Calls of 10 ms are the disk's fault if there were cores; one of a second is in any case."""
    short = tuple(delay(place, "1", 900 + step / 100, 900 + (step + 1) / 100) for step in range(100))
    busy = msgspec.structs.replace(waiting("Store"), starved=(TimeInterval(890.0, 910.0),))
    assert judge(Evidence(700.0, busy, delays=short)).cause == "cpu"
    assert judge(Evidence(700.0, waiting("Store"), delays=short)).cause == place
    assert judge(Evidence(700.0, busy, delays=(delay(place, "1"),))).cause == place


def test_slow_pieces_of_a_large_listing_belong_to_it() -> None:
    """But for what explains them: a node that is far is slow for any directory."""
    page = msgspec.structs.replace(
        operation(TimeInterval(900.0, 900.4, "ReadDirectory"), number=42), operation="readdir"
    )
    listing = msgspec.structs.replace(LISTING, quick=0.0)
    evidence = Evidence(700.0, look(page, listings=(listing,)), delays=(delay("node", "2", 900.0, 900.2),))
    shares = {share.cause: share.seconds for share in judge(evidence).shares}
    assert shares == {"directory": 0.8, "node": 0.2}


def test_late_requests_wait_for_a_core_or_for_the_mount() -> None:
    """Both are told apart."""
    late = look(late=(TimeInterval(900.0, 902.0),), starved=(TimeInterval(900.0, 901.5),))
    assert {share.cause: share.seconds for share in judge(Evidence(700.0, late)).shares} == {"cpu": 1.5, "queue": 0.5}


def test_who_does_not_answer_is_named() -> None:
    """The mount, or its daemon."""
    assert judge(Evidence(0.0, None, mount="process 7, which is stopped")).cause == "dwfs"
    busy = msgspec.structs.replace(waiting("Mutate"), starved=(TimeInterval(890.0, 910.0),))
    daemon = judge(Evidence(700.0, busy, daemon="process 8, which is stopped"))
    assert daemon.cause == "dwd"
    assert "process 8, which is stopped" in daemon.summary


def test_only_what_was_asked_for_counts() -> None:
    """By process, by inode, by time; and what is quick is not slow."""
    evidence = Evidence(700.0, look(operation(pid=5, number=9), operation(pid=6, number=10), listings=(LISTING,)))
    assert judge(evidence).operations == 2
    assert judge(evidence, pid=6).operations == judge(evidence, inode=10).operations == 1
    assert judge(evidence, inode=42).cause == "directory"
    assert not judge(evidence, pid=4).slow
    assert not judge(Evidence(960.0, evidence.look)).slow


def test_many_that_are_a_little_slow_are_slow_together() -> None:
    """One of them is not."""
    brief = judge(Evidence(700.0, look(operation(ended=900.01))))
    assert (brief.slow, brief.summary) == (False, "nothing was slow: the longest operation took 10 ms")
    assert judge(Evidence(700.0, look())).summary == "nothing was slow"
    many = [operation(began=800.0 + n / 10, ended=800.02 + n / 10) for n in range(200)]
    assert judge(Evidence(700.0, look(*many))).slow


def test_a_long_listing_whose_slow_pieces_are_forgotten_is_blamed_on_nothing() -> None:
    """The mount remembers so many slow operations, and longer that there was a listing."""
    forgotten = msgspec.structs.replace(LISTING, quick=0.0)
    assert not judge(Evidence(900.0, look(listings=(forgotten,)))).slow
