"""Stopping a volume with partitions, and checking it after a recovery."""

from pathlib import Path

from tests.cluster.machines import Machine
from tests.partitions.volumes import digests, groups_of


def stop(*nodes: Machine) -> None:
    for node in nodes:
        node.unmount()
    for node in nodes:
        node.stop()


def check_recovered(node: Machine, expected: dict[str, str], **groups: int) -> Path:
    """Start a recovered node, check its files and return /t."""
    node.serve()
    top = node.mount() / "t"
    assert digests(top) == expected
    assert groups_of(node) == {f"/t/{name}": group for name, group in groups.items()}
    assert [
        finding for finding in node.request("fsck", check=False)["findings"] if finding["severity"] == "error"
    ] == []
    return top
