"""Restoring a backup as a test's volume."""

from pathlib import Path

from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import dwd


def restored(cluster: Cluster, target: Path) -> Machine:
    """Restore the latest backup as a new node, and start and mount it."""
    node = cluster.machine()
    dwd("backup", "restore", target, "--data", node.data)
    node.serve()
    node.mount()
    return node
