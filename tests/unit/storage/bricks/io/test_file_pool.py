"""The files of removed shards are kept as spares and reused for new shards."""

import errno
import os
import random
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from dwd.model.errors import BrickFault
from dwd.model.ids import SegmentId
from dwd.model.units import MIB
from dwd.storage.bricks.io import file_pool
from dwd.storage.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.system.host.direct_io import DIRECT_BYTES_MIN
from tests.harness.sizes import size
from tests.harness.time_limits import HANG_S
from tests.unit.storage.bricks.io.brick import BRICK, INDEX, SEGMENT, VOLUME, file_of, shards

pytestmark = pytest.mark.disk

NEXT = SegmentId(SEGMENT + 1)
LATER = SegmentId(SEGMENT + 2)
LENGTH = 4 * MIB  # gives shards of 1 MiB


def write(brick: BrickDirectory, segment: SegmentId, length: int = LENGTH) -> bytes:
    """Write a new shard and return its body."""
    image = shards(segment, length)[INDEX]
    brick.write_shard(segment, INDEX, image)
    return image[1]


def read(brick: BrickDirectory, segment: SegmentId) -> bytes:
    """Read the whole body of a 1 MiB shard."""
    data = brick.read(segment, INDEX, 0, MIB, wait=True)
    assert data is not None
    return bytes(data)


def remove_two(brick: BrickDirectory) -> None:
    """Write and remove two shards, leaving two spare files."""
    for action in (write, lambda brick, segment: brick.remove_shard(segment, INDEX)):
        for segment in (SEGMENT, NEXT):
            action(brick, segment)


def spares(brick: BrickDirectory) -> list[Path]:
    """Return the brick's spare files."""
    return list((brick.path / "spare").glob("*"))


def test_a_new_shard_reuses_the_file_of_a_removed_one(brick: BrickDirectory) -> None:
    """It has the same inode and new contents, and the old name is gone."""
    write(brick, SEGMENT)
    number = file_of(brick).stat().st_ino
    brick.remove_shard(SEGMENT, INDEX)
    assert not file_of(brick).exists()
    body = write(brick, NEXT)
    assert file_of(brick, NEXT).stat().st_ino == number
    assert read(brick, NEXT) == body
    brick.verify_shard(NEXT, INDEX)
    assert not spares(brick)


def test_a_spare_of_another_length_is_not_reused(brick: BrickDirectory) -> None:
    """Blocks would have to be allocated or freed."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    write(brick, NEXT, 8 * MIB)
    brick.verify_shard(NEXT, INDEX)
    assert len(spares(brick)) == 1


def test_small_and_unaligned_shards_are_not_kept_as_spares(brick: BrickDirectory) -> None:
    """Small ones are cheap to write, and unaligned ones would have to be truncated."""
    for segment, length in ((SEGMENT, DIRECT_BYTES_MIN), (NEXT, LENGTH + 400)):
        write(brick, segment, length)
        brick.remove_shard(segment, INDEX)
        assert not file_of(brick, segment).exists()
    assert not spares(brick)


def test_a_spare_that_is_still_open_is_not_overwritten(brick: BrickDirectory) -> None:
    """A reader of the removed shard, in any process, keeps seeing the old contents."""
    old = write(brick, SEGMENT)
    fd = os.open(file_of(brick), os.O_RDONLY)
    brick.remove_shard(SEGMENT, INDEX)
    new = write(brick, NEXT)
    assert os.pread(fd, MIB, 4096) == old
    os.close(fd)
    assert read(brick, NEXT) == new
    assert not spares(brick)


def test_reusing_a_spare_never_replaces_an_existing_shard(brick: BrickDirectory) -> None:
    """The spare file stays available."""
    write(brick, SEGMENT)
    body = write(brick, NEXT)
    brick.remove_shard(SEGMENT, INDEX)
    with pytest.raises(BrickFault, match="remove the file first"):
        write(brick, NEXT)
    assert read(brick, NEXT) == body
    assert len(spares(brick)) == 1
    brick.remove_shard(NEXT, INDEX)
    assert write(brick, NEXT) == read(brick, NEXT)


def test_spares_are_found_again_after_a_restart(brick: BrickDirectory) -> None:
    """A spare that was deleted externally in the meantime does no harm."""
    remove_two(brick)
    again = open_brick(brick.path, VOLUME, BRICK)
    kept = spares(brick)
    assert len(kept) == 2
    kept[0].unlink()
    for segment in (SEGMENT, NEXT, LATER):
        assert write(again, segment) == read(again, segment)
    assert not spares(brick)


def test_a_small_disk_keeps_no_spares(small_disk: Path) -> None:
    """Spares count as free space, but another program may need that space."""
    brick = create_brick(small_disk / "brick", VOLUME, BRICK)
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    assert not spares(brick)


def test_spares_are_deleted_on_enospc_or_above_the_limit(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This happens when a write finds no space, or at the next free-space check."""
    free = brick.space().free
    remove_two(brick)
    assert abs(brick.space().free - free) < 64 * MIB  # other processes write to this disk too
    real, tries = os.pwritev, []

    def full(fd: int, data: list[memoryview], at: int) -> int:
        tries.append(spares(brick))
        if spares(brick):
            raise OSError(errno.ENOSPC, "full")
        return real(fd, data, at)

    monkeypatch.setattr(os, "pwritev", full)
    write(brick, LATER, 8 * MIB)
    assert len(tries[0]) == 2
    assert not spares(brick)
    monkeypatch.setattr(os, "pwritev", real)
    brick.remove_shard(LATER, INDEX)
    monkeypatch.setattr(file_pool, "SPARE_BYTES_MAX", MIB)
    assert spares(brick)
    brick.space()
    assert not spares(brick)


