"""The fault schedule and the workload's checkers, tested without a cluster."""

import errno
import time
from pathlib import Path
from random import Random

import pytest

from tests.cluster.fault_schedule import FaultKind, Topology, generate_schedule
from tests.cluster.ledgers import Ledger, UncertainFile
from tests.cluster.mounted import Indeterminate, Journal, Mounted, Violation
from tests.cluster.registers import Client, Registers
from tests.harness.time_limits import HANG_S
from tests.mount.volume import wait_until
from tests.simulation.linearizability import Operation
from tests.simulation.registers import Act

_SITE = Topology(5, (1, 2, 3), (3, 5), (4, 5))
_LONG_S = 1800.0


@pytest.fixture
def mounted(tmp_path: Path) -> Mounted:
    """A plain directory that stands in for a mount."""
    mounted = Mounted(tmp_path)
    mounted.mark_up()
    return mounted


def test_the_schedule_is_determined_by_the_seed() -> None:
    assert generate_schedule(7, _LONG_S, _SITE) == generate_schedule(7, _LONG_S, _SITE)
    assert generate_schedule(7, _LONG_S, _SITE) != generate_schedule(8, _LONG_S, _SITE)


def test_a_long_schedule_has_every_fault_kind_in_order_on_eligible_nodes() -> None:
    schedule = generate_schedule(1, _LONG_S, _SITE)
    assert {fault.kind for fault in schedule} == set(FaultKind)
    assert all(fault.node in _SITE.candidates(fault.kind) for fault in schedule)
    assert [fault.at for fault in schedule] == sorted(fault.at for fault in schedule)
    assert all(fault.other != fault.node for fault in schedule)
    assert all((sum(fault.flap_intervals) >= fault.lasts) == (fault.kind is FaultKind.FLAP) for fault in schedule)


@pytest.mark.parametrize(
    ("before", "after", "shown", "allowed"),
    [
        (b"abc", b"abcdef", b"abc", True),
        (b"abc", b"abcdef", b"abcde", True),
        (b"abc", b"abcdef", b"ab", False),
        (b"abc", b"abcdef", b"abcx", False),
        (b"aaaa", b"abba", b"abaa", True),
        (b"aaaa", b"abba", b"bbba", False),
        (None, b"abc", None, True),
        (None, b"abc", b"a", True),
        (b"abc", None, None, True),
        (b"abc", None, b"abc", True),
        (b"abc", None, b"ab", False),
        (b"abc", b"abd", None, False),
    ],
)
def test_a_failed_write_may_leave_only_old_new_or_partial_contents(
    before: bytes | None, after: bytes | None, shown: bytes | None, allowed: bool
) -> None:
    assert UncertainFile(before, after).allows(shown) == allowed


def test_errors_are_classified_as_results_indeterminate_or_violations(mounted: Mounted) -> None:
    """An unexpected errno is a violation, unless the mount went down during the operation."""
    journal = Journal()
    with pytest.raises(FileNotFoundError), journal.operation("look", mounted, errno.ENOENT):
        raise FileNotFoundError(errno.ENOENT, "")
    with pytest.raises(Indeterminate), journal.operation("write", mounted):
        raise OSError(errno.EIO, "")
    with pytest.raises(Violation), journal.operation("create", mounted):
        raise FileExistsError(errno.EEXIST, "")
    with pytest.raises(Indeterminate), journal.operation("create", mounted):
        _fail_while_going_down(mounted)
    assert journal.counts == {"look": 1}
    assert journal.failed == {"write EIO": 1, "create EEXIST": 2}


def _fail_while_going_down(mounted: Mounted) -> None:
    mounted.mark_down()
    raise FileExistsError(errno.EEXIST, "")


def test_resumption_counts_only_operations_started_after_the_fault(mounted: Mounted) -> None:
    """An operation that was already in progress may have committed before the fault."""
    journal, fault_time = Journal(), time.monotonic()
    journal.done[mounted.path] = [
        (fault_time - 1, fault_time + 0.1),
        (fault_time + 0.5, fault_time + 2),
        (fault_time + 2, fault_time + 2.5),
    ]
    assert journal.resumed_after(fault_time, mounted) == pytest.approx(2.0)
    assert journal.resumed_after(fault_time + 3, mounted) is None


def test_a_ledger_detects_lost_changed_and_unexpected_files(mounted: Mounted) -> None:
    """It reports nothing on an intact file system."""
    journal = Journal()
    ledger = Ledger("w", journal, [mounted], Random(1))
    ledger.start()
    wait_until(lambda: len(ledger.confirmed) >= 10 or journal.violations, "the ledger has written files")
    ledger.stop()
    assert ledger.has_ended(HANG_S)
    assert journal.violations == []
    ledger.check(mounted.path)
    name = next(iter(ledger.confirmed))
    path = mounted.path / "w" / name
    content = path.read_bytes()
    for damage in (
        path.unlink,
        lambda: path.write_bytes(content[:-1]),
        lambda: path.write_bytes(bytes([content[0] ^ 1]) + content[1:]),
    ):
        damage()
        with pytest.raises(Violation):
            ledger.check(mounted.path)
        path.write_bytes(content)
    ledger.check(mounted.path)
    path.with_name("more").touch()
    with pytest.raises(Violation):
        ledger.check(mounted.path)


def test_the_register_checker_accepts_real_histories_and_rejects_a_stale_read(mounted: Mounted) -> None:
    journal, registers = Journal(), Registers()
    registers.begin(mounted.path)
    clients = [Client(f"c{number}", journal, mounted, registers, Random(number)) for number in range(2)]
    for client in clients:
        client.start()
    time.sleep(0.5)
    for client in clients:
        client.stop()
        assert client.has_ended(HANG_S)
    assert registers.evaluate(journal) == 0
    assert journal.violations == []
    registers.note("r9-9", Operation(1, 2, Act.PUT, 5, 0, None))
    registers.note("r9-9", Operation(3, 4, Act.PUT, 6, 0, None))
    registers.note("r9-9", Operation(5, 6, Act.GET, 0, 0, 5))
    registers.evaluate(journal)
    assert len(journal.violations) == 1
