"""A cluster as seen by a real Prometheus and a browser, with and without a quorum."""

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
from tests.browser.page import DETECTION_S_MAX, LIVE, load, login_url, violations, visit
from tests.cluster.machines import Cluster, Machine
from tests.cluster.prometheus import expressions, prometheus, series
from tests.harness.time_limits import time_limit

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_REPLY_TIMEOUT_S = 4.0  # must not wait for an unreachable node
_SCRAPES_S = 60.0
_TIMEOUT_S = 60.0


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """A shared cluster of three nodes."""
    cluster = shared_clusters()
    cluster.begin(3)
    return cluster


def _page(machine: Machine, path: str = "/metrics") -> tuple[int, str, float]:
    """Fetch an HTTP page, and return its status, text and latency."""
    address = machine.request("status")["metrics"].replace("/metrics", path)
    began = time.monotonic()
    try:
        with urllib.request.urlopen(address, timeout=30) as response:
            status, text = response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        status, text = error.code, error.read().decode()
    return status, text, time.monotonic() - began


def test_every_dashboard_and_alert_expression_returns_data(cluster: Cluster, tmp_path: Path) -> None:
    """Prometheus scrapes three nodes under load, and promtool accepts each metrics page."""
    machines = cluster.machines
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
        result = subprocess.run(
            ["promtool", "check", "metrics"], input=page, capture_output=True, text=True, check=False
        )
        assert (result.returncode, result.stdout, result.stderr) == (0, "", "")
    machines[0].unmount()


def test_the_dashboard_shows_a_brick_failure_on_another_node(cluster: Cluster, tmp_path: Path) -> None:
    """The charts move under load, and the missing brick is reported promptly."""
    local, _, remote = cluster.machines
    brick, gone = remote.bricks[0], cluster.root / "gone"
    line_path = "document.querySelector('#charts .line-0')?.getAttribute('d')"
    with open_browser(tmp_path / "profile") as browser:
        browser.emulate(1280, 900, "light")
        browser.open(login_url(local.data))
        browser.wait("document.querySelector('#health-title')?.innerText === 'Healthy'", _TIMEOUT_S)
        with load(local.mount()):
            browser.wait("/[1-9].* .iB.s/.test(document.querySelector('#charts .legend .value').innerText)", 30)
            browser.wait(f"{line_path} !== {json.dumps(browser.value(line_path))}", 30)
        local.unmount()  # so that no read or write hits the fault
        visit(browser, "alerts")
        brick.rename(gone)
        try:
            took = browser.wait("document.querySelector('#codes')?.innerText.includes('DWFS_BRICK_MISSING')")
            assert "dwd brick replace" in browser.text("#codes")
            browser.screenshot(tmp_path / "cluster.png")
        finally:
            gone.rename(brick)
        print(f"seen after {took:.1f} s")  # noqa: T201 - for `pytest -s`
        assert took < time_limit(DETECTION_S_MAX)
        assert browser.messages == []


def test_metrics_and_the_dashboard_respond_without_a_quorum(cluster: Cluster, tmp_path: Path) -> None:
    """With two of three nodes down, the last one responds promptly and reports why it is not ready.

    A hung peer does not delay it, and an open dashboard shows each failure.
    """
    last, dead, other = cluster.machines
    with open_browser(tmp_path / "profile") as browser:
        browser.emulate(1280, 900, "light")
        browser.open(login_url(last.data))
        visit(browser, "storage")
        browser.wait("document.querySelectorAll('#nodes tbody tr').length === 3")
        assert "(this node)" in browser.text("#nodes")
        browser.wait("!document.querySelector('#nodes').innerText.includes('unreachable')")
        with _stopped(other.pid):
            time.sleep(1)  # let its connections stall
            assert _page(last)[2] < time_limit(_REPLY_TIMEOUT_S)
        dead.kill()
        browser.wait("document.querySelector('#nodes').innerText.includes('unreachable')", 30)
        visit(browser, "alerts")
        browser.wait("document.querySelector('#codes').innerText.includes('DWFS_NODE_UNREACHABLE')", 30)
        other.kill()
        browser.wait("document.querySelector('#codes').innerText.includes('DWFS_NO_LEADER')", 30)
        assert browser.value(LIVE)
        assert violations(browser) == []
        assert browser.messages == []
        _check_pages_without_a_leader(last)
    for machine in (dead, other):
        machine.serve()
    cluster.wait_for_voters(3)
    _wait(lambda: _page(last, "/readyz")[0] == HTTPStatus.OK)
    assert _page(last, "/readyz")[:2] == (HTTPStatus.OK, "ready\n")


def _check_pages_without_a_leader(last: Machine) -> None:
    """Check a node's HTTP pages, and that the finding can be muted without a leader."""
    _wait(lambda: _page(last, "/readyz")[0] == HTTPStatus.SERVICE_UNAVAILABLE)
    assert "the cluster has no leader" in _page(last, "/readyz")[1]
    assert _page(last, "/healthz")[0] == HTTPStatus.OK
    assert _page(last)[2] < time_limit(_REPLY_TIMEOUT_S)
    page = _page(last)[1]
    assert "dwfs_raft_has_leader 0.0" in page
    assert 'dwfs_finding{code="DWFS_NO_LEADER"} 1.0' in page
    assert last.request("health", check=False)["status"] == "error"
    assert last.request("health mute", "DWFS_NO_LEADER", "--for", "1h")["muted"][0]["code"] == "DWFS_NO_LEADER"
    assert 'dwfs_finding{code="DWFS_NO_LEADER"} 0.0' in _page(last)[1]


@contextmanager
def _stopped(pid: int) -> Iterator[None]:
    """Keep a process stopped with SIGSTOP."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def _wait(condition: Callable[[], object]) -> None:
    """Poll a condition slowly, because each check starts a process or fetches a page."""
    deadline = time.monotonic() + _TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.2)
