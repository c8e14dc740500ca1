"""An old or second copy of a data directory or a node is recognized before it does harm."""

import pytest

from tests.cluster.old_copies import CONTENT, put_back, read_file, save_copy, write_file
from tests.mount.volume import run, wait_until
from tests.partitions.volumes import partitioned

pytestmark = [pytest.mark.slow, pytest.mark.mount]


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
    save_copy([machine.data], ".old")
    machine.serve()
    write_file(machine, "newer")
    getattr(machine, ending)()
    put_back([machine.data], ".old")
    shards = _shards(machine)
    assert f"dwd recover --data {machine.data}" in (refusal := _refusal(machine))["message"]
    assert (_refusal(machine), _shards(machine)) == (refusal, shards)
    report = machine.request("recover", "--yes", check=False)
    machine.serve()
    if ending == "stop":
        assert read_file(machine, "newer") == CONTENT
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
    write_file(original, "file")
    assert _refusal(copy)["code"] == "data-busy"


@pytest.mark.long
def test_shards_newer_than_the_metadata_stay_until_they_are_purged(clusters):
    machine = clusters().machine()
    machine.init("--protection", "Replica2")
    with (machine.data / "dwd.toml").open("a") as settings:
        settings.write("checkpoint_interval_s = 0\n")  # so that the start cannot tell
    machine.serve()
    machine.stop()
    save_copy([machine.data], ".old")
    machine.serve()
    write_file(machine, "newer")
    machine.stop()
    put_back([machine.data], ".old")
    shards = _shards(machine)
    for _ in range(2):
        machine.stop()
        machine.serve()
        wait_until(lambda: machine.request("brick purge", "--dry-run")["shards"] == len(shards), "they are found")
        assert "DWFS_UNKNOWN_SHARDS" in machine.health_codes()
    write_file(machine, "other")
    assert shards.items() < _shards(machine).items()
    machine.request("brick purge", "--yes")
    wait_until(lambda: "DWFS_UNKNOWN_SHARDS" not in machine.health_codes(), "they are purged")
    assert not shards.keys() & _shards(machine).keys()
    assert read_file(machine, "other") == CONTENT


def _cluster_with_copied_follower(clusters):
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    follower = next(machine for machine in cluster.machines if machine is not leader)
    write_file(follower, "older")
    follower.stop()
    save_copy([follower.data, *follower.bricks], ".old")
    follower.serve()
    return cluster, leader, follower


@pytest.mark.long
def test_a_node_that_is_put_back_catches_up_and_its_clone_is_refused(clusters):
    cluster, leader, follower = _cluster_with_copied_follower(clusters)
    write_file(follower, "newer")
    follower.kill()
    put_back([follower.data, *follower.bricks], ".old")
    follower.serve()
    assert read_file(follower, "newer") == CONTENT
    cluster.wait_for_clean_fsck(wait_for_sweep=False)

    clone = cluster.machine()
    run("cp", "-a", f"{follower.data}.old", clone.data)
    clone.request("node set-address", follower.name, clone.address)
    clone.serve()
    wait_until(lambda: "DWFS_NODE_CLONED" in leader.health_codes(), "the clone is reported")
    write_file(follower, "latest")
    assert follower.address in {node["address"] for node in cluster.members()}
    assert "is a copy of it" in str(clone.request("health detail", check=False))


@pytest.mark.long
def test_an_old_data_directory_does_not_elect_a_node_that_lacks_its_changes(clusters):
    cluster, leader, follower = _cluster_with_copied_follower(clusters)
    (lagging,) = set(cluster.machines) - {leader, follower}
    lagging.stop()
    write_file(follower, "newer")
    follower.stop()
    leader.stop()
    put_back([follower.data], ".old")
    follower.serve()
    lagging.serve()
    wait_until(lambda: {"DWFS_NO_LEADER", "DWFS_NODE_RECOVERING"} <= follower.health_codes(), "the node waits")
    leader.serve()
    assert read_file(lagging, "newer") == CONTENT


def _cluster_with_old_majority(clusters):
    """Return the stopped nodes of a cluster in which only the first has the file `newer`."""
    cluster = clusters()
    cluster.begin(3)
    newer, *others = cluster.machines
    newer.request("protect", "/", "Replica3")
    for machine in others:
        machine.stop()
        save_copy([machine.data, *machine.bricks], ".old")
    for machine in others:
        machine.serve()
    wait_until(lambda: {row["state"] for row in newer.request("brick ls")["bricks"]} == {"online"}, "bricks are online")
    write_file(newer, "newer")
    for machine in cluster.machines:
        machine.stop()
    for machine in others:
        put_back([machine.data, *machine.bricks], ".old")
    return newer, others


@pytest.mark.long
def test_an_old_majority_catches_up_from_a_running_node(clusters):
    newer, others = _cluster_with_old_majority(clusters)
    newer.serve()
    for machine in others:
        machine.launch()
    others[0].wait_until_listening()
    assert read_file(others[0], "newer") == CONTENT


@pytest.mark.long
def test_a_node_that_returns_to_an_old_majority_keeps_its_data(clusters):
    newer, others = _cluster_with_old_majority(clusters)
    shards = _shards(newer)
    for machine in others:
        machine.serve()
    write_file(others[0], "other")
    newer.serve()
    for machine in (newer, *others):
        wait_until(lambda machine=machine: "DWFS_HISTORY_FORKED" in machine.health_codes(), "the fork is reported")
    write_file(others[0], "more")
    assert _shards(newer) == shards
    for machine in (newer, *others):
        machine.stop()
    newer.request("recover", "--force-new-cluster", "--yes")
    newer.serve()
    assert read_file(newer, "newer") == CONTENT


@pytest.mark.long
def test_an_old_directory_of_one_group_is_refused_once(clusters):
    cluster = clusters()
    cluster.expected = "is outdated"
    (partitioned(cluster) / "a").mkdir()
    (machine,) = cluster.machines
    machine.request("partition split", "/t/a")
    machine.unmount()
    machine.stop()
    save_copy([machine.data / "groups/1"], ".old")
    machine.serve()
    write_file(machine, "t/a/newer")
    machine.stop()
    put_back([machine.data / "groups/1"], ".old")
    machine.serve()
    wait_until(lambda: "is an old copy" in str(machine.request("health detail", check=False)), "it is reported")
    machine.stop()
    assert "restarting it" not in machine.log
    machine.request("recover", "--yes")
    machine.serve()
    assert read_file(machine, "t/a/newer") == CONTENT
