"""Whiteouts in a cluster, which an overlayfs upper layer needs."""

import errno
import os
from collections.abc import Callable

import pytest

from tests.cluster.machines import Cluster
from tests.harness.versions import create_baseline_volume
from tests.mount.renameat2 import WHITEOUT, renameat2
from tests.mount.volume import run

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


@pytest.mark.skipif(os.getuid() != 0, reason="only root may mount an overlay")
def test_a_mount_on_a_follower_can_be_an_upper_layer(three_nodes: Cluster) -> None:
    leader = three_nodes.leader()
    assert leader is not None
    mount, merged = (
        next(node for node in three_nodes.machines if node is not leader).mount(),
        three_nodes.root / "merged",
    )
    for directory in (merged, mount / "lower", mount / "upper", mount / "work"):
        directory.mkdir()
    for name in ("changed", "moved", "removed"):
        (mount / "lower" / name).write_text(name)
    layers = f"lowerdir={mount}/lower,upperdir={mount}/upper,workdir={mount}/work"
    run("mount", "-t", "overlay", "-o", layers, "overlay", merged)
    try:
        (merged / "changed").write_text("new")
        (merged / "moved").rename(merged / "target")
        (merged / "removed").unlink()
        assert {path.name: path.read_text() for path in merged.iterdir()} == {"changed": "new", "target": "moved"}
    finally:
        run("umount", merged)
    assert {path.name for path in (leader.mount() / "upper").iterdir() if path.is_char_device()} == {"moved", "removed"}


def test_whiteouts_wait_for_the_upgrade_but_not_for_a_remount(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    first = cluster.machine()
    first.init()
    create_baseline_volume(first.data)
    first.serve()
    for _ in range(2):
        cluster.grow()
    cluster.wait_for_voters(3)
    mount = first.mount()
    (mount / "old").touch()
    assert renameat2(mount / "old", mount / "new", WHITEOUT) == errno.EINVAL
    first.request("upgrade finalize", "--yes")
    assert renameat2(mount / "old", mount / "new", WHITEOUT) == 0
