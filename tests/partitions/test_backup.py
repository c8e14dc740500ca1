"""Backups and queries cover the partitions of all groups."""

import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import attrs
import pytest

from dwd.cli import backup_source
from dwd.wire.admin.backup import BackupCreateReport, BackupCreateRequest
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import dwd, wait_until
from tests.partitions.restoring import restored
from tests.partitions.volumes import digests, fill, group_pid, groups_of, partitioned


@attrs.frozen
class Volume:
    """One node, with /t/a in group 1 and /t/b in the root group."""

    node: Machine
    top: Path
    target: Path


@pytest.fixture(scope="module")
def volume(shared_clusters: Callable[[], Cluster]) -> Volume:
    cluster = shared_clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    fill(top / "b")
    node.request("quota set", "/t/a", "--size", "1GiB")
    node.request("partition split", "/t/a")
    fill(top / "a" / "later")
    return Volume(node, top, cluster.root / "backups")


def test_a_restored_backup_keeps_its_groups(volume: Volume, clusters: Callable[[], Cluster]) -> None:
    (volume.top / "a" / "buffered").write_bytes(b"not synced")
    first = volume.node.request("backup create", str(volume.target))
    expected = digests(volume.top)
    second = volume.node.request("backup create", str(volume.target))
    assert second["sent_bytes"] < first["sent_bytes"] / 10

    node = restored(clusters(), volume.target)
    top = node.path / "t"
    assert digests(top) == expected
    assert groups_of(node) == {"/t/a": 1, "/t/b": 0}
    assert node.request("fsck")["findings_total"] == 0
    assert (top / "a").stat().st_ino == (volume.top / "a").stat().st_ino
    assert [row["path"] for row in node.request("quota ls")["quotas"]] == ["/t/a"]

    used = {path.stat().st_ino for path in top.rglob("*")}
    fill(top / "a" / "new")
    assert not used & {path.stat().st_ino for path in (top / "a" / "new").rglob("*")}
    expected = digests(top)
    node.request("partition move", "/t/b", "--group", "1")
    assert digests(top) == expected


def test_sql_and_usage_see_one_tree(volume: Volume) -> None:
    (volume.top / "a" / "sub" / "fresh").write_bytes(b"12345")
    rows = volume.node.request("sql", "SELECT path, size FROM files WHERE type = 'file'", "--fresh")["rows"]
    assert dict(map(tuple, rows)) == {f"/t/{name}": (volume.top / name).stat().st_size for name in digests(volume.top)}
    usage = {row["path"]: row["files"] for row in volume.node.request("usage", "/t")["largest"]}
    assert usage == {f"/t/{name}": len(digests(volume.top / name)) for name in os.listdir(volume.top)}


@pytest.mark.long
def test_an_unavailable_group_fails_a_backup(volume: Volume, tmp_path: Path) -> None:
    pid = group_pid(volume.node, 1)
    os.kill(pid, signal.SIGSTOP)
    try:
        done = dwd("backup", "create", tmp_path / "target", "--data", volume.node.data, check=False)
    finally:
        os.kill(pid, signal.SIGCONT)
    assert done.returncode
    assert "group 1 is unavailable" in done.stderr
    assert not list(tmp_path.glob("target/backups/*"))


@pytest.mark.long
def test_scheduled_backups_verify_prune_and_drills(volume: Volume, tmp_path: Path) -> None:
    node, target = volume.node, str(tmp_path / "target")
    made = [node.request("backup create", target) for _ in range(2)]
    assert made[0]["inodes"] == 2 + len(list(volume.top.rglob("*")))
    node.request("schedule add", "nightly", "--every", "1d", "--", "backup", "create", target)
    node.request("schedule run", "nightly")
    wait_until(lambda: len(node.request("backup ls", target)["backups"]) == 3, "the scheduled backup is complete")
    node.request("backup prune", target, "--keep-last", "1", "--yes")
    node.request("backup verify", target)
    node.request("drill run", "site", "--backup", target)


@pytest.mark.long
def test_backups_during_moves_have_each_partition_once(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, (first, second, _) = partitioned(cluster, 3), cluster.machines
    for name in "abc":
        fill(top / name)
    expected, target = digests(top), cluster.root / "backups"

    def move() -> None:
        for name in "abc":
            first.request("partition split", f"/t/{name}")
        for name, group in ("a2", "a3", "b3"):
            first.request("partition move", f"/t/{name}", "--group", group)

    mover, made = threading.Thread(target=move), []
    mover.start()
    while mover.is_alive():
        made.append(second.request("backup create", str(target), "--full"))
    assert groups_of(first) == {"/t/a": 3, "/t/b": 3, "/t/c": 3}
    assert {backup["inodes"] for backup in made} == {2 + len(list(top.rglob("*")))}
    assert len({backup["data_bytes"] for backup in made}) == 1
    assert digests(restored(clusters(), target).path / "t") == expected


@pytest.mark.long
def test_data_that_moves_or_is_deleted_after_the_cuts_is_backed_up(
    clusters: Callable[[], Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = clusters()
    top, node, target = partitioned(cluster), cluster.machines[0], str(cluster.root / "backups")
    for name in "ab":
        fill(top / name / "old")
    node.request("partition split", "/t/a")
    expected, write_backup = digests(top), backup_source.write_backup

    def write_after_changes(*arguments: Any, **options: Any) -> BackupCreateReport:
        node.request("partition split", "/t/b")
        for name in "ab":
            shutil.rmtree(top / name / "old")
        time.sleep(5)  # long enough for garbage collection
        return write_backup(*arguments, **options)

    monkeypatch.setattr(backup_source, "write_backup", write_after_changes)
    report = backup_source.create(node.data, target, BackupCreateRequest(target=target), lambda _: None)
    assert isinstance(report, BackupCreateReport), report
    assert digests(restored(clusters(), Path(target)).path / "t") == expected
    wait_until(
        lambda: not any(path.is_file() for brick in node.bricks for path in (brick / "shards").rglob("*.*")),
        "the holds end",
    )
