"""Upgrades, CA rotation, the security audit and the support bundle cover all groups."""

import shutil
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from dwd.model.cluster_version import NEWEST
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.sqlite_snapshot import open_checkpoint
from dwd.system.host.data_dir import group_directory
from tests.cluster.machines import Cluster
from tests.harness.versions import Installation
from tests.mount.volume import dwd, wait_until
from tests.partitions.operators import refusal
from tests.partitions.restoring import restored, wait_for_replicas
from tests.partitions.volumes import digests, fill, group_pid, partitioned
from tests.recovery.rolling import mount, peers, start_cluster, under_load

pytestmark = pytest.mark.long

_GROUPS_FAIL = """
import os, sys
if "/groups/" in sys.argv[-1]:
    os._exit(9)
"""


@pytest.mark.real_exec
def test_a_rolling_upgrade_keeps_groups_serving_and_raises_their_version(
    clusters: Callable[[], Cluster], tmp_path: Path
) -> None:
    old, new = Installation.of_source(tmp_path / "old"), Installation.of_source(tmp_path / "new", version="99.0")
    flawed = Installation.of_source(tmp_path / "flawed", version="99.1", flaw=_GROUPS_FAIL)
    (versions,) = new.prefix.glob("lib/*/site-packages/dwd/model/cluster_version.py")
    versions.write_text(f"{versions.read_text()}\nNEWEST = {NEWEST + 1}\n")
    cluster = clusters()
    start_cluster(cluster, old)
    first, *peer_machines = cluster.machines
    mount(first, old)
    (first.path / "t").mkdir()
    first.request("partition enable", "/t", "--yes")
    (first.path / "t" / "a").mkdir()
    first.request("partition split", "/t/a")

    with under_load([first.path / "t" / "a"]) as load:
        options = (*peers(peer_machines), "--settle", "1s")
        report = new.dwd("upgrade start", first.data, *options, "--to", flawed.prefix, "--timeout", "15s", status=1)
        assert report["state"] == "failed"
        assert "its replica of group 1 is not serving" in report["problem"]
        assert new.dwd("upgrade start", first.data, *options)["state"] == "done"
        pids = [group_pid(machine, 1) for machine in cluster.machines]
        assert new.dwd("upgrade finalize", first.data, "--yes")["cluster_version"] == NEWEST + 1
        fill(first.path / "t" / "b")
        first.request("partition move", "/t/b", "--group", "1")  # which waits until the group is up to date
        assert [group_pid(machine, 1) for machine in cluster.machines] == pids
    load.verify(first.path / "t" / "a")
    assert new.dwd("upgrade rollback", first.data, status=3)["error"]["code"] == "not-safe"
    first.unmount()
    for node in cluster.machines:
        node.stop()
        (node.data / "dwd.log").unlink()  # it has the failures of the flawed build
    with open_checkpoint(group_directory(first.data, 1) / "store" / "namespace.db") as (store, _):
        assert State(store).version == NEWEST + 1


@pytest.mark.real_exec
def test_groups_of_the_previous_release_replay_move_while_mixed_and_gain_snapshots(
    clusters: Callable[[], Cluster], tmp_path: Path
) -> None:
    old, new = Installation.of_release(tmp_path / "old", "0.2.0"), Installation.of_source(tmp_path / "new")
    cluster = clusters()
    start_cluster(cluster, old)
    first, second, third = cluster.machines
    mount(first, old, "-o", "noautostart")
    (top := first.path / "t").mkdir()
    first.request("partition enable", "/t", "--yes")
    for name in "abcd":
        fill(top / name)
    first.request("quota set", "/t/a", "--bytes", "1G")
    first.request("partition split", "/t/a")
    for node, name in zip((third, first, second), "bcd", strict=True):
        node.kill()
        new.dwd("serve", node.data, "--background")
        wait_for_replicas(first, 3)
        fill(top / "a" / name)
        if node is third:  # the coordinator still has the old release; the new one refuses moves until finalization
            first.request("partition move", "/t/a", "--to", third.name)
            first.request("partition move", "/t/b", "--group", "1")
            assert "version" in refusal(third, "snapshot create")
            new.dwd("backup create", third.data, tmp_path / "backup")
            assert digests(restored(clusters(), tmp_path / "backup").path / "t") == digests(top)
    new.dwd("upgrade finalize", first.data, "--yes")
    first.request("snapshot create", "upgraded")
    expected = digests(top)
    shutil.rmtree(top / "a" / "sub")
    first.request("partition split", "/t/a")
    assert digests(second.mount("-o", "snapshot=upgraded") / "t") == expected
    assert [row for row in first.request("fsck", check=False)["findings"] if row["severity"] == "error"] == []


def test_ca_rotation_security_audit_and_support_bundle_cover_all_groups(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, (first, second, third) = partitioned(cluster, 3), cluster.machines
    fill(top / "a")
    first.request("partition split", "/t/a")
    pids = [group_pid(machine, 1) for machine in cluster.machines]
    with under_load([top / "a"], 0.05) as load:
        first.request("ca rotate", "--yes")
        wait_until(lambda: first.request("ca status", check=False)["stage"] == "settled", "the CA is rotated", 60)
    load.verify(top / "a")
    assert [group_pid(machine, 1) for machine in cluster.machines] == pids
    third.stop()
    third.serve()  # its replica has only the new CA
    wait_until((group_directory(third.data, 1) / "admin.sock").exists, "the replica serves again", 60)
    second.stop()
    assert fill(top / "a" / "later") == digests(top / "a" / "later")

    rules = ("--rule", "data-permissions", "--rule", "socket-permissions")
    assert first.request("security audit", *rules, check=False)["outcome"] == "passed"
    (group_directory(first.data, 1) / "store").chmod(0o755)
    (group_directory(first.data, 1) / "control.sock").chmod(0o666)
    results = first.request("security audit", *rules, check=False)["results"]
    assert [(result["status"], "groups/1/" in result["evidence"]) for result in results] == [("fail", True)] * 2

    dwd("debug", "bundle", "--data", first.data, "--output", cluster.root / "bundle.tar.gz")
    with tarfile.open(cluster.root / "bundle.tar.gz") as bundle:
        assert {"dwd-bundle/groups/1.json", "dwd-bundle/daemon/partition-ls.json"} <= set(bundle.getnames())
