"""Files of removed shards are written over."""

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

from dwd.bricks.io import file_pool
from dwd.bricks.io.directory import BrickDirectory, create_brick, open_brick
from dwd.host.direct_io import DIRECT_BYTES_MIN
from dwd.model.errors import BrickFault
from dwd.model.ids import SegmentId
from dwd.model.units import MIB
from tests.harness.sizes import size
from tests.unit.bricks.io.brick import BRICK, INDEX, SEGMENT, VOLUME, file_of, shards

pytestmark = pytest.mark.disk

NEXT = SegmentId(SEGMENT + 1)
LATER = SegmentId(SEGMENT + 2)
LENGTH = 4 * MIB  # shards of one


def write(brick: BrickDirectory, segment: SegmentId, length: int = LENGTH) -> bytes:
    """The body of a new shard."""
    image = shards(segment, length)[INDEX]
    brick.write_shard(segment, INDEX, image)
    return image[1]


def read(brick: BrickDirectory, segment: SegmentId) -> bytes:
    """All of a shard of one MiB."""
    data = brick.read(segment, INDEX, 0, MIB, wait=True)
    assert data is not None
    return bytes(data)


def remove_two(brick: BrickDirectory) -> None:
    """Two files are spare."""
    for act in (write, lambda brick, segment: brick.remove_shard(segment, INDEX)):
        for segment in (SEGMENT, NEXT):
            act(brick, segment)


def spares(brick: BrickDirectory) -> list[Path]:
    """What is kept."""
    return list((brick.path / "spare").glob("*"))


def test_a_new_shard_takes_the_file_of_a_removed_one(brick: BrickDirectory) -> None:
    """The same file, with other bytes; the old name is gone."""
    write(brick, SEGMENT)
    number = file_of(brick).stat().st_ino
    brick.remove_shard(SEGMENT, INDEX)
    assert not file_of(brick).exists()
    body = write(brick, NEXT)
    assert file_of(brick, NEXT).stat().st_ino == number
    assert read(brick, NEXT) == body
    brick.verify_shard(NEXT, INDEX)
    assert not spares(brick)


def test_one_of_another_length_does_not(brick: BrickDirectory) -> None:
    """Room would have to be found, or given back."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    write(brick, NEXT, 8 * MIB)
    brick.verify_shard(NEXT, INDEX)
    assert len(spares(brick)) == 1


def test_small_shards_and_odd_ones_are_deleted(brick: BrickDirectory) -> None:
    """What is written in no time, or would have to be cut."""
    for segment, length in ((SEGMENT, DIRECT_BYTES_MIN), (NEXT, LENGTH + 400)):
        write(brick, segment, length)
        brick.remove_shard(segment, INDEX)
        assert not file_of(brick, segment).exists()
    assert not spares(brick)


def test_who_reads_a_removed_shard_goes_on_reading_it(brick: BrickDirectory) -> None:
    """Its file is not written over while it is open, by whomever."""
    old = write(brick, SEGMENT)
    fd = os.open(file_of(brick), os.O_RDONLY)
    brick.remove_shard(SEGMENT, INDEX)
    new = write(brick, NEXT)
    assert os.pread(fd, MIB, 4096) == old
    os.close(fd)
    assert read(brick, NEXT) == new
    assert not spares(brick)


def test_a_shard_that_exists_is_not_replaced(brick: BrickDirectory) -> None:
    """And the spare file stays one."""
    write(brick, SEGMENT)
    body = write(brick, NEXT)
    brick.remove_shard(SEGMENT, INDEX)
    with pytest.raises(BrickFault, match="remove the file first"):
        write(brick, NEXT)
    assert read(brick, NEXT) == body
    assert len(spares(brick)) == 1
    brick.remove_shard(NEXT, INDEX)
    assert write(brick, NEXT) == read(brick, NEXT)


def test_they_are_found_again(brick: BrickDirectory) -> None:
    """After a restart; one that was deleted by somebody meanwhile is no harm."""
    remove_two(brick)
    again = open_brick(brick.path, VOLUME, BRICK)
    kept = spares(brick)
    assert len(kept) == 2
    kept[0].unlink()
    for segment in (SEGMENT, NEXT, LATER):
        assert write(again, segment) == read(again, segment)
    assert not spares(brick)


def test_a_disk_without_much_room_keeps_few(small_disk: Path) -> None:
    """They count as free, but somebody else may want the room."""
    brick = create_brick(small_disk / "brick", VOLUME, BRICK)
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    assert not spares(brick)


def test_a_disk_that_fills_up_gets_them_back(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """At the next look at its room, or when a shard finds none."""
    free = brick.space().free
    remove_two(brick)
    assert abs(brick.space().free - free) < 64 * MIB  # others write to this disk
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


def test_they_are_not_kept_for_ever(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever removes files wants the room back."""
    remove_two(brick)
    brick.space()
    assert len(spares(brick)) == 2
    monkeypatch.setattr(file_pool, "KEPT_S_MAX", 0.0)
    brick.space()
    assert not spares(brick)


