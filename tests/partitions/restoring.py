"""Restoring a backup as a test's volume."""

from pathlib import Path

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import dwd, wait_until


def restored(cluster: Cluster, target: Path) -> Machine:
    """Restore the latest backup as a new node, and start and mount it."""
    node = cluster.machine()
    dwd("backup", "restore", target, "--data", node.data)
    node.serve()
    node.mount()
    return node


def wait_for_replicas(node: Machine, count: int) -> None:
    """Wait until every group has a number of serving replicas."""

    def states() -> set[tuple[str, int]]:
        return {(row["state"], len(row["replicas"])) for row in node.request("partition ls", check=False)["groups"]}

    wait_until(lambda: states() == {("ok", count)}, f"every group has {count} replicas", 90)
