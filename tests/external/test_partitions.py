"""Partitions on a bucket."""

import os
import shutil
import signal
import time
from contextlib import suppress

import pytest

from dwd.storage.bricks.io.bucket import listed_prefixes
from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.external.buckets import checkpoint, prepare
from tests.harness.external import keys_below
from tests.mount.volume import dwd, processes_naming, wait_until, wait_until_ended
from tests.partitions.crashing import TRIGGER
from tests.partitions.recovered import check_recovered, stop
from tests.partitions.restoring import wait_for_replicas
from tests.partitions.volumes import digests, fill, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow]
STEPS = ("ImportRows", "DrainPartition", "FreezePartition", "ActivatePartition", "CancelImport", "ReleasePartition")


def on_bucket(cluster, url, nodes=1):
    first = cluster.machine()
    prepare("init", first, "--brick", url)
    first.serve()
    for _ in range(nodes - 1):
        prepare("join", node := cluster.machine(), "--token", first.token())
        node.serve()
    (top := first.mount("-o", "noautostart") / "t").mkdir()
    first.request("partition enable", "/t", "--yes")
    return top, first


def lose(*nodes):
    """Kill all processes of some nodes, so that none takes a last checkpoint, and delete their files."""
    for node in nodes:
        os.killpg(node.daemon.pid, signal.SIGSTOP)  # so that it restarts no group
    groups = [pid for node in nodes for pid in processes_naming(node.data / "groups")]
    for pid in groups:  # they may be in other process groups, and would stop cleanly without their daemon
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for node in nodes:
        os.killpg(node.daemon.pid, signal.SIGKILL)
    for pid in groups:
        wait_until_ended(pid)
    for node in nodes:
        node.daemon.wait()
        shutil.rmtree(node.data)


def recovered(cluster, url):
    node = cluster.machine()
    report = node.request("recover", "--brick", url, "--yes")
    assert (report["damaged_files_total"], report["missing_partitions"]) == (0, [])
    return node


def test_a_group_lists_a_bounded_number_of_prefixes():
    assert listed_prefixes(None) == ["shards/"]
    assert listed_prefixes([]) == []
    assert listed_prefixes([16, 300]) == ["shards/p0010", "shards/p012c"]
    assert listed_prefixes(range(256, 512)) == [f"shards/p01{digit:x}" for digit in range(16)]


@pytest.mark.long
def test_the_bucket_alone_recovers_all_groups(url, clusters):  # noqa: F811
    top, node = on_bucket(clusters(), url)
    for name in "ab":
        fill(top / name)
    node.request("partition split", "/t/a")
    fill(top / "a" / "later")
    checkpoint(node, url)
    expected = digests(top)
    shutil.rmtree(top / "a" / "later")
    node.unmount()
    lose(node)
    assert fill(check_recovered(recovered(clusters(), url), expected, a=1, b=0) / "a" / "new")


@pytest.mark.long
@pytest.mark.parametrize("source", [0, 1])
@pytest.mark.parametrize("uploader", ["source", "target"])
@pytest.mark.parametrize("step", STEPS)
def test_a_kill_at_any_step_of_a_move_leaves_each_partition_once(url, clusters, source, uploader, step):  # noqa: F811
    """One of the two groups takes a checkpoint just before the kill. The partition also brings garbage along."""
    cluster = clusters()
    cluster.module = "tests.partitions.crashing"
    top, node = on_bucket(cluster, url)
    for name in ("a", "b", "c", "a/deleted"):
        fill(top / name, 3)
    for name in "bc":
        node.request("partition split", f"/t/{name}")
    if source:
        node.request("partition move", "/t/a", "--group", "1")
    checkpoint(node, url)
    before = digests(top)
    shutil.rmtree(top / "a" / "deleted")
    after = digests(top)
    node.unmount()
    time.sleep(2)  # the files are reaped
    (cluster.root / TRIGGER).write_text(f"{step} node {source if uploader == 'source' else 2}")
    dwd("partition", "move", "/t/a", "--group", "2", "--data", node.data, check=False)
    assert node.daemon.wait(30) == -signal.SIGKILL

    has_moved = STEPS.index(step) >= STEPS.index("ReleasePartition" if uploader == "source" else "ActivatePartition")
    expected, new = after if has_moved or uploader == "source" else before, recovered(clusters(), url)
    top = check_recovered(new, expected, a=2 if has_moved else source, b=1, c=2)
    if not has_moved:
        new.request("partition move", "/t/a", "--group", "2")
    assert digests(top) == expected
    assert fill(top / "a" / "new")


