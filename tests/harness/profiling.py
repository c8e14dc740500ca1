"""Pytest plugin that records wall and CPU time per test: `scripts/test --profile=FILE`.

One line is appended per test: wall seconds, CPU seconds of the worker, CPU seconds of other processes, node ID.
Children that the worker reaps are counted exactly. Daemonized and forked processes are sampled from /proc,
so up to half a second is missed or charged to the next test.
A shared fixture is charged to the tests that set it up and tear it down.
"""

import contextlib
import os
import threading
import time
from collections.abc import Generator
from pathlib import Path
from typing import Final

import pytest

_SAMPLE_S: Final = 0.5
_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_OWNER: Final = "DWFS_TEST_PROFILED_BY"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add --profile."""
    parser.addoption("--profile", type=Path, metavar="FILE", help="append wall and CPU seconds of each test to FILE")


def pytest_configure(config: pytest.Config) -> None:
    """Profile in the processes that run tests."""
    if config.option.profile and (hasattr(config, "workerinput") or not config.getoption("numprocesses", None)):
        config.pluginmanager.register(_Profiler(config.option.profile))


def _is_fork_server(pid: str, parent: bytes) -> bool:
    return int(parent) == os.getpid() and b"fork_server" in Path(f"/proc/{pid}/cmdline").read_bytes()


class _Profiler:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._orphan_ticks: dict[str, int] = {}
        os.environ[_OWNER] = str(os.getpid())
        threading.Thread(target=self._sample_forever, daemon=True).start()

    def _sample_forever(self) -> None:
        tag = f"{_OWNER}={os.getpid()}\0".encode()
        foreign = set[str]()
        while True:
            time.sleep(_SAMPLE_S)
            for pid in set(filter(str.isdecimal, os.listdir("/proc"))) - foreign:
                with contextlib.suppress(OSError, IndexError):
                    if pid not in self._orphan_ticks and tag not in Path(f"/proc/{pid}/environ").read_bytes():
                        foreign.add(pid)
                        continue
                    fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                    if fields[1] == b"1" or _is_fork_server(pid, parent=fields[1]):
                        self._orphan_ticks[pid] = sum(map(int, fields[11:15]))

    def _clocks(self) -> tuple[float, float, float]:
        times = os.times()
        orphans = sum(self._orphan_ticks.copy().values()) / _TICKS_PER_S
        return time.monotonic(), times.user + times.system, times.children_user + times.children_system + orphans

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        before = self._clocks()
        result = yield
        spent = [f"{end - start:.2f}" for start, end in zip(before, self._clocks(), strict=True)]
        with self._path.open("a", encoding="utf-8") as file:
            file.write("\t".join([*spent, item.nodeid]) + "\n")
        return result
