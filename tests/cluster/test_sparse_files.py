"""fallocate, lseek, clones and O_TMPFILE through mounts of two followers."""

from collections.abc import Callable

import pytest

from tests.cluster.machines import Cluster
from tests.mount.sparse_cases import CASES

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_sparse_file_operations_work_through_followers(clusters: Callable[[], Cluster]) -> None:
    """The commands are forwarded to the leader, and the other node's mount sees their results."""
    cluster = clusters()
    cluster.begin(3)
    leader = cluster.leader()
    first, second = (machine.mount() for machine in cluster.machines if machine is not leader)
    for case in CASES:
        case(first, second)
    cluster.wait_for_clean_fsck()
