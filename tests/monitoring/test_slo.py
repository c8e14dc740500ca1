"""`dwd slo` on real daemons and mounts."""

import errno
import json
import os
import signal
import time

import pytest

from dwd.monitoring.slo.core.samples import PROBE_S
from tests.cluster.conftest import clusters  # noqa: F401 - a fixture
from tests.harness.time_limits import time_limit
from tests.harness.versions import create_baseline_volume
from tests.mount.conftest import volumes  # noqa: F401 - a fixture
from tests.mount.volume import durably, dwd, wait_until, wait_until_ended

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def status(node, *arguments):
    return node.request("slo status", *arguments, check=False)


def serve(volume, *arguments):
    dwd("serve", "--background", "--data", volume.data, *arguments)
    volume.daemon()


def codes(volume):
    return {row["code"] for row in volume.request("health", check=False)["codes"]}


def test_an_outage_is_detected_and_appears_in_alerts_and_reports(volumes, tmp_path):  # noqa: F811
    volume = volumes()
    volume.announce("budget|burn rate")
    top = volume.mount()
    durably(top / "file")
    for number in range(100):
        assert not (top / f"missing{number}").exists()
    wait_until(lambda: status(volume)["requests"] >= 100, "the requests are counted", time_limit(20))
    volume.unmount()
    before = status(volume)
    assert (before["failed_requests"], before["alerts"], before["tier"]) == (0, False, "individual")
    assert "dwd slo set" in before["warnings"][0]

    if (pid := volume.find_daemon()) is not None:
        volume.kill_daemon()
        wait_until_ended(pid)
    began = time.monotonic()
    time.sleep(1)
    serve(volume)
    outage = time.monotonic() - began
    after = status(volume)
    assert 1 <= after["downtime_s"] - before["downtime_s"] <= outage + PROBE_S
    assert after["requests"] >= before["requests"]
    volume.request("slo set", "--availability", "99.999", "--alerts", "off")
    assert status(volume)["conditions"]
    assert not codes(volume)
    assert volume.request("slo set")["availability_percent"] == 99.999
    assert "DWFS_SLO_FAST_BURN" in codes(volume)
    assert dwd("slo", "status", "--data", volume.data, check=False).returncode == 1

    dwd("slo", "report", "--data", volume.data, "--output", tmp_path / "report.html", check=False)
    page = (tmp_path / "report.html").read_text()
    assert "<svg" in page
    assert "the daemon was not running" in page
    past = json.loads(dwd("slo", "report", "--month", "2024-02", "--format", "json", "--data", volume.data).stdout)
    assert (len(past["days"]), past["objectives"][0]["outcome"]) == (29, "no-data")
    report = volume.request("compliance report", "soc2", check=False)
    assert "target 99.999%" in next(row["detail"] for row in report["evidence"] if row["name"] == "slo")
    volume.stop_daemon()


@pytest.mark.long
@pytest.mark.parametrize("outage", ["kill", "stop", "freeze"])
def test_a_one_minute_outage_is_recorded_as_downtime(volumes, outage):  # noqa: F811
    volume = volumes()
    volume.announce("")
    serve(volume)
    time.sleep(PROBE_S + 1)
    pid = volume.daemon()
    began = time.monotonic()
    os.kill(pid, {"kill": signal.SIGKILL, "stop": signal.SIGTERM, "freeze": signal.SIGSTOP}[outage])
    time.sleep(60)
    if outage == "freeze":
        os.kill(pid, signal.SIGCONT)
    else:
        serve(volume)
    length = time.monotonic() - began
    time.sleep(PROBE_S)
    assert status(volume)["downtime_s"] == pytest.approx(length, abs=PROBE_S)
    volume.stop_daemon()
    wait_until_ended(volume.daemons[-1])


@pytest.mark.long
def test_refusals_are_not_failures_and_a_restart_counts_no_request_twice(volumes):  # noqa: F811
    volume = volumes()
    volume.announce("")
    top = volume.mount()
    (top / "limited").mkdir()
    volume.request("quota set", "/limited", "--inodes", "2")
    refused = 0
    for number in range(300):
        try:
            (top / "limited" / str(number)).mkdir()
        except OSError as error:
            refused += error.errno == errno.EDQUOT
    assert refused > 200
    time.sleep(2 * PROBE_S + 1)
    before = status(volume)
    assert (before["requests"] > 300, before["failed_requests"]) == (True, 0)
    killed = volume.kill_daemon()
    durably(top / "file")
    volume.wait_for_another_daemon(killed)
    time.sleep(3 * PROBE_S)
    assert 0 <= status(volume)["requests"] - before["requests"] < 100


@pytest.mark.long
def test_a_cluster_sums_its_nodes_and_counts_time_without_a_quorum(clusters):  # noqa: F811
    cluster = clusters()
    cluster.begin(3)
    first, *others = cluster.machines
    first.request("slo set", "--tier", "smb", "--alerts", "off")
    wait_until(lambda: status(others[0])["tier"] == "smb", "the settings are replicated")
    assert len(status(first)["nodes"]) == 3
    before = status(first, "--local")["downtime_s"]
    for other in others:
        other.kill()
    time.sleep(20)
    alone = status(first)
    assert (len(alone["nodes"]), len(alone["silent_nodes"])) == (1, 2)
    assert 20 - 2 * PROBE_S <= alone["downtime_s"] - before <= 20 + PROBE_S
    for other in others:
        other.launch()
    wait_until(lambda: status(first)["downtime_s"] > 50, "the downtime of all nodes is summed", 60)
    assert "the cluster had no leader" in {row["cause"] for row in first.request("slo report")["incidents"]}


@pytest.mark.long
def test_cluster_version_1_keeps_the_settings_on_the_node(volumes):  # noqa: F811
    volume = volumes()
    create_baseline_volume(volume.data)
    serve(volume)
    assert "only to this node" in volume.request("slo set", "--availability", "90")["warnings"][0]
    volume.kill_daemon()
    serve(volume)
    found = status(volume)
    assert (found["alerts"], found["objectives"][0]["target_percent"]) == (True, 90)
    assert found["downtime_s"] > 0
    volume.stop_daemon()
    wait_until_ended(volume.daemons[-1])
