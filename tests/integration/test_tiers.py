"""Tiers and levels of availability with real daemons: what is asked for is had, or it is said that it is not."""

import json
from pathlib import Path

from tests.integration.daemon import Daemon, dwd


def findings(data: Path) -> dict[str, str]:
    """What health says, by code."""
    found = json.loads(dwd("health", "detail", "--data", data, "--json").out)["findings"]
    return {one["code"]: one["evidence"] for one in found}


def test_what_a_volume_was_made_for_is_kept_and_checked(tmp_path: Path) -> None:
    """One node is not redundant, at the next start neither."""
    daemon = Daemon(tmp_path / "data", ("--tier", "smb", "--availability", "redundant"))
    try:
        daemon.start().stop()
        daemon.options = ()
        daemon.start()
        status = json.loads(dwd("status", "--data", daemon.data, "--json").out)
        assert (status["state"], status["protection"], len(status["bricks"])) == ("degraded", "6+3", 9)
        found = findings(daemon.data)
        assert list(found) == ["DWFS_FEW_DOMAINS"]
        assert "6+3 needs 3 nodes, and there is 1" in found["DWFS_FEW_DOMAINS"]
    finally:
        daemon.end()


def test_a_setting_that_comes_too_late_is_said(daemon: Daemon) -> None:
    """By config check, and by a start in the background, which goes on as one in the foreground does."""
    daemon.stop()
    (daemon.data / "dwd.toml").write_text('protection = "Replica3"\n')
    here = ("--data", daemon.data, "--json")
    checked = dwd("config", "check", *here)
    assert checked.code == 1
    warning = json.loads(checked.out)["warning"]
    assert warning.startswith("the configuration specifies Replica3, but the volume was created with 4+2")
    try:
        assert json.loads(dwd("serve", "--background", *here).out)["problems"] == [warning]
    finally:
        dwd("stop", *here)
