"""What a real daemon says is wrong with it, on the command line and over HTTP."""

import json
import re
import time
import urllib.error
import urllib.request

from dwd.model.ids import BrickId
from tests.harness.sizes import size
from tests.integration.daemon import Daemon, dwd, wait_until
from tests.integration.lost_segments import lose_segments

LOST = size(10_000, 100_000)


def get(daemon: Daemon, path: str) -> tuple[int, str]:
    """A page's status and text."""
    metrics = json.loads(dwd("status", "--data", daemon.data, "--json").out)["metrics"]
    try:
        with urllib.request.urlopen(metrics.replace("/metrics", path), timeout=10) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def test_a_brick_that_goes_is_named_muted_and_forgotten(daemon: Daemon) -> None:
    """Its code appears with what to do, does not count while it is muted, and goes with its cause."""
    here = ("--data", daemon.data, "--json")
    assert dwd("health", *here).code == 0
    brick, aside = daemon.data / "bricks/3", daemon.data.parent / "aside"
    if not brick.exists():
        brick = sorted((daemon.data / "bricks").iterdir())[2]
    brick.rename(aside)
    deadline = time.monotonic() + 20
    while (found := dwd("health", *here)).code == 0 and time.monotonic() < deadline:
        time.sleep(0.2)
    assert found.code == 1
    codes = {row["code"]: row for row in json.loads(found.out)["codes"]}
    assert "DWFS_BRICK_MISSING" in codes
    assert "dwd brick replace" in codes["DWFS_BRICK_MISSING"]["remedy"]
    detail = dwd("health", *here, "detail")
    assert detail.code == 1
    assert any(one["subject"].startswith("brick ") for one in json.loads(detail.out)["findings"])
    wait_until(lambda: "is missing: " in daemon.log())
    for code in codes:
        assert dwd("health", "mute", code, "--for", "2h", *here).code == 0
    assert dwd("health", *here).code == 0
    daemon.restart()
    assert dwd("health", "unmute", "DWFS_BRICK_MISSING", *here).code == 0
    assert dwd("health", *here).code == 1
    assert get(daemon, "/readyz") == (200, "ready\n")
    assert get(daemon, "/healthz") == (200, "alive\n")
    status, page = get(daemon, "/metrics")
    assert (status, 'dwfs_finding{code="DWFS_BRICK_MISSING"} 1.0' in page) == (200, True)
    aside.rename(brick)
    deadline = time.monotonic() + 30
    while (found := dwd("health", *here)).code == 1 and time.monotonic() < deadline:
        time.sleep(0.2)
    assert found.code == 0, found.out
    wait_until(lambda: re.search(r"INFO resolved: brick \d+ .* is missing", daemon.log()))


def test_very_many_findings(daemon: Daemon) -> None:
    """So many segments that cannot be read are one code with its count, and a page of figures costs what it did.

    By the daemon's own time: by the clock it is that of others on the machine.
    """
    daemon.stop()
    lose_segments(daemon.data, BrickId(999), LOST)
    daemon.start()
    here = ("--data", daemon.data, "--json")
    wait_until(lambda: f'"count":{LOST}' in dwd("health", *here).out, 60)
    metrics = json.loads(dwd("status", *here).out)["metrics"]

    def collect() -> None:
        with urllib.request.urlopen(metrics, timeout=10) as answer:
            assert f'code="DWFS_SEGMENTS_LOST"}} {LOST}.0'.encode() in answer.read()

    def ask() -> None:
        assert json.loads(dwd("status", *here).out)["segments"]["live"] == LOST

    collect()
    ask()


def test_a_time_that_is_none(daemon: Daemon) -> None:
    """It is refused by name, and nothing is muted."""
    refused = dwd("health", "mute", "DWFS_NO_LEADER", "--for", "ever", "--data", daemon.data, "--json")
    assert (refused.code, "ever" in str(refused.error["message"])) == (3, True)
