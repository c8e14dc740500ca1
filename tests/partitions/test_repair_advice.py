"""What the daemon advises while a group's repair is waiting."""

from random import Random

import pytest

from tests.mount.volume import durably, wait_until
from tests.partitions.operators import shard_files

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]


def test_a_lost_brick_is_not_blamed_on_a_node_without_a_replica(clusters):
    cluster = clusters()
    cluster.begin(4)
    first, *_, last = cluster.machines
    (first.mount() / "t").mkdir()
    first.request("partition enable", "/t", "--yes")
    (first.path / "t" / "a").mkdir()
    first.request("partition split", "/t/a", "--nodes", "n1,n2,n3")
    durably(first.path / "t" / "a" / "f", Random(0).randbytes(32 << 20))
    next(filter(shard_files, last.bricks)).rename(last.root / "unplugged")
    wait_until(lambda: "offline, and" in first.log, "the repair waits", 60)
    assert f"node remove {last.name}" not in first.log
