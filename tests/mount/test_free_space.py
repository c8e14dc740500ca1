"""On any disks, 90% of what `df` offers can be written, and deleting files restores service."""

import errno
import os
import random
from contextlib import suppress

import pytest

from dwd.model.units import KIB, MIB
from tests.harness.sizes import sampled
from tests.mount.volume import durably, run, wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.skipif(os.getuid() != 0, reason="mounting a tmpfs requires root"),
]

PIECE = os.urandom(MIB)


def _disk(volume, path, options):
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", f"{options},mode=700", "dwfs-test", path)
    volume.devices.append(path)
    return path


def _on_disks(volume, options):
    disks = [_disk(volume, volume.root / f"disk{number}", each) for number, each in enumerate(options)]
    volume.mount(*(word for disk in disks for word in ("--brick", str(disk))))
    return volume


def _available(volume):
    found = os.statvfs(volume.path)
    return found.f_bavail * found.f_frsize


def _write(path, length):
    """Write up to `length` bytes, and return how many are durable."""
    try:
        with path.open("wb") as file:
            for _ in range(int(length) // MIB):
                file.write(PIECE)
            os.fsync(file.fileno())
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
    return path.stat().st_size


def _change(volume, rng, name, length):
    files, roll = sorted(path for path in volume.path.iterdir() if path.is_file()), rng.random()
    if roll < 0.3 or not files:
        _write(volume.path / name, length)
    elif roll < 0.4:  # files that share segments, of which a third is removed
        (volume.path / name).mkdir()
        for number in range(length // (256 * KIB)):
            (volume.path / name / str(number)).write_bytes(PIECE[: 256 * KIB])
        for path in sorted((volume.path / name).iterdir())[::3]:
            path.unlink()
    elif roll < 0.55:
        with rng.choice(files).open("rb") as source, (volume.path / name).open("wb") as target:
            os.copy_file_range(source.fileno(), target.fileno(), length)
    elif roll < 0.65:
        volume.request("snapshot create", name)
    elif roll < 0.72:
        _delete_snapshots(volume)
    else:
        rng.choice(files).unlink()


def _delete_snapshots(volume):
    for row in volume.request("snapshot ls")["snapshots"]:
        volume.request("snapshot rm", row["name"], "--yes")


def _assert_offer_is_true(volume, name):
    wanted = int(0.9 * _available(volume)) // MIB * MIB
    assert _write(volume.path / name, wanted) == wanted


@pytest.mark.parametrize("seed", sampled(range(12), 12))
def test_the_offered_space_can_be_written_after_any_history(volumes, seed):
    rng = random.Random(seed)
    sizes = [24, 96, 96, *(rng.choice([32, 64, 96, 160]) for _ in range(rng.randint(3, 5)))]
    volume = _on_disks(volumes(), [f"size={size}m" for size in sizes])
    bricks = volume.request("brick ls")["bricks"]
    assert [row["weight"] for row in bricks] == pytest.approx([size / max(sizes) for size in sizes], rel=0.05)
    for row in bricks if seed % 2 else ():  # as earlier releases did
        volume.request("brick weigh", str(row["id"]), "1")
    volume.request("trash set", "--days", "0" if seed % 4 == 3 else "1")
    empty = _available(volume)
    assert empty > 0.4 * sum(sizes) * MIB
    for step in range(14):
        _change(volume, rng, f"n{step}", rng.randint(empty // 20, empty // 9))

    _assert_offer_is_true(volume, "offered")
    assert _write(volume.path / "rest", 2 * empty) < empty

    run("find", volume.path, "-mindepth", "1", "-delete")
    _delete_snapshots(volume)
    wait_until(lambda: _available(volume) > 0.85 * empty, "the space to be free again")
    _assert_offer_is_true(volume, "again")
    volume.assert_fsck_clean()


@pytest.mark.parametrize("days", sampled(["0", "1"], 2))
def test_deleting_a_part_of_every_segment_restores_service(volumes, days):
    volume = _on_disks(volumes(), ["size=64m"] * 6)
    volume.request("trash set", "--days", days)
    for number in range(480):
        (volume.path / str(number)).write_bytes(PIECE[: 256 * KIB])
    _write(volume.path / "rest", 300 * MIB)
    for number in range(0, 480, 3):
        (volume.path / str(number)).unlink()
    wait_until(lambda: _available(volume) >= 24 * MIB, "the space to be free again")
    assert _write(volume.path / "new", 24 * MIB) == 24 * MIB


@pytest.mark.parametrize("layout", sampled(["disks", "data directory", "trash"], 3))
def test_without_inodes_the_volume_is_full_until_files_are_deleted(volumes, layout):
    volume = volumes()
    if layout == "data directory":
        _disk(volume, volume.data, "size=4g,nr_inodes=2200")
        volume.mount()
    else:
        _on_disks(volume, ["size=1g,nr_inodes=320"] * 6)
    volume.request("trash set", "--days", str(int(layout == "trash")))

    def is_reported():
        with suppress(OSError):
            for _ in range(200):
                durably(volume.path / os.urandom(8).hex(), PIECE[: 200 * KIB])
        return "file data, because the bricks' file systems are short of inodes" in str(
            volume.request("health detail", check=False)
        )

    wait_until(is_reported, "a finding")
    assert _available(volume) == 0
    with pytest.raises(OSError, match="No space"):
        (volume.path / "copy").write_bytes(PIECE * 3)
    run("find", volume.path, "-mindepth", "1", "-delete")
    wait_until(lambda: _available(volume) > 32 * MIB, "the inodes to be free again")
    assert _write(volume.path / "new", 24 * MIB) == 24 * MIB


def test_more_small_files_can_be_synced_than_the_bricks_have_inodes(volumes):
    volume = _on_disks(volumes(), ["size=1g,nr_inodes=1300"] * 6)
    for index in range(2000):
        durably(volume.path / str(index), PIECE[index : index + 70 * KIB])
    assert all((volume.path / str(index)).read_bytes() == PIECE[index : index + 70 * KIB] for index in range(2000))


def test_a_file_that_a_snapshot_had_is_purged_without_later_ones(volumes):
    volume = _on_disks(volumes(), ["size=64m"] * 6)
    volume.request("trash set", "--days", "1")
    empty = _available(volume)
    _write(volume.path / "large", 0.7 * empty)
    volume.request("snapshot create", "s")
    durably(volume.path / "document", PIECE)
    run("rm", volume.path / "large", volume.path / "document")
    wait_until(lambda: volume.request("trash status")["inodes"] == 2, "the mount to release the files")
    _delete_snapshots(volume)
    wait_until(lambda: volume.request("status")["space"]["used"] == 0, "the trash to count as free")
    assert _write(volume.path / "new", 100 * MIB) == 100 * MIB
    volume.request("trash restore", "/document")


def test_an_added_brick_is_weighed_by_its_capacity(volumes):
    volume = _on_disks(volumes(), ["size=64m"] * 6)
    disk = str(_disk(volume, volume.root / "large", "size=256m") / "dw")
    assert volume.request("brick add", disk, "--weight", "1", "--dry-run")["weight"] == 1
    assert volume.request("brick add", disk)["weight"] == 4
