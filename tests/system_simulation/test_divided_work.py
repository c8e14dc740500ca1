"""Each node repairs, scrubs and sweeps its own bricks."""

import shutil
from collections import Counter

import pytest

from dwd.model.units import DAY_S, MIB
from dwd.storage.bricks.io.remote_brick import RemoteBrick
from dwd.storage.maintenance.rebalance import Rebalancer
from tests.system_simulation.deployment import start_region
from tests.system_simulation.machine.scheduler import current_process, sleep
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import Region, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.storage_node import flip


def _shards(node):
    return sorted(path for brick in node.bricks for path in brick.glob("shards/*/*"))


def _filled(size, *, in_group=False):
    """Return a cluster with eight files at 4+2, which a follower has written, and that mount."""
    region = start_region(Region("east"), size)
    wait_until(lambda: region.dwd("protect", "/", "4+2"), "the mode is set")
    mount = Mount("mount", region, region.nodes[1]).mount()
    mount.mkdir("/work")
    if in_group:
        region.dwd("partition enable", "/work")
    mount.mkdir("/work/a")
    if in_group:
        region.dwd("partition split", "/work/a")
    sleep(10)
    for number in range(8):
        mount.write_file(f"/work/a/{number}", bytes([number]) * 2 * MIB)
    return region, mount


def _callers(method):
    """Count the calls of a method of other nodes' bricks, by process."""
    callers, real = Counter(), getattr(RemoteBrick, method)
    setattr(RemoteBrick, method, lambda *arguments: callers.update([current_process().name]) or real(*arguments))
    return callers


@pytest.mark.parametrize("in_group", [False, True])
@simulated
def test_the_node_of_the_target_fetches_and_decodes(in_group):
    region, _ = _filled(5, in_group=in_group)
    Rebalancer.balance = lambda _: None  # a move would have another target
    node, readers, planners = region.nodes[4], _callers("read_into"), _callers("prepare_shard")
    before = {path: path.read_bytes() for path in _shards(node)}
    node.stop()
    for path in before:
        path.unlink()
    sleep(20)
    node.start()
    wait_until(lambda: {path: path.read_bytes() for path in _shards(node)} == before, "the shards are rebuilt")
    assert (set(readers), planners.total()) == ({node.name}, len(before))


@simulated
def test_each_node_scrubs_its_own_bricks():
    region, _ = _filled(3)
    remote = _callers("verify_shard")
    report = region.nodes[2].dwd("scrub start", "--wait")
    assert (report["bytes_read"], report["unread"], remote) == (24 * MIB, 0, {})
    intact = (path := _shards(region.nodes[2])[0]).read_bytes()
    flip(path)
    assert region.dwd("scrub start", "--wait")["damaged"] == 1
    wait_until(lambda: path.exists() and path.read_bytes() == intact, "the shard is repaired")


@simulated
def test_a_group_scrubs_the_bricks_of_nodes_without_a_replica_too():
    region, _ = _filled(5, in_group=True)
    assert region.dwd("scrub start", "--wait")["bytes_read"] == 24 * MIB


@simulated
def test_a_node_finds_its_unreferenced_shards_and_the_responsible_nodes_remove_them():
    region, mount = _filled(3)
    region.dwd("trash set", "--days", 0)
    node, before = region.nodes[2], _shards(region.nodes[2])
    mount.write_file("/gone", b"x" * 2 * MIB)
    forgotten = {path: path.read_bytes() for path in _shards(node) if path not in before}
    mount.unlink("/gone")
    wait_until(lambda: _shards(node) == before, "the file's shards are deleted", 1800)
    sleep(5)
    for path, content in forgotten.items():
        path.write_bytes(content)
    shutil.copy(before[0], before[0].with_suffix(".9"))
    listers = _callers("list_shards")
    node.stop()
    node.start()
    wait_until(lambda: _shards(node) == before, "the shards are removed")
    assert set(listers) <= {region.leader().name}  # which compares the bricks of a small volume with the records


@simulated
def test_the_limits_of_background_work_apply_to_the_cluster():
    region = start_region(Region("east"), 3)
    assert region.nodes[2].dwd("heal set", "--rate", MIB)["deadline_in_effect"] == DAY_S
    assert region.dwd("heal status")["rate_most"] == MIB
    for node in region.nodes:
        node.kill()
    for node in region.nodes[:2]:
        node.start()
    assert (
        wait_until(lambda: region.nodes[1].dwd("heal set", "--deadline", 60), "there is a leader")["rate_most"] == MIB
    )


@simulated
def test_every_node_warns_of_a_repair_that_will_miss_its_deadline():
    region, _ = _filled(5)
    region.dwd("heal set", "--rate", 50_000, "--deadline", 60)
    region.nodes[4].disks[1].unplug()
    region.nodes[4].dwd("brick remove", max(row["id"] for row in region.dwd("brick ls")["bricks"]), "--force")

    def codes():
        return {found["code"] for found in region.nodes[2].dwd("health")["codes"]}

    wait_until(lambda: "DWFS_REPAIR_LATE" in codes(), "health warns")
    region.dwd("heal set", "--rate", 0)
    wait_until(lambda: not codes(), "the volume is healthy")
