"""Metadata mirrors on a real daemon: acknowledged changes survive a lost data directory, a full mirror and a kill."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.sizes import sampled
from tests.harness.time_limits import time_limit
from tests.integration.conftest import MakeDaemon
from tests.integration.daemon import Daemon, dwd, flip, wait_until

BODY = b"x" * 5000


def status(daemon: Daemon) -> dict[str, Any]:
    """Return the output of `dwd status`."""
    report: dict[str, Any] = json.loads(dwd("status", "--json", "--data", daemon.data).out)
    return report


def mirror_findings(daemon: Daemon) -> list[str]:
    """Return the health findings about metadata mirrors."""
    findings = json.loads(dwd("health", "detail", "--json", "--data", daemon.data).out)["findings"]
    return [str(found) for found in findings if found["code"] == "DWFS_METADATA_MIRRORS"]


def mirrors_added(daemon: Daemon) -> int:
    """Return how many times the daemon has logged a new mirror."""
    return daemon.log().count("is now a metadata mirror")


def fill(daemon: Daemon, count: int, prefix: bytes = b"f") -> None:
    """Create files that are durable on return."""
    client = daemon.client()
    for i in range(count):
        client.store(client.make(prefix + b"%d" % i).number, 0, BODY)
    client.barrier()
    client.close()


def assert_files_intact(daemon: Daemon, count: int, prefix: bytes = b"f") -> None:
    """Assert that every file written by `fill` reads back correctly."""
    client = daemon.client()
    for i in range(count):
        inode = client.lookup(prefix + b"%d" % i)
        assert inode is not None
        assert client.read_all(inode.number) == BODY
    client.close()


@pytest.fixture
def mirrored(make_daemon: MakeDaemon) -> Daemon:
    """A daemon with three mirrors, all on the device of the data directory."""
    daemon = make_daemon("--metadata-mirrors", "3").start()
    wait_until(lambda: mirrors_added(daemon) == 3)
    assert status(daemon)["problems"] == []
    return daemon


@pytest.mark.long
def test_a_single_device_has_no_mirrors_and_no_warning(daemon: Daemon) -> None:
    fill(daemon, 2)
    assert list(daemon.data.glob("bricks/*/metadata")) == []
    assert not (daemon.data / "mirrors").exists()
    assert status(daemon)["problems"] == []
    assert status(daemon)["metadata_mirrors"] == "0 of 3: all bricks are on the same device as the data directory"
    assert mirror_findings(daemon) == []


@pytest.mark.parametrize(
    "gone", sampled([("identity", "wal", "store", "mirrors"), ("wal",), ("store",), ("identity",)], 2)
)
def test_a_lost_data_directory_is_restored_from_a_mirror(mirrored: Daemon, gone: tuple[str, ...]) -> None:
    """Two of the three mirrors are lost as well, and are replaced afterward."""
    fill(mirrored, 20)
    mirrored.kill()
    for name in gone:
        path = mirrored.data / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    for index in (0, 2):
        shutil.rmtree(mirrored.brick(index) / "metadata")
    mirrored.options = ()
    mirrored.start()
    assert_files_intact(mirrored, 20)
    assert "restored from the mirror on brick 2" in mirrored.log()
    wait_until(lambda: mirrors_added(mirrored) >= 5, time_limit(30))
    mirrored.assert_fsck_clean()
    fill(mirrored, 5, b"g")
    mirrored.restart()
    assert_files_intact(mirrored, 20)
    assert_files_intact(mirrored, 5, b"g")


@pytest.mark.long
def test_a_deleted_mirror_is_replaced_on_another_brick(mirrored: Daemon) -> None:
    fill(mirrored, 5)
    shutil.rmtree(mirrored.brick(0) / "metadata")
    fill(mirrored, 5, b"g")
    wait_until(lambda: mirrors_added(mirrored) == 4, 30)
    assert "lost the metadata mirror on brick 1;" in mirrored.log()
    assert (mirrored.brick(3) / "metadata" / "wal").is_dir()
    mirrored.kill()
    shutil.rmtree(mirrored.data / "wal")
    mirrored.start()
    assert_files_intact(mirrored, 5)
    assert_files_intact(mirrored, 5, b"g")


@pytest.mark.long
def test_corrupt_mirrors_and_superblocks_are_detected_and_repaired(mirrored: Daemon) -> None:
    """Fsck names each file, scrub counts and repairs them, and a repaired mirror can restore the volume."""
    fill(mirrored, 5)
    snapshots = [next(mirrored.brick(index).glob("metadata/snapshot*.db")) for index in (0, 1)]
    corrupted = [*snapshots, next(mirrored.brick(2).glob("metadata/wal/*.wal")), mirrored.brick(4) / "superblock.copy"]
    superblock = corrupted[-1].read_bytes()
    for path in corrupted[:-1]:
        flip(path, 4096 + 20)
    flip(corrupted[-1], 20)
    findings = json.loads(mirrored.fsck().out)["findings"]
    assert [(found["code"], found["subject"]) for found in findings] == [
        *(("damaged-mirror", f"brick {number}") for number in (1, 2, 3)),
        ("damaged-superblock", "brick 5"),
    ]
    assert all(path.name in found["detail"] for path, found in zip(corrupted, findings, strict=True))
    scrub = dwd("scrub", "start", "--wait", "--json", "--data", mirrored.data)
    assert (scrub.code, json.loads(scrub.out)["damaged"]) == (1, 4)
    assert (mirrors_added(mirrored), corrupted[-1].read_bytes()) == (6, superblock)
    mirrored.assert_fsck_clean()
    mirrored.kill()
    for name in ("wal", "store"):
        shutil.rmtree(mirrored.data / name)
    mirrored.start()
    assert_files_intact(mirrored, 5)


@pytest.fixture
def disks(tmp_path: Path) -> Iterator[list[Path]]:
    """Three file systems, of which the third is small."""
    made = []
    try:
        for i, size in enumerate(("300m", "300m", "40m")):
            path = tmp_path / f"disk{i}"
            path.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
            made.append(path)
        yield made
    finally:
        for path in made:
            subprocess.run(["umount", "--lazy", path], check=True)


@pytest.mark.long
@pytest.mark.mount
def test_bricks_on_distinct_devices_become_mirrors_by_default(make_daemon: MakeDaemon, disks: list[Path]) -> None:
    """A mirror whose disk fills up is dropped, and a new data directory is restored from another one."""
    options = [argument for disk in disks for argument in ("--brick", str(disk / "brick"))]
    daemon = make_daemon(*options).start()
    wait_until(lambda: mirrors_added(daemon) == 3)
    fill(daemon, 10)
    filler = disks[2] / "filler"
    with pytest.raises(OSError, match="No space"):
        filler.write_bytes(bytes(64 << 20))
    client = daemon.client()
    for i in range(12_000):
        client.make(b"small%d" % i)
    client.barrier()
    client.close()
    assert "lost the metadata mirror on brick 3;" in daemon.log()
    assert "no space left for the log" in daemon.log()
    daemon.kill()
    shutil.rmtree(daemon.data)
    filler.unlink()
    daemon.start()
    assert_files_intact(daemon, 10)
    assert re.search("restored from the mirror on brick [12]:", daemon.log())
    client = daemon.client()
    assert client.lookup(b"small11999") is not None


@pytest.mark.long
@pytest.mark.mount
def test_mirror_count_follows_the_strongest_protection_policy(make_daemon: MakeDaemon, disks: list[Path]) -> None:
    """The number of devices caps it. Too few devices cause a warning but do not degrade the volume."""
    bricks = [*(disk / "brick" for disk in disks), disks[0] / "second"]
    daemon = make_daemon(
        "--protection", "Replica2", *(argument for path in bricks for argument in ("--brick", str(path)))
    )
    daemon.start()
    wait_until(lambda: mirrors_added(daemon) == 2)
    assert (status(daemon)["metadata_mirrors"], mirror_findings(daemon)) == ("2 of 2", [])
    assert dwd("protect", "/", "1+3", "--data", daemon.data).code == 0
    wait_until(lambda: mirrors_added(daemon) == 3)
    assert status(daemon)["metadata_mirrors"].startswith("3 of 4: too few devices")
    (finding,) = mirror_findings(daemon)
    assert "3 of 4" in finding
    assert not any("mirror" in problem for problem in status(daemon)["problems"])


@pytest.mark.long
def test_a_second_daemon_cannot_take_the_bricks_of_a_running_one(mirrored: Daemon, tmp_path: Path) -> None:
    options = [argument for i in range(6) for argument in ("--brick", mirrored.brick(i))]
    result = dwd("serve", "--json", "--data", tmp_path / "thief", *options)
    assert result.code == 3, result
    assert result.error["code"] == "data-busy"
    fill(mirrored, 3)


@pytest.mark.long
def test_a_brick_on_a_dead_disk_stops_neither_startup_nor_service(tmp_path: Path) -> None:
    """Even stat fails on a dead disk. A symlink to an overlong name has the same effect and needs no device."""
    daemon = Daemon(tmp_path / "data", ("--metadata-mirrors", "3"))
    try:
        client = daemon.start().client()
        number = client.make(b"f").number
        client.store(number, 0, b"x" * 300_000)
        daemon.stop()
        shutil.rmtree(daemon.brick(0))
        daemon.brick(0).symlink_to("x" * 300)
        client = daemon.start().client()
        assert client.read_all(number) == b"x" * 300_000
        daemon.brick(1).rename(tmp_path / "gone")  # rename is atomic; the daemon is still writing there
        daemon.brick(1).symlink_to("x" * 300)
        wait_until(lambda: "brick 2 " in dwd("status", "--data", daemon.data, "--json").out)
        assert client.read_all(number) == b"x" * 300_000
    finally:
        daemon.end()
