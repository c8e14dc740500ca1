"""The checkers of the real-time workloads, tested without a cluster."""

import errno
import time
from pathlib import Path
from random import Random

import pytest

from tests.cluster.ledgers import Ledger, UncertainFile
from tests.cluster.mounted import Indeterminate, Journal, Mounted, Violation
from tests.harness.time_limits import HANG_S
from tests.mount.volume import wait_until


@pytest.fixture
def mounted(tmp_path: Path) -> Mounted:
    """A plain directory that stands in for a mount."""
    return Mounted(tmp_path)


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
    journal = Journal()
    with pytest.raises(FileNotFoundError), journal.operation("look", mounted, errno.ENOENT):
        raise FileNotFoundError(errno.ENOENT, "")
    with pytest.raises(Indeterminate), journal.operation("write", mounted):
        raise OSError(errno.EIO, "")
    with pytest.raises(Violation), journal.operation("create", mounted):
        raise FileExistsError(errno.EEXIST, "")
    assert journal.counts == {"look": 1}
    assert journal.failed == {"write EIO": 1, "create EEXIST": 1}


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
