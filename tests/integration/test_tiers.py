"""Tiers and availability levels on real daemons: a requirement is either met or reported as unmet."""

import json
from pathlib import Path

import pytest

from tests.integration.daemon import Daemon, dwd


def findings(data: Path) -> dict[str, str]:
    """Return the evidence of each health finding, by code."""
    found = json.loads(dwd("health", "detail", "--data", data, "--json").out)["findings"]
    return {finding["code"]: finding["evidence"] for finding in found}


def test_tier_and_availability_are_persisted_and_checked(tmp_path: Path) -> None:
    """A single node is not redundant, and that is still reported after a restart without the options."""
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


@pytest.mark.long
def test_a_creation_only_setting_on_an_existing_volume_causes_a_warning(daemon: Daemon) -> None:
    """Both `config check` and a background start report it, and the daemon still starts."""
    daemon.stop()
    (daemon.data / "dwd.toml").write_text('protection = "Replica3"\n')
    options = ("--data", daemon.data, "--json")
    checked = dwd("config", "check", *options)
    assert checked.code == 1
    warning = json.loads(checked.out)["warning"]
    assert warning.startswith("the configuration specifies Replica3, but the volume was created with 4+2")
    try:
        assert json.loads(dwd("serve", "--background", *options).out)["problems"] == [warning]
    finally:
        dwd("stop", *options)
