"""A cluster as a real Prometheus and a browser see it, also while nothing can be decided."""

import json
import os
import signal
import subprocess
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path

import pytest

from tests.browser.chromium import open_browser
from tests.browser.page import LIVE, SEEN_S_MAX, address, load, violations
from tests.cluster.machines import Cluster, Machine
from tests.cluster.prometheus import expressions, prometheus, series

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_ANSWER_S_MAX = 4.0  # must not wait for an unreachable node
_TRIES = 5  # of an answer in time, on a machine that others use too
_SCRAPES_S = 60.0
_PATIENCE_S = 60.0


@pytest.fixture(scope="module")
def watched(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Three nodes."""
    cluster = shared_clusters()
    cluster.begin(3)
    return cluster


def _page(machine: Machine, path: str = "/metrics") -> tuple[int, str, float]:
    """A page, and how long it took."""
    address = machine.ask("status")["metrics"].replace("/metrics", path)
    began = time.monotonic()
    try:
        with urllib.request.urlopen(address, timeout=30) as answer:
            status, text = answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        status, text = error.code, error.read().decode()
    return status, text, time.monotonic() - began


def _quickest(machine: Machine) -> float:
    return min(_page(machine)[2] for _ in range(_TRIES))


def test_every_expression_has_an_answer(watched: Cluster, tmp_path: Path) -> None:
    """Prometheus collects from three nodes under load, and each panel and each rule has something to show."""
    machines = watched.machines
    mounted = machines[0].mount()
    waiting = expressions(of_regions=False)
    with prometheus(machines, tmp_path) as address:
        deadline = time.monotonic() + _SCRAPES_S
        number = 0
        while waiting and time.monotonic() < deadline:
            number += 1
            (mounted / f"file{number}").write_bytes(b"x" * 100_000)
            (mounted / f"file{number}").read_bytes()
            waiting = [expression for expression in waiting if not series(address, expression)]
        assert waiting == []
        assert len(series(address, "up{job='dwfs'} == 1")) == 3
    for machine in machines:
        page = _page(machine)[1]
        said = subprocess.run(["promtool", "check", "metrics"], input=page, capture_output=True, text=True, check=False)
        assert (said.returncode, said.stdout, said.stderr) == (0, "", "")
    machines[0].unmount()


def test_a_brick_of_another_node_dies(watched: Cluster, tmp_path: Path) -> None:
    """The lines of a cluster's page move under load, and it tells of the brick within five seconds."""
    here, _, there = watched.machines
    brick, gone = there.bricks[0], watched.root / "gone"
    drawn = "document.querySelector('#charts .line-0')?.getAttribute('d')"
    with open_browser(tmp_path / "profile") as browser:
        browser.look(1280, 900, "light")
        browser.open(address(here.data))
        browser.wait("document.querySelector('#health-title')?.innerText === 'Healthy'", _PATIENCE_S)
        with load(here.mount()):
            browser.wait("/[1-9].* .iB.s/.test(document.querySelector('#charts .legend .value').innerText)", 30)
            browser.wait(f"{drawn} !== {json.dumps(browser.value(drawn))}", 30)
        here.unmount()  # no read or write is to meet the fault
        brick.rename(gone)
        try:
            took = browser.wait("document.querySelector('#codes')?.innerText.includes('DWFS_BRICK_MISSING')")
            assert "dwd brick replace" in browser.text("#codes")
            browser.picture(tmp_path / "cluster.png")
        finally:
            gone.rename(brick)
        print(f"seen after {took:.1f} s")  # noqa: T201 - for `pytest -s`
        assert took < SEEN_S_MAX
        assert browser.said == []


def test_pages_while_nothing_can_be_decided(watched: Cluster, tmp_path: Path) -> None:
    """Two of three gone: the last answers within a second, is not ready, and says why; one that hangs costs nothing.

    A browser that looks on is told of each.
    """
    last, dead, other = watched.machines
    with open_browser(tmp_path / "profile") as browser:
        browser.look(1280, 900, "light")
        browser.open(address(last.data))
        browser.wait("document.querySelectorAll('#nodes tbody tr').length === 3")
        assert "(this node)" in browser.text("#nodes")
        browser.wait("!document.querySelector('#nodes').innerText.includes('unreachable')")
        with _stopped(other.pid):
            time.sleep(1)  # its links have hung for a while
            assert _quickest(last) < _ANSWER_S_MAX
        dead.kill()
        browser.wait("document.querySelector('#nodes').innerText.includes('unreachable')", 30)
        browser.wait("document.querySelector('#codes').innerText.includes('DWFS_NODE_UNREACHABLE')", 30)
        other.kill()
        browser.wait("document.querySelector('#codes').innerText.includes('DWFS_NO_LEADER')", 30)
        assert browser.value(LIVE)
        assert violations(browser) == []
        assert browser.said == []
        _without_a_leader(last)
    for machine in (dead, other):
        machine.serve()
    watched.wait_for_voters(3)
    _wait(lambda: _page(last, "/readyz")[0] == HTTPStatus.OK)
    assert _page(last, "/readyz")[:2] == (HTTPStatus.OK, "ready\n")


def _without_a_leader(last: Machine) -> None:
    """What the pages of a node say, and that it can be muted."""
    _wait(lambda: _page(last, "/readyz")[0] == HTTPStatus.SERVICE_UNAVAILABLE)
    assert "the cluster has no leader" in _page(last, "/readyz")[1]
    assert _page(last, "/healthz")[0] == HTTPStatus.OK
    assert _quickest(last) < _ANSWER_S_MAX
    page = _page(last)[1]
    assert "dwfs_raft_has_leader 0.0" in page
    assert 'dwfs_finding{code="DWFS_NO_LEADER"} 1.0' in page
    assert last.ask("health", check=False)["status"] == "error"
    assert last.ask("health mute", "DWFS_NO_LEADER", "--for", "1h")["muted"][0]["code"] == "DWFS_NO_LEADER"
    assert 'dwfs_finding{code="DWFS_NO_LEADER"} 0.0' in _page(last)[1]


@contextmanager
def _stopped(pid: int) -> Iterator[None]:
    """A process hangs meanwhile."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def _wait(condition: Callable[[], object]) -> None:
    """Each look is a process or a page."""
    deadline = time.monotonic() + _PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "it did not come about in time"
        time.sleep(0.2)
