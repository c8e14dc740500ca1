"""Volumes with partitions, on real daemons."""

import hashlib
import os
from pathlib import Path
from random import Random

from dwd.host.data_dir import GROUP_CONTROL_SOCKET, group_folder
from dwd.host.unix_socket import connect, peer_of
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably


def partitioned(cluster: Cluster, nodes: int = 1, *options: str) -> Path:
    """Start a volume, mount it on the first node, and return the partitioned directory /t on that mount."""
    cluster.begin(nodes, *options)
    first = cluster.machines[0]
    directory = first.mount() / "t"
    directory.mkdir()
    first.ask("partition enable", "/t", "--yes")
    return directory


def fill(directory: Path, files: int = 6) -> dict[str, str]:
    """Create a directory with durable inline and erasure-coded files, and return `digests` of it."""
    draw = Random(directory.name)
    (directory / "sub").mkdir(parents=True)
    for number in range(files):
        durably(directory / ("sub" if number % 2 else "") / f"f{number}", draw.randbytes(300_000 if number % 3 else 90))
    return digests(directory)


def digests(directory: Path) -> dict[str, str]:
    """Return the checksum of every file below a directory, by relative path."""
    files = (Path(folder, name) for folder, _, names in os.walk(directory, onerror=_raise) for name in names)
    return {str(one.relative_to(directory)): hashlib.sha256(one.read_bytes()).hexdigest() for one in files}


def _raise(error: OSError) -> None:
    raise error


def groups_of(machine: Machine) -> dict[str, int]:
    """Return the group of each partition, by path."""
    return {row["path"]: row["group"] for row in machine.ask("partition ls")["partitions"]}


def group_pid(machine: Machine, group: int) -> int:
    """Return the pid of a node's replica of a group. Raises OSError if it is not running."""
    with connect(group_folder(machine.data, group), GROUP_CONTROL_SOCKET, 2) as probe:
        return peer_of(probe).pid
