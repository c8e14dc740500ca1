"""The metrics endpoint of a real daemon."""

import json
import shutil
import subprocess
import urllib.request
from pathlib import Path

import pytest
from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from dwd.wire.messages import Acknowledged, Goodbye, Measured
from dwd.wire.metric import SECONDS_BOUNDS, Kind
from dwd.wire.metrics import METRICS
from dwd.wire.mount_counters import MountCounters, OperationTimes
from tests.harness.time_limits import HANG_S
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd
from tests.integration.metrics_page import address, scrape


def test_exported_metrics_match_the_registry(daemon: Daemon) -> None:
    """Each metric appears once with its type, and the page passes promtool."""
    page = scrape(daemon.data)
    families = {
        metric.name: metric for metric in text_string_to_metric_families(page) if metric.name.startswith("dwfs_")
    }
    assert {name: metric.type for name, metric in families.items()} == {
        metric.family: metric.kind.value for metric in METRICS.values()
    }
    for metric in METRICS.values():
        if metric.kind is not Kind.HISTOGRAM:
            labels = {label.name for label in metric.labels}
            assert all(set(sample.labels) == labels for sample in families[metric.family].samples), metric.name
    assert len(families["dwfs_bricks"].samples) == 5
    promtool = shutil.which("promtool")
    assert promtool is not None, "scripts/setup --tests installs it"
    done = subprocess.run([promtool, "check", "metrics"], input=page, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.long
def test_openmetrics_is_served_on_request(daemon: Daemon) -> None:
    """The same metrics are exported, and the OpenMetrics parser accepts them."""
    request = urllib.request.Request(address(daemon.data), headers={"Accept": "application/openmetrics-text"})
    with urllib.request.urlopen(request, timeout=HANG_S) as response:
        kind, page = response.headers["Content-Type"], response.read().decode()
    assert kind.startswith("application/openmetrics-text")
    assert page.endswith("# EOF\n")
    found = openmetrics(page)  # type: ignore[no-untyped-call]
    families = {family.name: family for family in found if family.name.startswith("dwfs_")}
    assert set(families) == {metric.family for metric in METRICS.values()}
    assert {name: family.unit for name, family in families.items()} == {m.family: m.unit for m in METRICS.values()}


def test_mount_metrics_are_exported_by_its_node(daemon: Daemon) -> None:
    """A report is visible immediately, and its totals remain after the mount disconnects."""
    client = daemon.client()
    counts = (3, *(0,) * len(SECONDS_BOUNDS))
    report = Measured((OperationTimes("read", counts, 0.5, 1),), MountCounters(read_bytes=4096))
    assert client.call(report).reply == Acknowledged()
    page = scrape(daemon.data)
    assert 'dwfs_fuse_operation_duration_seconds_bucket{le="5e-05",operation="read"} 3.0' in page
    assert "dwfs_fuse_read_bytes_total 4096.0" in page
    assert "dwfs_mount_operations_total{" in page
    client.call(Goodbye())
    page = scrape(daemon.data)
    assert "dwfs_fuse_read_bytes_total 4096.0" in page
    assert "dwfs_mount_operations_total{" not in page


@pytest.mark.long
def test_the_default_metrics_port_is_stable_across_restarts(make_daemon: MakeDaemon) -> None:
    """Two daemons never share a port."""
    daemon, second = make_daemon("--bricks", "1").start(), make_daemon("--bricks", "1").start()
    first = address(daemon.data)
    assert first != address(second.data)
    daemon.restart()
    assert address(daemon.data) == first
    daemon.kill()
    (second.data / "http.port").write_bytes((daemon.data / "http.port").read_bytes())
    second.restart()
    assert address(second.data) == first
    daemon.start()  # the other daemon has taken its port
    assert address(daemon.data) not in {first, ""}


@pytest.mark.long
def test_daemon_runs_with_metrics_disabled_or_their_port_in_use(make_daemon: MakeDaemon) -> None:
    daemon, second = (
        make_daemon("--bricks", "1").start(),
        make_daemon("--bricks", "1", "--metrics-listen", "off").start(),
    )
    assert address(second.data) == ""
    taken = address(daemon.data).removeprefix("http://").removesuffix("/metrics")
    third = make_daemon("--bricks", "1", "--metrics-listen", taken).start()
    assert address(third.data) == ""
    assert "the address is already in use" in third.log()


def test_dashboards_and_rules_are_written(tmp_path: Path) -> None:
    """No daemon is needed. Promtool accepts the rules, and an unwritable directory is an error."""
    done = dwd("metrics", "write", tmp_path / "new" / "folder", "--json")
    files = [Path(name) for name in json.loads(done.out)["files"]]
    assert sorted(file.name for file in files) == ["dwfs-overview.json", "dwfs-performance.json", "dwfs-rules.yaml"]
    promtool = shutil.which("promtool")
    assert promtool is not None, "scripts/setup --tests installs it"
    checked = subprocess.run([promtool, "check", "rules", files[-1]], capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert dwd("metrics", "write", files[0], "--json").error["code"] == "store-failed"


@pytest.mark.long
def test_a_wal_file_that_vanishes_during_a_scrape_is_ignored(daemon: Daemon) -> None:
    """A dangling symlink is listed but cannot be examined. This used to crash the daemon."""
    gone = daemon.data / "wal" / "gone.wal"
    gone.symlink_to("nothing")
    assert "dwfs_build_info" in scrape(daemon.data)
    gone.unlink()
