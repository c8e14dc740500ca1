"""An old or second copy of a data directory or a node is recognized before it does harm."""

import shutil

import pytest

from dwd.model.units import GIB
from tests.cluster.old_copies import CONTENT, write_file
from tests.cluster.simulated import by_role, health_codes, is_clean, mount_on, run_dwd, start, start_cluster
from tests.mount.volume import run
from tests.system_simulation.history import HISTORY
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated


def _shards(node):
    return {path: path.read_bytes() for brick in node.bricks for path in brick.glob("shards/*/*")}


def _copy(source, target):
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, symlinks=True, ignore=shutil.ignore_patterns("*.sock"))


def _save(node, *paths):
    """Copy directories of a node while it is stopped, and return a function that puts them back."""
    node.stop()
    for path in paths:
        _copy(path, node.data_disk.path / f"old-{path.parent.name}")
    return lambda: [_copy(node.data_disk.path / f"old-{path.parent.name}", path) for path in paths]


def _write(node, path):
    (mount := mount_on(node)).write_file(path, CONTENT)
    mount.unmount()


def _has(node, path):
    return mount_on(node).read_file(path) == CONTENT


def _with_old_data_directory(ending="stop", **settings):
    (node,) = start_cluster(1, "--protection", "Replica2", metadata_mirrors=0, **settings)  # they would restore it
    put_back = _save(node, node.data)
    start(node)
    _write(node, "/newer")
    getattr(node, ending)()
    put_back()
    return node, _shards(node)


@pytest.mark.parametrize("ending", ["stop", "kill"])
@simulated
def test_a_data_directory_older_than_its_bricks_is_refused_until_it_is_recovered(ending):
    node, shards = _with_old_data_directory(ending)
    refusal = run_dwd(node, "serve")
    assert f"dwd recover --data {node.data}" in refusal[1]["error"]["message"]
    assert (run_dwd(node, "serve"), _shards(node)) == (refusal, shards)
    _, report = run_dwd(node, "recover", "--yes")
    start(node)
    if ending == "stop":
        assert _has(node, "/newer")
    else:  # no checkpoint has the file
        assert report["shards_set_aside"] == len(shards) > 0


@pytest.mark.mount
@pytest.mark.slow
def test_a_second_data_directory_cannot_serve_the_same_bricks(clusters):
    cluster = clusters()
    cluster.expected = "in use by a dwd"
    cluster.begin(1, "--protection", "Replica2")
    original, copy = cluster.machines[0], cluster.machine()
    original.stop()
    run("cp", "-a", original.data, copy.data)
    original.serve()
    write_file(original, "file")
    assert copy.request("serve", "--background", check=False)["error"]["code"] == "data-busy"


@pytest.mark.long
@simulated
def test_shards_newer_than_the_metadata_stay_until_they_are_purged():
    node, shards = _with_old_data_directory(checkpoint_interval_s=0)  # so that the start cannot tell
    for _ in range(2):
        node.stop()
        start(node)
        wait_until(lambda: node.dwd("brick purge", "--dry-run")["shards"] == len(shards), "they are found", 300)
        assert "DWFS_UNKNOWN_SHARDS" in health_codes(node)
    _write(node, "/other")
    assert shards.items() < _shards(node).items()
    node.dwd("brick purge")
    wait_until(lambda: "DWFS_UNKNOWN_SHARDS" not in health_codes(node), "they are purged", 300)
    assert not shards.keys() & _shards(node).keys()
    assert _has(node, "/other")


@pytest.mark.long
@simulated
def test_a_node_that_is_put_back_catches_up_and_its_clone_is_refused():
    leader, follower, _ = start_cluster()
    _write(follower, "/older")
    put_back, clone = _save(follower, follower.data, *follower.bricks), leader.region.new_node([GIB])
    _copy(follower.data, clone.data)
    start(follower)
    _write(follower, "/newer")
    follower.kill()
    put_back()
    start(follower)
    assert _has(follower, "/newer")
    wait_until(lambda: is_clean(leader), "fsck is clean", 300)

    assert run_dwd(clone, "node", "set-address", follower, clone.address)[0] == 0
    clone.start()
    wait_until(lambda: "DWFS_NODE_CLONED" in health_codes(leader), "the clone is reported")
    _write(follower, "/latest")
    assert follower.address in {node["address"] for node in leader.dwd("node ls")["nodes"]}
    assert "is a copy of it" in str(clone.dwd("health detail"))


@pytest.mark.long
@simulated
def test_an_old_data_directory_does_not_elect_a_node_that_lacks_its_changes():
    leader, follower, lagging = start_cluster()
    _write(follower, "/older")
    put_back = _save(follower, follower.data)
    start(follower)
    lagging.stop()
    _write(follower, "/newer")
    follower.stop()
    leader.stop()
    put_back()
    follower.start()
    lagging.start()
    wait_until(lambda: {"DWFS_NO_LEADER", "DWFS_NODE_RECOVERING"} <= health_codes(follower), "the node waits")
    start(leader)
    assert _has(lagging, "/newer")


def _cluster_with_old_majority():
    """Return the stopped nodes of a cluster in which only the first has the file `newer`."""
    nodes = newer, *others = start_cluster()
    newer.dwd("protect", "/", "Replica3")
    copies = [_save(node, node.data, *node.bricks) for node in others]
    start(*others)
    by_role(newer.region)
    _write(newer, "/newer")
    for node in nodes:
        node.stop()
    for put_back in copies:
        put_back()
    return nodes


@pytest.mark.long
@simulated
def test_an_old_majority_catches_up_from_a_running_node():
    newer, *others = _cluster_with_old_majority()
    newer.start()
    wait_until(lambda: run_dwd(newer, "health")[1].get("codes"), "the node runs")
    start(*others)
    assert _has(others[0], "/newer")


@pytest.mark.long
@simulated
def test_a_node_that_returns_to_an_old_majority_keeps_its_data():
    nodes = newer, *others = _cluster_with_old_majority()
    shards = _shards(newer)
    start(*others)
    _write(others[0], "/other")
    newer.start()
    wait_until(lambda: all("DWFS_HISTORY_FORKED" in health_codes(node) for node in nodes), "the fork is reported")
    _write(others[0], "/more")
    assert _shards(newer) == shards
    for node in nodes:
        node.stop()
    assert run_dwd(newer, "recover", "--force-new-cluster", "--yes")[0] == 0
    start(newer)
    assert _has(newer, "/newer")


@pytest.mark.long
@simulated
def test_an_old_directory_of_one_group_is_refused_once():
    (node,) = start_cluster(1, metadata_mirrors=0)
    (mount := mount_on(node)).mkdir("/t")
    node.dwd("partition enable", "/t")
    mount.mkdir("/t/a")
    node.dwd("partition split", "/t/a")
    mount.unmount()
    put_back = _save(node, node.data / "groups/1")
    start(node)
    _write(node, "/t/a/newer")
    node.stop()
    put_back()
    start(node)
    wait_until(lambda: "is an old copy" in str(node.dwd("health detail")), "it is reported")
    node.stop()
    assert not any("restarting it" in line for _, line in HISTORY.lines)
    assert run_dwd(node, "recover", "--yes")[0] == 0
    start(node)
    assert _has(node, "/t/a/newer")
