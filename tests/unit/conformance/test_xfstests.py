"""Running xfstests' `check`: parsing verdicts, killing hung tests and resuming runs."""

import os
import time
from pathlib import Path

import pytest

from tests.conformance.outcomes import Outcomes, open_outcomes
from tests.conformance.suites import Task
from tests.conformance.xfstests import CheckHung, lines_of, run_check, summarize, verdicts
from tests.harness.time_limits import HANG_S

OUTPUT = """\
FSTYP         -- fuse
generic/001 3s ...  2s
generic/002       [expunged]
generic/003       [not run] Reflink not supported by scratch filesystem type: fuse
generic/1004 - output mismatch (see /somewhere/results//generic/1004.out.bad)
    --- tests/generic/1004.out
Passed all 4 tests
"""
CHECK = """\
#!/bin/bash
# Stands in for the suite's: runs what is not excluded.
for test in 001 002 003; do
    grep -q "generic/$test" "$2" && { echo "generic/$test [expunged]"; continue; }
    printf "generic/$test "
    [ $test = 002 ] && sleep 600
    echo " 1s"
done
exit ${3#-}
"""


def task(tmp_path: Path, outcomes: Outcomes, status: int = 0) -> Task:
    """Return a task for run_check(); `status` is the exit status of the fake `check`."""
    return Task(tmp_path, tmp_path, tmp_path, (f"-{status}",), 1, 1, lambda _: None, outcomes)


@pytest.fixture(name="tree")
def make_tree(tmp_path: Path) -> Path:
    """A suite of three tests, of which the second hangs."""
    (tmp_path / "check").write_text(CHECK, encoding="ascii")
    (tmp_path / "check").chmod(0o755)
    return tmp_path


def test_each_test_that_ran_or_was_skipped_gets_a_verdict() -> None:
    """The diff of a failed test is displayed and is not parsed as a verdict."""
    shown: list[str] = []
    found = dict(verdicts(OUTPUT.splitlines(), shown.append))
    assert list(found) == ["generic/001", "generic/003", "generic/1004"]
    assert shown == ["    --- tests/generic/1004.out"]
    outcomes = open_outcomes(None, "xfstests", "aaa")
    for test, verdict in found.items():
        outcomes.add(test, verdict)
    outcomes.find("fsck: lost")
    result = summarize(outcomes)
    assert (result.run, [test for test, _ in result.failed], len(result.skipped)) == (2, ["generic/1004"], 1)
    assert result.findings == ("fsck: lost",)


def test_a_hung_test_is_killed_and_counts_as_failed(tree: Path) -> None:
    """The tests after it still run."""
    outcomes = open_outcomes(tree / "outcomes", "xfstests", "aaa")
    began = time.monotonic()
    assert not run_check(tree, task(tree, outcomes), 0.5)
    assert run_check(tree, task(tree, outcomes), HANG_S)
    assert time.monotonic() - began < HANG_S
    result = summarize(outcomes)
    assert (result.run, [test for test, _ in result.failed]) == (3, ["generic/002"])
    assert "sleep in " in result.failed[0][1]
    assert not result.findings


def test_a_failed_test_is_rerun_only_on_another_commit(tree: Path) -> None:
    """This lets a run that is interrupted repeatedly still finish."""
    for commit in ("aaa", "aaa"):
        outcomes = open_outcomes(tree / "outcomes", "xfstests", commit)
        outcomes.add("generic/001", "- output mismatch")
        outcomes.add("generic/002", "1s")
        assert run_check(tree, task(tree, outcomes), 5)
        assert [test for test, _ in summarize(outcomes).failed] == ["generic/001"]
    outcomes = open_outcomes(tree / "outcomes", "xfstests", "bbb")
    assert run_check(tree, task(tree, outcomes), 5)
    assert summarize(outcomes).is_clean
    assert outcomes.commits() == ["aaa", "bbb"]


def test_a_run_is_not_clean_if_check_exits_with_an_error(tree: Path) -> None:
    """It may exit before all tests have run, with no failed verdict."""
    outcomes = open_outcomes(None, "xfstests", "aaa")
    outcomes.add("generic/002", "1s")
    assert run_check(tree, task(tree, outcomes, 1), 5)
    assert summarize(outcomes).findings == ("check ended with 1, and no test had failed",)


def test_a_hang_between_tests_is_attributed_to_check() -> None:
    read_fd, write_fd = os.pipe()
    with open(read_fd, "rb") as reading, open(write_fd, "wb", buffering=0) as writing:
        writing.write(b"generic/001 1s\nchecking")
        lines = lines_of(reading.fileno(), 0.05)
        assert next(lines) == "generic/001 1s"
        with pytest.raises(CheckHung) as caught:
            next(lines)
        assert caught.value.test == "check"