def test_a_failure_leaves_neither(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the spare file, which is half written over, nor the new one."""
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


def test_many_bytes_come_back_right(brick: BrickDirectory) -> None:
    """Shards come and go at random, and each holds its own bytes."""
    draw = random.Random(5)
    held: dict[SegmentId, bytes] = {}
    for number in range(60):
        if held and draw.random() < 0.5:
            gone = draw.choice(sorted(held))
            brick.remove_shard(gone, INDEX)
            del held[gone]
        segment = SegmentId(SEGMENT + number)
        held[segment] = write(brick, segment)
    assert {segment: read(brick, segment) for segment in held} == held


def _held(monkeypatch: pytest.MonkeyPatch) -> tuple[threading.Event, threading.Event]:
    """The next file that is written over waits before it gets its name: when it does, and until when."""
    real, there, go = os.fdatasync, threading.Event(), threading.Event()

    def sync(fd: int) -> None:
        real(fd)
        if not there.is_set():
            there.set()
            assert go.wait(10)

    monkeypatch.setattr(os, "fdatasync", sync)
    return there, go


def test_a_shard_that_comes_and_goes_meanwhile_is_another_file(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its old file is being written over, and it is mended and removed again."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    there, go = _held(monkeypatch)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, brick, NEXT)
        assert there.wait(10)
        write(brick, SEGMENT)
        brick.remove_shard(SEGMENT, INDEX)
        go.set()
        assert writing.result() == read(brick, NEXT)


def test_two_who_have_the_brick_open_take_different_files(
    brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A brick that came back is opened anew, while threads may still write to it."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    again = open_brick(brick.path, VOLUME, BRICK)
    there, go = _held(monkeypatch)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(write, brick, NEXT)
        assert there.wait(10)
        later = write(again, LATER)
        go.set()
        assert writing.result() == read(brick, NEXT)
    assert later == read(brick, LATER)


def test_a_file_with_two_names_is_not_written_over(brick: BrickDirectory) -> None:
    """Whoever merges a copy of a brick that was made of hard links."""
    body = write(brick, SEGMENT)
    (brick.path / "spare").mkdir()
    os.link(file_of(brick), brick.path / "spare" / "copy")
    again = open_brick(brick.path, VOLUME, BRICK)
    write(again, NEXT)
    assert read(again, SEGMENT) == body


def test_their_folder_may_be_deleted(brick: BrickDirectory) -> None:
    """At any time: what it held counts for nothing."""
    write(brick, SEGMENT)
    brick.remove_shard(SEGMENT, INDEX)
    shutil.rmtree(brick.path / "spare")
    assert brick.space().total
    assert write(brick, NEXT) == read(brick, NEXT)


def test_a_shard_can_always_be_removed(brick: BrickDirectory, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also by two at once, and where nothing can be kept: no inode is left, say."""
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


def test_who_opens_a_spare_file_ends_nobody(brick: BrickDirectory) -> None:
    """The kernel tells the one who has a lease on it, by a signal that ends a process by default."""
    looker = """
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
    with subprocess.Popen([sys.executable, "-c", looker, brick.path / "spare"]) as looking:
        try:
            for number in range(1, size(50, 150)):
                segment = SegmentId(SEGMENT + number)
                write(brick, segment)
                brick.remove_shard(segment, INDEX)
        finally:
            looking.kill()
