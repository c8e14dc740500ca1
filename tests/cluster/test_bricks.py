"""What is promised of bricks holds for those of all nodes. One cluster, which each test leaves whole."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_CONTENT = bytes(range(256)) * 4096


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Three nodes of two bricks; the first has mounted."""
    made = shared_clusters()
    made.begin(3)
    _wait_until_all_work(made, 6)
    made.machines[0].mount()
    return made


def _wait_until_all_work(cluster: Cluster, bricks: int) -> None:
    def working(machine: Machine) -> int:
        return sum(one["state"] == "online" for one in machine.ask("brick ls")["bricks"])

    wait_until(lambda: set(map(working, cluster.machines)) == {bricks}, "each node sees all bricks work")


def _write(cluster: Cluster, name: str, content: bytes) -> None:
    """Through the first node; a verb of another answers from the state that it has."""
    durably(cluster.machines[0].path / name, content)

    def sizes() -> set[object]:
        return {machine.ask("where", f"/{name}", check=False).get("size") for machine in cluster.machines}

    wait_until(lambda: sizes() == {len(content)}, "each node knows of it")


def test_orphans_are_kept_on_the_bricks_of_other_nodes_too(cluster: Cluster) -> None:
    """A node that starts anew sweeps what its last life left on all bricks: each keeps it, and none deletes it."""
    first = cluster.machines[0]
    durably(first.path / "file", _CONTENT)
    (place,) = first.ask("where", "/file")["segments"]
    unnamed = f"{int(place['segment'], 16) + (1 << 20):016x}.0"  # of the same epoch, and in the same folder
    kept: list[Path] = []
    for brick in (brick for machine in cluster.machines for brick in machine.bricks):
        (shard,) = brick.glob(f"shards/*/{place['segment']}.*")
        shutil.copy(shard, shard.with_name(unnamed))
        kept.append(brick / "strays" / unnamed)
    first.unmount()
    first.stop()
    first.serve()
    wait_until(lambda: all(path.exists() for path in kept), "every brick has set its orphan aside", 30)
    _wait_until_all_work(cluster, 6)
    assert (first.mount() / "file").read_bytes() == _CONTENT


def test_what_if_nodes_are_lost(cluster: Cluster) -> None:
    """Each node counts the smallest files, too; without two of three there are no metadata, and so no files."""
    _write(cluster, "small", b"abc")
    for machine in cluster.machines[:2]:
        files = machine.ask("where", "/")
        for lost, fate in ((["node:1"], "zero-margin"), (["node:2", "node:3"], "unreadable")):
            (row,) = machine.ask("what-if lose", *lost)["exposed"]
            assert (row["fate"], row["files"], row["bytes"]) == (fate, files["files"], files["size"])
            assert "/small" in row["some"]


def test_what_a_follower_moves_under_a_policy_is_converted(cluster: Cluster) -> None:
    """A file, and a folder with one: the leader learns of them from the log, and puts a copy on each node."""
    leader = cluster.leader()
    follower = next(machine for machine in cluster.machines if machine is not leader)
    root = follower.path if follower.mount_pid else follower.mount()
    for name in ("safe", "folder"):
        (root / name).mkdir()
    for name in ("moved", "folder/below"):
        durably(root / name, _CONTENT)
    follower.ask("protect", "/safe", "Replica3")
    wait_until(lambda: follower.ask("protect", "/safe")["conversion"] is None, "the empty folder is converted", 20)
    for name in ("moved", "folder"):
        (root / name).rename(root / "safe" / name)

    def nodes_with_copies() -> set[tuple[int, ...]]:
        segments = follower.ask("where", "/safe")["segments"]
        return {tuple(sorted(brick // 1000 for brick in one["bricks"])) for one in segments}

    wait_until(lambda: nodes_with_copies() == {(0, 2, 3)}, "each node has a copy of all", 30)
    assert (root / "safe/moved").read_bytes() == (root / "safe/folder/below").read_bytes() == _CONTENT


def test_a_follower_answers_for_scrub_healing_and_drains(cluster: Cluster) -> None:
    """The leader does the work, and begins at once. A scrub that was begun at a follower never ended."""
    leader = cluster.leader()
    assert leader is not None
    follower = next(machine for machine in cluster.machines if machine is not leader)
    _write(cluster, "scrubbed", _CONTENT)
    (place,) = follower.ask("where", "/scrubbed")["segments"]
    (shard,) = follower.bricks[0].glob(f"shards/*/{place['segment']}.*")
    shard.write_bytes(shard.read_bytes()[:-1])
    scrub = follower.ask("scrub start", "--wait", check=False)
    assert (scrub["running"], scrub["damaged"]) == (False, 1)
    assert follower.ask("scrub status", check=False)["started"] == scrub["started"]
    wait_until(lambda: follower.ask("heal status")["mended"] == 1, "the shard is mended")
    follower.ask("brick add", str(cluster.root / "seventh"))
    drained = next(one["id"] for one in follower.ask("brick ls")["bricks"] if one["path"] == str(follower.bricks[0]))
    _wait_until_all_work(cluster, 7)
    follower.ask("brick drain", str(drained), "--wait")
    assert drained not in {one["id"] for one in follower.ask("where", "/")["bricks"]}
