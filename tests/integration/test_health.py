"""The health reports of a real daemon, on the command line and over HTTP."""

import json
import re
import time
import urllib.error
import urllib.request

import pytest

from dwd.model.ids import BrickId
from tests.harness.sizes import size
from tests.harness.time_limits import HANG_S
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.integration.lost_segments import lose_segments

LOST = size(10_000, 100_000)


def get(daemon: Daemon, path: str) -> tuple[int, str]:
    """Return the status and text of an HTTP page."""
    metrics = json.loads(dwd("status", "--data", daemon.data, "--json").out)["metrics"]
    try:
        with urllib.request.urlopen(metrics.replace("/metrics", path), timeout=HANG_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_a_missing_brick_is_reported_can_be_muted_and_clears(daemon: Daemon) -> None:
    """The finding has a remedy, is ignored while it is muted, and clears when the brick returns."""
    options = ("--data", daemon.data, "--json")
    assert dwd("health", *options).code == 0
    brick, moved = daemon.data / "bricks/3", daemon.data.parent / "aside"
    brick.rename(moved)
    deadline = time.monotonic() + 20
    while (found := dwd("health", *options)).code == 0 and time.monotonic() < deadline:
        time.sleep(0.2)
    assert found.code == 1
    codes = {row["code"]: row for row in json.loads(found.out)["codes"]}
    assert "DWFS_BRICK_MISSING" in codes
    assert "dwd brick replace" in codes["DWFS_BRICK_MISSING"]["remedy"]
    detail = dwd("health", *options, "detail")
    assert detail.code == 1
    assert any(finding["subject"].startswith("brick ") for finding in json.loads(detail.out)["findings"])
    wait_until(lambda: "is missing: " in daemon.log())
    for code in codes:
        assert dwd("health", "mute", code, "--for", "2h", *options).code == 0
    assert dwd("health", *options).code == 0
    daemon.restart()
    assert dwd("health", "unmute", "DWFS_BRICK_MISSING", *options).code == 0
    assert dwd("health", *options).code == 1
    assert get(daemon, "/readyz") == (200, "ready\n")
    assert get(daemon, "/healthz") == (200, "alive\n")
    status, page = get(daemon, "/metrics")
    assert (status, 'dwfs_finding{code="DWFS_BRICK_MISSING"} 1.0' in page) == (200, True)
    moved.rename(brick)
    deadline = time.monotonic() + 30
    while (found := dwd("health", *options)).code == 1 and time.monotonic() < deadline:
        time.sleep(0.2)
    assert found.code == 0, found.out
    wait_until(lambda: re.search(r"INFO no longer reported by this node: brick \d+ .* is missing", daemon.log()))


@pytest.mark.long
def test_many_lost_segments_are_one_finding_with_a_count(daemon: Daemon) -> None:
    """The metrics page and `dwd status` still respond."""
    daemon.stop()
    lose_segments(daemon.data, BrickId(999), LOST)
    daemon.start()
    options = ("--data", daemon.data, "--json")
    wait_until(lambda: f'"count":{LOST}' in dwd("health", *options).out, 60)
    metrics = json.loads(dwd("status", *options).out)["metrics"]

    def check_metrics() -> None:
        with urllib.request.urlopen(metrics, timeout=HANG_S) as response:
            assert f'code="DWFS_SEGMENTS_LOST"}} {LOST}.0'.encode() in response.read()

    def check_status() -> None:
        assert json.loads(dwd("status", *options).out)["segments"]["live"] == LOST

    check_metrics()
    check_status()


@pytest.mark.long
def test_an_invalid_mute_duration_is_refused(daemon: Daemon) -> None:
    """The error quotes the invalid value."""
    refused = dwd("health", "mute", "DWFS_NO_LEADER", "--for", "ever", "--data", daemon.data, "--json")
    assert (refused.code, "ever" in str(refused.error["message"])) == (3, True)
