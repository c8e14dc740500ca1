"""An interrupted fsck continues where it was, and its counters need not fit in memory."""

import os

import pytest

from dwd.daemon.recovery import fsck_files
from dwd.storage.maintenance.fsck import Fsck
from tests.cluster.simulated import mount_on, run_dwd, start
from tests.system_simulation.machine.scheduler import current_process
from tests.system_simulation.nodes import Region
from tests.system_simulation.scripted import simulated
from tests.unit.fixtures.replicas import override


def _node_with_files(*, has_groups=False):
    region = Region("east", is_encrypted=True)
    region.found(node := region.new_node([1 << 30] * 2), "--protection", "Replica2")
    mount = mount_on(node)
    mount.mkdir("/t")
    if has_groups:
        node.dwd("partition enable", "/t", "--yes")
    for name in "abc":
        mount.mkdir(f"/t/{name}")
        for number in range(4):
            mount.write_file(f"/t/{name}/{number}", os.urandom(200_000))
    if has_groups:
        node.dwd("partition split", "/t/b")
        node.dwd("partition split", "/t/c")
    mount.unmount()
    return node


@pytest.mark.parametrize("has_groups", [False, True])
@simulated
def test_a_check_resumes_after_a_kill_with_its_findings(has_groups):
    override("dwd.storage.maintenance.fsck._SAVE_S", 0)
    override("dwd.storage.maintenance.fsck._BATCH_SEGMENTS", 1)
    node, verify, checked = _node_with_files(has_groups=has_groups), Fsck._verify, []

    async def verify_or_die(fsck, segment, *arguments, **options):
        checked.append(segment.id)
        if len(checked) == 12:
            node.daemon.exit(-9)
            current_process().exit(-9)
        return await verify(fsck, segment, *arguments, **options)

    Fsck._verify = verify_or_die
    min(node.bricks[0].glob("shards/*/*"), key=lambda path: path.name).write_bytes(b"damaged")
    node.is_wanted = False
    assert run_dwd(node, "fsck")[0] != 0
    node.kill()
    start(node)
    assert b"damaged-shard" not in (node.data / "store/fsck-data").read_bytes()
    _, report = run_dwd(node, "fsck", "--resume")
    assert 12 == len(set(checked)) < len(checked) <= 13 + has_groups  # two groups run at once
    before = len(checked)
    assert (report["shards"], [row["code"] for row in report["findings"]]) == (23, ["damaged-shard"])
    assert "resumed" in report["limits"]
    assert (run_dwd(node, "fsck", "--resume")[1]["limits"], len(checked)) == ("", before + 12)


@simulated
def test_counters_that_overflow_to_a_file_give_the_same_result():
    node, write, written = _node_with_files(), fsck_files._Scratch.write, []
    expected = node.dwd("fsck")
    override("dwd.storage.maintenance.core.metadata_check._REPORT_EVERY", 5)
    for name, value in (("_BLOCK", 1), ("_EMPTY", bytes(8)), ("_CACHED_BLOCKS_MAX", 1)):
        override(f"dwd.storage.maintenance.core.inode_counts.{name}", value)
    fsck_files._Scratch.write = lambda scratch, row: written.append(row) or write(scratch, row)
    assert (node.dwd("fsck"), expected["findings_total"]) == (expected, 0)
    assert len(written) > 30