def test_spares_expire(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """A user who deletes files expects the space to be freed."""
    remove_two(brick)
    brick.space()
    assert len(spares(brick)) == 2
    monkeypatch.setattr(file_pool, "KEPT_S_MAX", 0.0)
    brick.space()
    assert not spares(brick)


def test_a_failed_reuse_leaves_neither_spare_nor_shard(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """The spare file is partly overwritten by then."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)

    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "failing")

    with monkeypatch.context() as patch:
        patch.setattr(file_pool, "sync_directory", fail)
        with pytest.raises(BrickFault, match="failing"):
            write(brick, NEXT)
    assert not spares(brick)
    assert not file_of(brick, NEXT).exists()
    write(brick, NEXT)


def test_random_writes_and_removals_keep_each_shards_contents(brick: BrickDirectory) -> None:
    rng = random.Random(5)
    held: dict[SegmentId, bytes] = {}
    for number in range(60):
        if held and rng.random() < 0.5:
            gone = rng.choice(sorted(held))
            brick.remove_shard(gone, INDEX)
            del held[gone]
        segment = SegmentId(SEGMENT + number)
        held[segment] = write(brick, segment)
    assert {segment: read(brick, segment) for segment in held} == held


def _block_next_sync(monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Event, threading.Event]:
    """Block the next reuse before its rename. Return the events that signal and release the block."""
    real, blocked, release = os.fdatasync, threading.Event(), threading.Event()

    def sync(fd: int) -> None:
        real(fd)
        if not blocked.is_set():
            blocked.set()
            assert release.wait(10)

    monkeypatch.setattr(os, "fdatasync", sync)
    return blocked, release


def test_a_shard_recreated_while_its_old_file_is_reused_gets_another_file(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The shard is repaired and removed again while its old file is being overwritten."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    blocked, release = _block_next_sync(monkeypatch)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, brick, NEXT)
        assert blocked.wait(HANG_S)
        write(brick, SEGMENT)
        brick.remove_shard(SEGMENT, INDEX)
        release.set()
        assert writing.result() == read(brick, NEXT)


def test_two_instances_of_a_brick_never_reuse_the_same_spare(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A brick that returns is reopened while threads may still be writing to the old instance."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    again = open_brick(brick.path, VOLUME, BRICK)
    blocked, release = _block_next_sync(monkeypatch)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, brick, NEXT)
        assert blocked.wait(HANG_S)
        later = write(again, LATER)
        release.set()
        assert writing.result() == read(brick, NEXT)
    assert later == read(brick, LATER)


def test_a_hard_linked_spare_is_not_overwritten(brick: BrickDirectory) -> None:
    """This can result from merging a copy of a brick that was made with hard links."""
    body = write(brick, SEGMENT)
    (brick.path / "spare").mkdir()
    os.link(file_of(brick), brick.path / "spare" / "copy")
    again = open_brick(brick.path, VOLUME, BRICK)
    write(again, NEXT)
    assert read(again, SEGMENT) == body


def test_the_spare_directory_may_be_deleted_at_any_time(brick: BrickDirectory) -> None:
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    shutil.rmtree(brick.path / "spare")
    assert brick.space().total
    assert write(brick, NEXT) == read(brick, NEXT)


def test_a_shard_can_always_be_removed(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds for concurrent removals, and when no spare can be kept, for example for lack of inodes."""
    for number in range(20):
        write(brick, SegmentId(SEGMENT + number))
        with ThreadPoolExecutor() as pool:
            for done in [pool.submit(brick.remove_shard, SegmentId(SEGMENT + number), INDEX) for _ in range(2)]:
                done.result()
    write(brick, SEGMENT)

    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "no inode is left")

    monkeypatch.setattr(Path, "mkdir", full)
    brick.remove_shard(SEGMENT, INDEX)
    assert not file_of(brick).exists()


@pytest.mark.long
def test_another_process_opening_a_spare_does_not_kill_the_daemon(brick: BrickDirectory) -> None:
    """The kernel notifies the holder of the file lease with a signal that is fatal by default."""
    opener_script = """
import os, sys
while True:
    for name in os.listdir(sys.argv[1]):
        try:
            os.close(os.open(os.path.join(sys.argv[1], name), os.O_RDONLY))
        except FileNotFoundError:
            pass
"""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    with subprocess.Popen([sys.executable, "-c", opener_script, brick.path / "spare"]) as opener:
        try:
            for number in range(1, size(50, 150)):
                segment = SegmentId(SEGMENT + number)
                write(brick, segment)
                brick.remove_shard(segment, INDEX)
        finally:
            opener.kill()