@pytest.mark.long
def test_a_moved_partition_is_served_before_the_target_has_a_checkpoint(url, clusters):  # noqa: F811
    cluster = clusters()
    cluster.module = "tests.partitions.crashing"
    top, node = on_bucket(cluster, url)
    for name in "ab":
        fill(top / name)
    node.request("partition split", "/t/b")
    checkpoint(node, url)
    (obstacle := node.data / "groups/1/store/checkpoint.draft").mkdir()  # fails every upload of the target group
    node.request("partition move", "/t/a", "--group", "1")
    fill(top / "a" / "later")
    obstacle.rmdir()
    checkpoint(node, url)
    expected = digests(top)
    node.unmount()
    lose(node)
    check_recovered(recovered(clusters(), url), expected, a=1, b=1)


@pytest.mark.long
def test_arriving_garbage_is_kept_until_the_target_has_a_checkpoint(url, clusters):  # noqa: F811
    cluster = clusters()
    cluster.module = "tests.partitions.crashing"
    top, node = on_bucket(cluster, url)
    for name in ("a/deleted", "b"):
        fill(top / name)
    node.request("partition split", "/t/b")
    checkpoint(node, url)
    expected = digests(top)
    shutil.rmtree(top / "a" / "deleted")
    node.unmount()
    wait_until(lambda: node.request("status")["segments"]["dead"], "the files are reaped")
    (cluster.root / TRIGGER).write_text("ActivatePartition node")
    dwd("partition", "move", "/t/a", "--group", "1", "--data", node.data, check=False)
    node.daemon.wait(30)
    check_recovered(recovered(clusters(), url), expected, a=0, b=1)


@pytest.mark.long
def test_a_cluster_frees_garbage_and_ended_groups_and_regains_its_replicas(url, clusters):  # noqa: F811
    cluster = clusters()
    top, first = on_bucket(cluster, url, 3)
    cluster.wait_for_voters(3)
    for name in "ab":
        fill(top / name)
        first.request("partition split", f"/t/{name}")
    fill(cluster.machines[1].mount() / "t" / "a" / "later")
    assert keys_below(url, "shards/p0011/")
    shutil.rmtree(top / "b")

    def is_freed():
        checkpoint(first, url)
        (first.path / "change").touch()
        return not keys_below(url, "shards/p0011/") and not keys_below(url, "checkpoints/groups/2/")

    wait_until(is_freed, "the data and checkpoints of group 2 are deleted", 90)
    cluster.wait_for_clean_fsck()
    expected = digests(top)
    for node in cluster.machines:
        node.unmount()
    lose(*cluster.machines)

    cluster = clusters()
    node = cluster.machine()
    assert node.request("recover", "--brick", url, "--force-new-cluster", "--yes")["kept_groups"] == [1]
    check_recovered(node, expected, a=1)
    for _ in range(2):
        prepare("join", other := cluster.machine(), "--token", node.token())
        other.serve()
    wait_for_replicas(node, 3)
    stop(node)
    assert digests(other.mount() / "t") == expected


@pytest.mark.long
def test_all_groups_migrate_to_a_bucket_and_back(url, clusters):  # noqa: F811
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    node.request("protect", "/t", "Replica2")
    for name in "ab":
        fill(top / name)
    node.request("partition split", "/t/a")
    expected = digests(top)

    def holders():
        return {row["id"] for row in node.request("brick ls")["bricks"] if row["shards"]}

    added = node.request("brick add", url)
    assert added["bytes_to_move"] >= 8 * 300_000
    wait_until(lambda: holders() == {added["id"]}, "all data is in the bucket")
    wait_until(lambda: keys_below(url, "checkpoints/groups/1/"), "the group has a checkpoint")
    node.request("partition move", "/t/b", "--group", "1")
    cluster.wait_for_clean_fsck()
    node.request("drill run", "bucket")
    assert node.request("brick drain", str(added["id"]), "--wait")["shards"] >= 8
    wait_until(lambda: not keys_below(url, "checkpoints/"), "the checkpoints are deleted")
    node.request("brick remove", str(added["id"]), "--yes")
    node.unmount()
    assert digests(node.mount() / "t") == expected
    cluster.wait_for_clean_fsck()
