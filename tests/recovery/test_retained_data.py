"""Deleted data is kept until no state that `dwd recover` may choose refers to it, unless space is short."""

import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

import pytest

from dwd.model.units import MIB
from dwd.storage.metastore.checkpoints import checkpoint_files, read_checkpoint
from tests.cluster.disks import SmallDisk, can_make_disks
from tests.cluster.machines import Cluster
from tests.integration.metrics_page import scrape
from tests.mount.volume import Volume, durably, dwd, run_admin_command, wait_until
from tests.recovery.commands import recover


def _replace(path: Path, size: int = 300_000) -> bytes:
    content = os.urandom(size)
    durably(path.with_name("new"), content)
    path.with_name("new").rename(path)
    return content


def _shards(bricks: Iterable[Path]) -> list[Path]:
    found = [path for brick in bricks for path in brick.glob("shards/*/*")]
    assert found
    return found


def _metric(data: Path, name: str) -> float:
    return next(float(line.split()[1]) for line in scrape(data).splitlines() if line.startswith(f"{name} "))


def _checkpoint_indexes(bricks: Iterable[Path]) -> list[int]:
    checkpoints = (read_checkpoint(path) for brick in bricks for path in checkpoint_files(brick))
    return [checkpoint.seal.applied for checkpoint in checkpoints if checkpoint]


def _take_checkpoint(data: Path) -> None:
    applied = run_admin_command(data, "statistics")["values"]["log.applied"]

    def is_written() -> bool:
        run_admin_command(data, "schedule run", "checkpoint", check=False)  # refused while an earlier run goes on
        return sum(index >= applied for index in _checkpoint_indexes((data / "bricks").iterdir())) >= 3

    wait_until(is_written, "three bricks have a current checkpoint")


def _block_checkpoints(bricks: Iterable[Path]) -> None:
    for brick in bricks:
        (brick / "checkpoints/draft").mkdir(parents=True)


def test_a_replaced_file_is_readable_in_the_older_checkpoint(volume: Volume) -> None:
    data, path = volume.data, volume.path / "file"
    _replace(path)
    _take_checkpoint(data)
    shards = _shards((data / "bricks").iterdir())
    content = _replace(path)
    wait_until(lambda: not any(shard.exists() for shard in shards), "the first version has been removed")
    volume.unmount()
    volume.kill_daemon()
    for name in ("wal", "store"):
        shutil.rmtree(data / name)
    for brick in (data / "bricks").iterdir():
        for newest in checkpoint_files(brick)[-1:]:
            newest.write_bytes(b"damaged")

    assert recover(data)["damaged_files"] == []
    assert (volume.mount() / "file").read_bytes() == content


@pytest.mark.long
@pytest.mark.skipif(not can_make_disks(), reason="needs root")
def test_retained_data_is_released_when_space_is_short_and_that_is_reported(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    machine = cluster.machine()
    machine.disk = disk = SmallDisk(cluster.root / "disk")
    disk.begin(200)
    dwd("serve", "--background", "--data", machine.data)
    bricks, path = list((machine.data / "bricks").iterdir()), machine.mount() / "file"
    _replace(path, 4 * MIB)
    _take_checkpoint(machine.data)
    _block_checkpoints(bricks)
    shards = _shards(bricks)
    path.unlink()
    wait_until(lambda: _metric(machine.data, "dwfs_recovery_retained_bytes") >= 4 * MIB, "the data is retained")
    assert all(shard.exists() for shard in shards)
    assert "DWFS_RECOVERY_INCOMPLETE" not in machine.health_codes()

    disk.fill()
    wait_until(lambda: not any(shard.exists() for shard in shards), "the data has been removed")
    disk.free()
    assert "DWFS_RECOVERY_INCOMPLETE" in machine.health_codes()
    assert _metric(machine.data, "dwfs_recovery_released_segments_total")
    machine.unmount()
    machine.kill()
    for name in ("wal", "store"):
        shutil.rmtree(machine.data / name)
    report = recover(machine.data, "--dry-run")
    assert report.get("damaged_files") == ["/file"], report
    assert any("free space was short" in warning for warning in report["warnings"])


@pytest.mark.long
def test_the_leader_keeps_data_for_the_checkpoints_of_followers(three_nodes: Cluster) -> None:
    leader = three_nodes.leader()
    assert leader is not None
    path = leader.mount() / "file"
    _replace(path)
    shards = _shards(leader.bricks)
    before = leader.values()["log.applied"]
    path.unlink()
    wait_until(lambda: not any(shard.exists() for shard in shards), "the data has been removed")
    for machine in three_nodes.machines:
        assert min(_checkpoint_indexes(machine.bricks)) > before
