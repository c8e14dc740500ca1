"""The page of metrics of a real daemon."""

import json
import shutil
import subprocess
import urllib.request
from pathlib import Path

from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics
from prometheus_client.parser import text_string_to_metric_families

from dwd.wire.messages import Acknowledged, Goodbye, Measured
from dwd.wire.metric import SECONDS_BOUNDS, Kind
from dwd.wire.metrics import METRICS
from dwd.wire.mount_counters import MountCounters, OperationTimes
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd
from tests.mount.volume import wait_until


def address(data: Path) -> str:
    """Where the page is, by status."""
    found = json.loads(dwd("status", "--data", data, "--json").out)["metrics"]
    assert isinstance(found, str)
    return found


def scrape(data: Path) -> str:
    """The page."""
    wait_until(lambda: address(data), "the HTTP port, which opens after the sockets, is listening")
    with urllib.request.urlopen(address(data), timeout=10) as answer:
        return str(answer.read().decode())


def test_every_metric_is_there_and_nothing_else(daemon: Daemon) -> None:
    """The page is the registry: each name once, with its type, and promtool has nothing to say against it."""
    page = scrape(daemon.data)
    families = {one.name: one for one in text_string_to_metric_families(page) if one.name.startswith("dwfs_")}
    assert {name: one.type for name, one in families.items()} == {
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


def test_openmetrics(daemon: Daemon) -> None:
    """Whoever asks for it gets the same in the newer format, as its own parser takes it."""
    asked = urllib.request.Request(address(daemon.data), headers={"Accept": "application/openmetrics-text"})
    with urllib.request.urlopen(asked, timeout=10) as answer:
        kind, page = answer.headers["Content-Type"], answer.read().decode()
    assert kind.startswith("application/openmetrics-text")
    assert page.endswith("# EOF\n")
    found = openmetrics(page)  # type: ignore[no-untyped-call]
    families = {one.name: one for one in found if one.name.startswith("dwfs_")}
    assert set(families) == {metric.family for metric in METRICS.values()}
    assert {name: one.unit for name, one in families.items()} == {m.family: m.unit for m in METRICS.values()}


def test_a_mount_is_on_the_page_of_its_node(daemon: Daemon) -> None:
    """What it tells is there at once, and its sums stay when it goes."""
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


def test_the_port_is_kept(make_daemon: MakeDaemon) -> None:
    """A daemon that nobody told where to listen is found at the same place after a restart; two never share one."""
    one, two = make_daemon("--bricks", "1").start(), make_daemon("--bricks", "1").start()
    first = address(one.data)
    assert first != address(two.data)
    one.restart()
    assert address(one.data) == first
    one.kill()
    (two.data / "http.port").write_bytes((one.data / "http.port").read_bytes())
    two.restart()
    assert address(two.data) == first
    one.start()  # another has its port now
    assert address(one.data) not in {first, ""}


def test_it_can_be_left_out(make_daemon: MakeDaemon) -> None:
    """`off` serves none; a port that another has costs the page, and no file."""
    one, two = make_daemon("--bricks", "1").start(), make_daemon("--bricks", "1", "--metrics-listen", "off").start()
    assert address(two.data) == ""
    taken = address(one.data).removeprefix("http://").removesuffix("/metrics")
    three = make_daemon("--bricks", "1", "--metrics-listen", taken).start()
    assert address(three.data) == ""
    assert "the address is already in use" in three.log()


def test_dashboards_and_rules_are_written(tmp_path: Path) -> None:
    """Without a daemon; promtool takes the rules, and a folder that cannot be written is named."""
    done = dwd("metrics", "write", tmp_path / "new" / "folder", "--json")
    files = [Path(name) for name in json.loads(done.out)["files"]]
    assert sorted(file.name for file in files) == ["dwfs-overview.json", "dwfs-performance.json", "dwfs-rules.yaml"]
    promtool = shutil.which("promtool")
    assert promtool is not None, "scripts/setup --tests installs it"
    checked = subprocess.run([promtool, "check", "rules", files[-1]], capture_output=True, text=True, check=False)
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert dwd("metrics", "write", files[0], "--json").error["code"] == "store-failed"


def test_a_file_of_the_log_goes_while_it_is_counted(daemon: Daemon) -> None:
    """A link to nothing is listed, and then not there. That used to end the daemon."""
    gone = daemon.data / "wal" / "gone.wal"
    gone.symlink_to("nothing")
    assert "dwfs_build_info" in scrape(daemon.data)
    gone.unlink()
