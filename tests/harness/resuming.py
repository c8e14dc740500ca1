"""Pytest plugin with which an interrupted long run continues where it stopped.

A journal in pytest's cache records each finished test. It belongs to one selection of tests, one state of the source
and one set of DWFS_ variables, and is removed when the run ends. A test that failed is not run again, and makes the
resumed run fail.
"""

import hashlib
import json
import os
import subprocess
from pathlib import Path
from typing import Final

import pytest

from tests.harness.sizes import LONG

_FINISHED: Final = pytest.StashKey[frozenset[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--restart", action="store_true", help="discard the results of an interrupted long run")


def _source_files(root: Path) -> list[Path]:
    if not (root / ".git").exists():  # an unpacked source archive
        return sorted(root.glob("[!.]*/**/*.py"))
    names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=root)
    paths = (root / os.fsdecode(name) for name in names.split(b"\0"))
    return sorted(path for path in paths if path.parent != root or path.suffix in {".toml", ".lock", ".md"})  # no logs


def _run_digest(config: pytest.Config) -> str:
    variables = sorted(pair for pair in os.environ.items() if pair[0].startswith("DWFS_") and "PROFILED" not in pair[0])
    selection = [config.getoption(name) for name in ("keyword", "markexpr", "deselect", "ignore")]
    digest = hashlib.sha256(repr((config.args, selection, variables)).encode())
    for path in filter(Path.is_file, _source_files(config.rootpath)):
        digest.update(bytes(path) + path.read_bytes())
    return digest.hexdigest()


@pytest.hookimpl(trylast=True)
def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        config.stash[_FINISHED] = frozenset(config.workerinput.get("finished", ()))
    elif LONG and hasattr(config, "cache") and not (config.option.collectonly or config.option.setuponly):
        path = config.cache.mkdir("long-runs") / _run_digest(config)
        if config.option.restart:
            path.unlink(missing_ok=True)
        journal = _Journal(path)
        config.stash[_FINISHED] = frozenset(journal.earlier)
        config.pluginmanager.register(journal)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if finished := config.stash.get(_FINISHED, None):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in finished])
        items[:] = [item for item in items if item.nodeid not in finished]


class _Journal:
    """One JSON line for each result: the test's ID, and the text of its failure or null."""

    def __init__(self, path: Path) -> None:
        self._path = path
        path.touch()
        os.truncate(path, path.read_bytes().rfind(b"\n") + 1)  # the interruption may have cut the last line
        results = [json.loads(line) for line in path.read_bytes().splitlines()]
        self.earlier = {test for test, _ in results}
        self._earlier_failures = {test: failure for test, failure in results if failure is not None}
        self._finished = set[str]()
        self._skipped = set[str]()

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["finished"] = sorted(self.earlier)

    def pytest_report_header(self) -> list[str]:
        return [f"resuming after {len(self.earlier)} finished tests; --restart runs them again"] if self.earlier else []

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.skipped and not hasattr(report, "wasxfail"):
            self._skipped.add(report.nodeid)  # not recorded, so that the last summary lists every skip
        if report.failed or report.when == "teardown":
            self._finished.add(report.nodeid)
            if report.failed or report.nodeid not in self._skipped:
                with self._path.open("a", encoding="ascii") as file:
                    file.write(json.dumps([report.nodeid, report.longreprtext if report.failed else None]) + "\n")

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        codes = pytest.ExitCode
        if self.earlier and session.exitstatus in {codes.OK, codes.NO_TESTS_COLLECTED}:
            session.exitstatus = codes.TESTS_FAILED if self._earlier_failures else codes.OK
        has_ended = session.exitstatus in {codes.OK, codes.TESTS_FAILED}
        has_failure_limit = 0 < (session.config.option.maxfail or 0) <= session.testsfailed
        if has_failure_limit or (has_ended and len(self._finished) >= session.testscollected):
            self._path.unlink(missing_ok=True)

    def pytest_terminal_summary(self, terminalreporter) -> None:
        for test, failure in self._earlier_failures.items():
            terminalreporter.write_sep("_", f"FAILED before the interruption: {test}", red=True)
            terminalreporter.write_line(failure)
