"""The `dwd balance` commands on real daemons."""

import pytest

from tests.mount.volume import dwd, wait_until

pytestmark = pytest.mark.slow


def test_any_node_serves_the_commands_and_the_settings_outlive_the_leader(three):
    leader = three.leader()
    follower = next(machine for machine in three.machines if machine is not leader)
    shown = follower.ask("balance mode")
    assert (shown["mode"], shown["strategy"], shown["automatic"]) == ("intelligent", "conservative", True)
    assert "no partitions" in follower.ask("balance plan", "--apply")["note"]
    assert follower.ask("balance history")["actions"] == []
    follower.ask("balance mode", "manual", "--strategy", "predictive", "--cool-down", "2m", "--observations", "4")
    for wrong in (("--imbalance", "0.5"), ("fast",)):
        assert dwd("balance", "mode", *wrong, "--data", follower.data, check=False).returncode

    leader.stop()
    wait_until(lambda: three.leader(follower) not in (None, leader), "another node leads")
    shown = follower.ask("balance mode")
    assert (shown["mode"], shown["strategy"], shown["cool_down"]) == ("manual", "predictive", 120)
    assert shown["overridden"] == ["strategy", "observations", "cool_down"]
    assert follower.ask("balance mode", "--reset")["overridden"] == []
