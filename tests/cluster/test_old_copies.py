"""An old or second copy of a data directory or a node is recognized before it does harm."""

import os
import shutil

import pytest

from tests.mount.volume import durably, run, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.mount, pytest.mark.duration(60)]

CONTENT = os.urandom(1 << 20)


def _copy(paths, suffix):
    for path in paths:
        run("cp", "-a", path, f"{path}{suffix}")


def _put_back(paths, suffix):
    for path in paths:
        shutil.rmtree(path)
        run("cp", "-a", f"{path}{suffix}", path)


def _write(machine, name):
    durably(machine.mount("-o", "noautostart") / name, CONTENT)
    machine.unmount()


def _read(machine, name):
    try:
        return (machine.mount("-o", "noautostart") / name).read_bytes()
    finally:
        machine.unmount()


def _shards(machine):
    return {path: path.read_bytes() for brick in machine.bricks for path in brick.glob("shards/*/*")}


def _refusal(machine):
    return machine.request("serve", "--background", check=False)["error"]


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_a_data_directory_older_than_its_bricks_is_refused_until_it_is_recovered(clusters, ending):
    cluster = clusters()
    cluster.expected = "is outdated"
    cluster.begin(1, "--protection", "Replica2")
    (machine,) = cluster.machines
    machine.stop()
    _copy([machine.data], ".old")
    machine.serve()
    _write(machine, "newer")
    getattr(machine, ending)()
    _put_back([machine.data], ".old")
    shards = _shards(machine)
    assert f"dwd recover --data {machine.data}" in (refusal := _refusal(machine))["message"]
    assert (_refusal(machine), _shards(machine)) == (refusal, shards)
    report = machine.request("recover", "--yes", check=False)
    machine.serve()
    if ending == "stop":
        assert _read(machine, "newer") == CONTENT
    else:  # no checkpoint has the file
        assert report["shards_set_aside"] == len(shards) > 0


def test_a_second_data_directory_cannot_serve_the_same_bricks(clusters):
    cluster = clusters()
    cluster.expected = "in use by a dwd"
    cluster.begin(1, "--protection", "Replica2")
    original, copy = cluster.machines[0], cluster.machine()
    original.stop()
    run("cp", "-a", original.data, copy.data)
    original.serve()
    _write(original, "file")
    assert _refusal(copy)["code"] == "data-busy"


def test_shards_newer_than_the_metadata_stay_until_they_are_purged(clusters):
    machine = clusters().machine()
    machine.init("--protection", "Replica2")
    with (machine.data / "dwd.toml").open("a") as settings:
        settings.write("checkpoint_interval_s = 0\n")  # so that the start cannot tell
    machine.serve()
    machine.stop()
    _copy([machine.data], ".old")
    machine.serve()
    _write(machine, "newer")
    machine.stop()
    _put_back([machine.data], ".old")
    shards = _shards(machine)
    for _ in range(2):
        machine.stop()
        machine.serve()
        wait_until(lambda: machine.request("brick purge", "--dry-run")["shards"] == len(shards), "they are found")
        assert "DWFS_UNKNOWN_SHARDS" in machine.health_codes()
    _write(machine, "other")
    assert shards.items() < _shards(machine).items()
    machine.request("brick purge", "--yes")
    wait_until(lambda: "DWFS_UNKNOWN_SHARDS" not in machine.health_codes(), "they are purged")
    assert not shards.keys() & _shards(machine).keys()
    assert _read(machine, "other") == CONTENT


def _cluster_with_copied_follower(clusters):
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    follower = next(machine for machine in cluster.machines if machine is not leader)
    _write(follower, "older")
    follower.stop()
    _copy([follower.data, *follower.bricks], ".old")
    follower.serve()
    return cluster, leader, follower


def test_a_node_that_is_put_back_catches_up_and_its_clone_is_refused(clusters):
    cluster, leader, follower = _cluster_with_copied_follower(clusters)
    _write(follower, "newer")
    follower.kill()
    _put_back([follower.data, *follower.bricks], ".old")
    follower.serve()
    assert _read(follower, "newer") == CONTENT
    cluster.wait_for_clean_fsck(wait_for_sweep=False)

    clone = cluster.machine()
    run("cp", "-a", f"{follower.data}.old", clone.data)
    clone.request("node set-address", follower.name, clone.address)
    clone.serve()
    wait_until(lambda: "DWFS_NODE_CLONED" in leader.health_codes(), "the clone is reported")
    _write(follower, "latest")
    assert follower.address in {node["address"] for node in cluster.members()}
    assert "is a copy of it" in str(clone.request("health detail", check=False))


@pytest.mark.long
def test_an_old_data_directory_does_not_elect_a_node_that_lacks_its_changes(clusters):
    cluster, leader, follower = _cluster_with_copied_follower(clusters)
    (lagging,) = set(cluster.machines) - {leader, follower}
    lagging.stop()
    _write(follower, "newer")
    follower.stop()
    leader.stop()
    _put_back([follower.data], ".old")
    follower.serve()
    lagging.serve()
    wait_until(lambda: {"DWFS_NO_LEADER", "DWFS_NODE_RECOVERING"} <= follower.health_codes(), "the node waits")
    leader.serve()
    assert _read(lagging, "newer") == CONTENT
