"""The scheduler on real daemons."""

import json

import pytest

from dwd.cli.admin_client import open_admin
from dwd.cli.main import call_daemon, performer_of
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from tests.mount.volume import durably, dwd, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def add(data, name, every, *command):
    return json.loads(
        dwd("schedule", "add", name, "--data", data, "--json", "--every", every, "--", *command, check=False).stdout
    )


def job(node, name):
    return next(row for row in node.request("schedule ls")["jobs"] if row["name"] == name)


@pytest.mark.long
def test_a_job_continues_on_the_next_leader(three_nodes):
    leader = three_nodes.leader()
    other = next(machine for machine in three_nodes.machines if machine is not leader)

    def snapshots():
        return [row["id"] for row in other.request("snapshot ls")["snapshots"]]

    add(other.data, "often", "2s", "snapshot", "create", "often", "--keep", "2")
    wait_until(lambda: job(other, "often")["last_success"], "the job has run")
    leader.kill()
    wait_until(lambda: three_nodes.leader(other) not in {None, leader}, "another node is the leader")
    before = max(snapshots())
    wait_until(lambda: min(snapshots()) > before, "new snapshots have replaced the old ones", 60)
    other.request("schedule rm", "often")
    leader.serve()


def test_a_failure_is_reported_across_a_restart_until_the_job_succeeds(volume):
    def codes():
        return {row["code"] for row in volume.request("health", check=False)["codes"]}

    volume.announce("job check")
    durably(volume.path / "file", bytes(1 << 20))
    shards = [path for path in (volume.data / "bricks").glob("*/shards/*/*") if path.is_file()]
    for shard in shards:
        shard.rename(shard.with_name(shard.name + ".away"))
    add(volume.data, "check", "1d", "dwd fsck --metadata-only")
    wait_until(lambda: "DWFS_JOB_FAILED" in codes(), "the job has failed")
    for shard in shards:
        shard.with_name(shard.name + ".away").rename(shard)
    volume.wait_for_another_daemon(volume.kill_daemon())
    assert "DWFS_JOB_FAILED" in codes()
    volume.request("schedule run", "check")
    wait_until(lambda: job(volume, "check")["state"] == "ok", "the job has succeeded")
    assert [run["ok"] for run in volume.request("schedule history", "check")["runs"]] == [False, True]
    assert "DWFS_JOB_FAILED" not in codes()

    assert add(volume.data, "check", "1d", "fsck")["error"]["code"] == "name-taken"
    assert "cannot be scheduled" in add(volume.data, "x", "1d", "stop")["error"]["message"]
    assert "needs retention" in add(volume.data, "x", "1d", "snapshot create fixed")["error"]["message"]

    with open_admin(volume.data) as connection:  # every command has a handler, which rejects these arguments
        for command in (command for command in COMMANDS_BY_NAME.values() if performer_of(command) is call_daemon):
            assert connection.call(command, {"no such field": 1}, lambda _: None).code == "bad-request", command.name
