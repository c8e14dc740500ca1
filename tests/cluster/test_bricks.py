"""What is promised of bricks holds for those of all nodes. One cluster, which each test leaves whole."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.machines import Cluster
from tests.mount.volume import durably, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.unforgiving]

_CONTENT = bytes(range(256)) * 4096


@pytest.fixture(scope="module")
def cluster(shared_clusters: Callable[[], Cluster]) -> Cluster:
    """Three nodes of two bricks, all of which the first writes to; it has mounted."""
    made = shared_clusters()
    made.begin(3)
    first = made.machines[0]
    wait_until(lambda: sum(one["state"] == "online" for one in first.ask("brick ls")["bricks"]) == 6, "all bricks work")
    first.mount()
    return made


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
    assert (first.mount() / "file").read_bytes() == _CONTENT


def test_what_if_nodes_are_lost(cluster: Cluster) -> None:
    """Each node counts the smallest files, too; without two of three there are no metadata, and so no files."""
    durably(cluster.machines[0].path / "small", b"abc")
    for machine in cluster.machines[:2]:
        files = machine.ask("where", "/")
        for lost, fate in ((["node:1"], "zero-margin"), (["node:2", "node:3"], "unreadable")):
            (row,) = machine.ask("what-if lose", *lost)["exposed"]
            assert (row["fate"], row["files"], row["bytes"]) == (fate, files["files"], files["size"])
            assert "/small" in row["some"]
