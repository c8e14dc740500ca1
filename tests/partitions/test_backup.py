"""Backups and queries cover the partitions of all groups."""

import os
import shutil
import signal
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count, takewhile
from pathlib import Path
from typing import Any

import attrs
import pytest

from dwd.cli import backup_source
from dwd.operations.backup.io.decryption import BackupDecoder
from dwd.operations.backup.io.repository import open_repository
from dwd.statemachine.schema import keys
from dwd.wire.admin.backup import BackupCreateReport, BackupCreateRequest
from tests.cluster.machines import Cluster, Machine
from tests.harness.sizes import size
from tests.harness.versions import Installation
from tests.mount.volume import dwd, wait_until
from tests.partitions.restoring import restored, wait_for_replicas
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


@pytest.mark.long
def test_a_restored_backup_keeps_its_groups(volume: Volume, clusters: Callable[[], Cluster]) -> None:
    (volume.top / "a" / "buffered").write_bytes(b"not synced")
    first = volume.node.request("backup create", str(volume.target))
    expected = digests(volume.top)
    second = volume.node.request("backup create", str(volume.target))
    assert second["sent_bytes"] < first["sent_bytes"] / 10
    volume.node.request("backup restore", str(volume.target), "--path", "/t", "--to", str(volume.target.parent / "out"))
    assert digests(volume.target.parent / "out/t") == expected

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


@pytest.mark.long
def test_a_backup_is_consistent_across_groups_and_copies_one_at_a_time(
    clusters: Callable[[], Cluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = clusters()
    top, node, target = partitioned(cluster), cluster.machines[0], str(cluster.root / "backups")
    for name in "abc":
        (top / name).mkdir()
    for name in "ac":
        node.request("partition split", f"/t/{name}")
    stop, open_cut, copies = threading.Event(), backup_source.open_cut, []

    def write() -> None:
        for number in takewhile(lambda _: not stop.wait(0.001), count()):
            (top / "abc"[number % 3] / f"step-{number}").touch()

    def open_and_count(*arguments: Any) -> Any:
        copies.append(len(list((node.data / "store").glob("backup.db.*"))))
        return open_cut(*arguments)

    monkeypatch.setattr(backup_source, "open_cut", open_and_count)
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            wait_until((top / "a" / "step-9").exists, "the writer runs")
            for _ in range(size(3, 20)):
                report = backup_source.create(node.data, target, BackupCreateRequest(target=target), lambda _: None)
                assert isinstance(report, BackupCreateReport), report
        finally:
            stop.set()
        writer.result()
    assert max(copies) == 1
    assert not list((node.data / "store").glob("backup.*"))
    with open_repository(target) as repository:
        for backup in repository.ids():
            rows = BackupDecoder().all_rows(repository, repository.load(backup).manifest)
            names = (keys.entry_name(key) for key, _ in rows if key.startswith(b"D"))
            steps = sorted(int(name[5:]) for name in names if name.startswith(b"step-"))
            assert steps == list(range(max(10, len(steps))))


@pytest.mark.long
def test_an_encrypted_export_restores_groups_that_regain_their_replicas(
    volume: Volume, clusters: Callable[[], Cluster], tmp_path: Path
) -> None:
    key, target, export = tmp_path / "key", str(tmp_path / "target"), str(tmp_path / "export")
    key.touch(0o600)
    key.write_text(os.urandom(32).hex())
    first, second = (volume.node.request("backup create", target, "--key-file", str(key)) for _ in range(2))
    assert second["sent_bytes"] < first["sent_bytes"] / 10
    volume.node.request("backup export", target, export)
    cluster = clusters()
    node = cluster.machine()
    dwd("backup", "restore", export, "--data", node.data, "--key-file", key)
    node.serve()
    for listen in (("--listen", node.address), ()):
        other = cluster.machine()
        other.join(node.request("token create", *listen)["token"], "--key-file", str(key))
        other.serve()
    wait_for_replicas(node, 3)
    other.request("partition move", "/t/b", "--group", "1")
    assert digests(other.mount() / "t") == digests(volume.top)
    assert other.request("usage", "/")["largest"][0]["files"] == len(digests(volume.top))


@pytest.mark.long
def test_verify_names_the_damaged_files_of_every_group(volume: Volume, tmp_path: Path) -> None:
    volume.node.request("backup create", str(tmp_path))
    for path in tmp_path.glob("objects/*/*"):
        if path.stat().st_size > 200_000:
            path.unlink()
    affected = volume.node.request("backup verify", str(tmp_path), check=False)["affected_files"]
    assert {"/t/a/later/f2", "/t/b/f2"} <= set(affected)


@pytest.mark.long
@pytest.mark.parametrize("scenario", ["brick", "node", "quorum", "site"])
def test_drills_cover_all_groups(volume: Volume, scenario: str) -> None:
    report = volume.node.request("drill run", scenario, check=False)
    assert report["validation"], report
    assert report["validation"]["valid"], report
    assert report["validation"]["entries"] == 1 + len(list(volume.top.rglob("*")))


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.real_exec
def test_groups_of_the_previous_release_are_backed_up_and_restored(
    clusters: Callable[[], Cluster], tmp_path: Path
) -> None:
    old, node = Installation.of_release(tmp_path / "old", "0.2.0"), clusters().machine()
    old.dwd("serve", node.data, "--background")
    try:
        (top := node.mount() / "t").mkdir()
        old.dwd("partition enable", node.data, "/t", "--yes")
        fill(top / "a")
        old.dwd("partition split", node.data, "/t/a")
        fill(top / "a" / "later")
        expected = digests(top)
        node.unmount()
        old.dwd("backup create", node.data, tmp_path / "old-command")
        node.request("backup create", str(tmp_path / "old-daemon"))
    finally:
        old.dwd("stop", node.data)
    node.serve()
    node.request("backup create", str(tmp_path / "not-finalized"))
    assert node.request("usage", "/t")["largest"][0]["files"] == len(expected)
    for name, group in (("old-command", 0), ("old-daemon", 1), ("not-finalized", 1)):
        copy = restored(clusters(), tmp_path / name)
        assert (digests(copy.path / "t"), groups_of(copy)) == (expected, {"/t/a": group})


@pytest.mark.long
def test_paths_are_restored_into_a_partitioned_directory(clusters: Callable[[], Cluster], tmp_path: Path) -> None:
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    node.request("trash set", "--days", "1")
    node.request("backup create", str(tmp_path))
    for name in ("sub", "f2"):
        node.request("backup restore", str(tmp_path), "--path", f"/t/a/{name}", "--to", str(top))
        copy, original = (top / name).stat(), (top / "a" / name).stat()
        assert (copy.st_mode, copy.st_mtime_ns) == (original.st_mode, original.st_mtime_ns)
    assert digests(top / "sub") == digests(top / "a/sub")
    assert (top / "f2").read_bytes() == (top / "a/f2").read_bytes()
    assert node.request("trash ls")["entries"] == []
