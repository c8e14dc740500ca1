"""Checkpoints and `dwd recover` on one node, with a real daemon and mount."""

import os
import shutil
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from dwd.storage.metastore.checkpoints import checkpoint_files, read_checkpoint
from tests.harness.idleness import wait_until_idle
from tests.harness.large_stores import enlarge
from tests.mount.volume import Volume, durably, dwd, run_admin_command, wait_until
from tests.recovery.commands import command, recover


def _contents(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def _checkpoints(data: Path) -> list[Path]:
    found = [path for brick in sorted((data / "bricks").iterdir()) for path in checkpoint_files(brick)]
    return sorted(found, key=lambda path: path.name)


def _write(volume: Volume, files: dict[str, bytes], name: str) -> None:
    files[name] = os.urandom(300_000)
    durably(volume.path / name, files[name])


def _check(volume: Volume, files: Mapping[str, bytes]) -> None:
    volume.mount()
    assert {path.name: path.read_bytes() for path in volume.path.iterdir()} == files


def _remove(data: Path, *names: str) -> None:
    for name in names:
        shutil.rmtree(data / name)


def _stop(volume: Volume) -> None:
    volume.unmount()
    volume.stop_daemon()


def _crash(volume: Volume) -> None:
    volume.unmount()
    volume.kill_daemon()


def test_recover_handles_a_lost_log_store_or_data_directory(volume: Volume) -> None:
    data, files = volume.data, dict[str, bytes]()
    _write(volume, files, "first")
    assert recover(data)["error"]["code"] == "data-busy"
    _stop(volume)
    before = _contents(data)
    assert recover(data)["outcome"] == "healthy"
    assert _contents(data) == before

    _remove(data, "wal")
    assert "dwd recover" in dwd("serve", "--data", data, check=False).stderr
    before = _contents(data)
    assert recover(data, "--dry-run")["outcome"] == "recovered"
    assert _contents(data) == before
    assert recover(data)["source"].startswith("state store")
    assert (data / "damaged/store").is_dir()
    _check(volume, files)

    _write(volume, files, "only in the log")
    _crash(volume)
    _remove(data, "store")
    report = recover(data)
    assert (report["may_be_lost"], report["damaged_files"]) == ([], [])
    assert (data / "damaged.1/store").is_dir()
    _check(volume, files)

    _write(volume, files, "in the last checkpoint")
    _stop(volume)
    for path in data.iterdir():
        if path.name != "bricks":
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.rmtree(data / "bricks/1")
    assert "dwd recover" in dwd("serve", "--data", data, check=False).stderr
    assert recover(data)["source"].startswith("checkpoint")
    _check(volume, files)


def _remove_unreadable_snapshot(volume: Volume) -> None:
    report = command("backup", "create", volume.root / "backups", "--data", volume.data)
    assert report["unreadable_segments"] > 0
    assert all(name.startswith("inode ") for name in report["damaged_files"])  # removed, but perhaps not reaped yet
    volume.request("brick weigh", "1", "2")  # starts another round of repair
    wait_until(lambda: volume.request("status")["healing"]["state"] == "waiting", "the round has ended")
    assert "DWFS_SEGMENTS_LOST" in {row["code"] for row in volume.request("health", check=False)["codes"]}
    volume.request("snapshot rm", "old", "--yes")


@pytest.mark.long
def test_recovery_from_an_old_checkpoint_lists_damage_and_keeps_newer_shards(volume: Volume) -> None:
    data, files = volume.data, dict[str, bytes]()
    _write(volume, files, "kept")
    _write(volume, files, "deleted")
    volume.request("snapshot create", "old")
    _stop(volume)
    shards = set(data.glob("bricks/*/shards/*/*"))
    older = _checkpoints(data)[-1].name
    copies = {path: path.read_bytes() for path in _checkpoints(data) if path.name == older}
    volume.mount()
    _write(volume, files, "newer")
    newer = {path.name for path in set(data.glob("bricks/*/shards/*/*")) - shards}
    (volume.path / "deleted").unlink()
    volume.request("snapshot rm", "old", "--yes")
    wait_until(lambda: sum(path.exists() for path in shards) == len(shards) // 2, "the deleted file's shards are gone")
    _stop(volume)
    assert len(_checkpoints(data)) == 6
    for path in _checkpoints(data):
        with path.open("r+b") as file:
            file.write(b"damage")
    for path, content in copies.items():  # the daemon had deleted them before it removed their data
        path.write_bytes(content)
    _remove(data, "wal", "store")
    first, second = (next(path for path in shards if path.exists() and path.parts[-4] == n) for n in "12")
    first.rename(second.with_name(first.name))  # as if they had migrated since the checkpoint
    second.rename(first.with_name(second.name))

    report = recover(data)

    assert report["source"].endswith(older)
    assert (report["damaged_files"], report["damaged_snapshots"]) == (["/deleted"], ["old"])
    assert report["may_be_lost"]
    assert not any("free space was short" in warning for warning in report["warnings"])
    assert any("unmount every" in warning for warning in report["warnings"])
    volume.announce("unreadable|cannot be read|segment-lost")
    volume.mount()
    (volume.path / "deleted").unlink()
    _remove_unreadable_snapshot(volume)
    del files["deleted"], files["newer"]
    _write(volume, files, "afterward")
    assert {path.name: path.read_bytes() for path in volume.path.iterdir()} == files
    assert {path.name for path in data.glob("bricks/*/unreferenced/*")} == newer
    assert min(path.name for path in set(data.glob("bricks/*/shards/*/*")) if path.name > min(newer)) > max(newer)
    wait_until_idle(volume)
    volume.assert_fsck_clean()


@pytest.mark.long
def test_recover_uses_periodic_checkpoints_and_mirrors_on_external_bricks(
    tmp_path: Path, volumes: Callable[[], Volume]
) -> None:
    volume: Volume = volumes()
    data, files = volume.data, dict[str, bytes]()
    bricks = [tmp_path / f"brick {number}" for number in range(2)]
    brick_options = [argument for brick in bricks for argument in ("--brick", brick)]
    data.mkdir(exist_ok=True)
    (data / "dwd.toml").write_text("checkpoint_interval_s = 1\n")
    dwd("serve", "--background", "--data", data, "--protection", "Replica2", *brick_options)
    volume.mount()
    _write(volume, files, "file")
    volume.unmount()
    applied = run_admin_command(data, "statistics")["values"]["log.applied"]

    def is_saved() -> bool:
        found = (read_checkpoint(path) for path in checkpoint_files(bricks[1]))
        return any(checkpoint is not None and checkpoint.seal.applied >= applied for checkpoint in found)

    wait_until(is_saved, "a periodic checkpoint has the file")
    assert recover(tmp_path / "other", *brick_options)["error"]["code"] == "data-busy"
    volume.kill_daemon()
    shutil.rmtree(data)
    assert recover(data)["error"]["code"] == "not-found"
    assert recover(data, *brick_options)["outcome"] == "recovered"

    dwd("serve", "--background", "--data", data, "--metadata-mirrors", "1")
    _check(volume, files)
    wait_until(lambda: any(tmp_path.glob("*/metadata/*.seal")), "a mirror exists")
    _write(volume, files, "mirrored")
    _crash(volume)
    _remove(data, "wal", "store")
    assert recover(data)["outcome"] == "recovered"
    _check(volume, files)
    volume.assert_fsck_clean()


def test_a_large_store_is_recovered_from_increments_that_span_restarts(volume: Volume) -> None:
    data, files = volume.data, dict[str, bytes]()
    _stop(volume)
    enlarge(data)
    for name in "abcd":
        volume.mount()
        _write(volume, files, name)
        _stop(volume)
    assert max(path.stat().st_size for path in _checkpoints(data)) < 100_000
    _remove(data, "wal", "store", "bricks/1")
    assert recover(data)["source"].startswith("checkpoint")
    _check(volume, files)
