"""Any m bricks can be lost under load without errors or corruption, and protection is restored automatically."""

import itertools
import os
import shutil
from collections.abc import Callable

import pytest

from tests.harness.sizes import size
from tests.harness.time_limits import time_limit
from tests.mount.bricks import BRICKS, Load, brick, destroy_brick, make_files, mismatched_files, wait_until_protected
from tests.mount.volume import Volume, durably, dwd, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_PAIRS = list(itertools.combinations(range(1, BRICKS + 1), 2))
_PAIRS_WITH_A_KILL = size(1, 3, "DWFS_TEST_PAIRS")  # 15: all


def _replace(volume: Volume, number: int, generation: int) -> None:
    directory = volume.root / f"new{number}-{generation}"
    directory.mkdir()
    dwd("brick", "replace", "--data", volume.data, number, directory)


def test_any_pair_of_bricks_can_be_lost_under_load(volume: Volume) -> None:
    """Uses 4+2 on six bricks. The long run loses all 15 pairs in turn, and each time protection is restored."""
    volume.announce("brick")
    files = make_files(volume.path, 1, size(12, 24))
    busy = volume.path / "busy"
    busy.mkdir()
    load = Load(busy)
    load.start()
    try:
        for generation, pair in enumerate(_PAIRS[:: size(15, 1)]):
            before = load.operations
            for number in pair:
                destroy_brick(brick(volume, number))
            wait_until(load.has_progressed(before), "the load makes progress", 60)
            assert not load.problems, (pair, load.problems)
            assert mismatched_files(files) == [], pair
            wait_until(lambda: volume.request("status")["state"] == "degraded", "the loss is noticed", time_limit(20))
            for number in pair:
                _replace(volume, number, generation)
            wait_until_protected(volume)
            assert mismatched_files(files) == [], pair
    finally:
        load.stop()
    assert not load.problems
    volume.assert_fsck_clean()
    volume.remount()
    assert mismatched_files(files) == []


@pytest.mark.long
def test_losing_two_mirror_bricks_and_the_daemon_under_load_loses_no_data(volumes: Callable[[], Volume]) -> None:
    """Three bricks mirror the log. Each round destroys the untested pair that has the most mirrors."""
    volume = volumes()
    volume.mount("--metadata-mirrors", "3")
    volume.announce("brick|mirror|metadata")
    files = make_files(volume.path, 6, 8)
    (volume.path / "busy").mkdir()
    load = Load(volume.path / "busy")
    load.start()
    left = list(_PAIRS)
    try:
        for generation in range(_PAIRS_WITH_A_KILL):
            wait_until(lambda: len(_mirrors(volume)) == 3, "there are three mirrors", 60)
            pair = _pair_with_most_mirrors(_mirrors(volume), left)
            left.remove(pair)
            for number in pair:
                destroy_brick(brick(volume, number))
            wait_until(load.has_progressed(load.operations), "the load makes progress", 60)
            volume.wait_for_another_daemon(volume.kill_daemon())
            wait_until(load.has_progressed(load.operations), "the load makes progress", 60)
            assert (load.problems, mismatched_files(files)) == ([], []), pair
            for number in pair:
                _replace(volume, number, generation)
            wait_until_protected(volume)
    finally:
        load.stop()
    assert not load.problems
    volume.remount()
    assert mismatched_files(files) == []


def _pair_with_most_mirrors(mirrors: list[int], pairs: list[tuple[int, int]]) -> tuple[int, int]:
    return max(pairs, key=lambda pair: len(set(pair).intersection(mirrors)))


def _mirrors(volume: Volume) -> list[int]:
    return [row["id"] for row in volume.request("brick ls")["bricks"] if row["metadata"]]


@pytest.mark.long
def test_metadata_survives_the_loss_of_two_mirrors_and_the_data_directory(volumes: Callable[[], Volume]) -> None:
    """The three mirrors are forced onto bricks of one disk."""
    volume = volumes()
    volume.mount("--metadata-mirrors", "3")
    volume.announce("brick|mirror|metadata")
    files = make_files(volume.path, 2, 16)
    wait_until_protected(volume)
    mirrors = _mirrors(volume)
    assert len(mirrors) == 3
    for number in mirrors[:2]:
        destroy_brick(brick(volume, number))
    killed = volume.kill_daemon()
    for name in ("identity", "wal", "store"):
        path = volume.data / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    volume.wait_for_another_daemon(killed)
    assert mismatched_files(files) == []
    (volume.path / "after").write_bytes(b"life goes on")
    for generation, number in enumerate(mirrors[:2]):
        _replace(volume, number, generation)
    wait_until_protected(volume)
    volume.assert_fsck_clean()
    volume.remount()
    assert (volume.path / "after").read_bytes() == b"life goes on"
    assert mismatched_files(files) == []


@pytest.mark.long
def test_a_returning_brick_catches_up_without_a_rebuild(volume: Volume) -> None:
    """It keeps its shards, gets those that were written meanwhile, and drops those that were deleted."""
    volume.announce("brick")
    files = make_files(volume.path, 3, 16)
    gone = volume.path / "file0"
    brick_dir = brick(volume, 3)
    moved_dir = brick_dir.with_name("away")
    brick_dir.rename(moved_dir)
    wait_until(lambda: volume.request("status")["state"] == "degraded", "the loss is noticed", 20)
    kept = {path.name: path.stat().st_ino for path in (moved_dir / "shards").glob("*/*")}
    gone.unlink()
    del files[gone]
    durably(volume.path / "new", os.urandom(6 << 20))
    moved_dir.rename(brick_dir)
    wait_until_protected(volume)
    now = {path.name: path.stat().st_ino for path in (brick_dir / "shards").glob("*/*")}
    same = [name for name, inode in kept.items() if now.get(name) == inode]
    assert len(same) >= len(kept) * 0.7, (len(same), len(kept))
    assert set(now) - set(kept)
    assert mismatched_files(files) == []
    volume.assert_fsck_clean()


@pytest.mark.long
def test_bricks_with_swapped_paths_are_identified_by_their_superblocks(volume: Volume) -> None:
    """Disks can swap paths at a reboot. All bricks are in service immediately."""
    files = make_files(volume.path, 7, 8)
    volume.unmount()
    volume.stop_daemon()
    bricks = volume.data / "bricks"
    for old, new in (("1", "x"), ("3", "1"), ("x", "3")):
        (bricks / old).rename(bricks / new)
    volume.mount()
    status = wait_until_protected(volume)
    assert {row["id"]: row["path"] for row in status["bricks"]}[1] == str(bricks / "3")
    assert mismatched_files(files) == []
    volume.assert_fsck_clean()


@pytest.mark.long
@pytest.mark.parametrize("is_created", [False, True])
def test_a_lost_brick_can_be_replaced_at_the_same_path(is_created: bool, volume: Volume) -> None:
    """An empty disk takes the place of the dead one. The brick directory may be absent or newly created."""
    files = make_files(volume.path, 8, 8)
    directory = brick(volume, 2)
    destroy_brick(directory)
    wait_until(lambda: volume.request("status")["state"] == "degraded", "the loss is noticed", 20)
    if is_created:
        directory.mkdir()
    dwd("brick", "replace", "--data", volume.data, 2, directory)
    wait_until_protected(volume)
    assert mismatched_files(files) == []
    volume.assert_fsck_clean()
