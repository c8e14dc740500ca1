"""Two mounts of one volume: each sees what the other has written and closed."""

import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.mount.volume import Volume, run

pytestmark = pytest.mark.mount

MIB = 1 << 20
Pair = tuple[Path, Path]


@pytest.fixture(name="pair", scope="module")
def mount_twice(shared: Volume) -> Pair:
    """Two mounts. The first was exclusive, and has unsent data when the second arrives."""
    (shared.path / "before").write_bytes(b"early" * 1000)
    return shared.path, shared.mount(at="second")


@pytest.fixture(name="both")
def in_a_directory(pair: Pair, directory: Path) -> list[Pair]:
    """The paths of one empty directory through the two mounts, in both orders."""
    first, second = (path / directory.name for path in pair)
    return [(first, second), (second, first)]


def test_a_second_mount_sees_data_that_the_exclusive_mount_had_buffered(pair: Pair) -> None:
    assert (pair[1] / "before").read_bytes() == b"early" * 1000


def test_closed_writes_are_visible_on_the_other_mount(both: list[Pair]) -> None:
    """This covers a new file, and overwrites with the same, a larger and a smaller size."""
    for local, remote in both:
        for number in range(20):
            name = f"file{number}"
            for content in (os.urandom(5000), os.urandom(5000), os.urandom(3 * MIB), b"short", b""):
                (local / name).write_bytes(content)
                assert (remote / name).read_bytes() == content
                assert (remote / name).stat().st_size == len(content)


def test_namespace_changes_are_visible_on_the_other_mount(both: list[Pair]) -> None:
    """This covers create, rename, replace, link and remove, as well as modes and xattrs."""
    for local, remote in both:
        assert not (remote / "dir").exists()
        (local / "dir").mkdir()
        assert os.listdir(remote / "dir") == []
        (local / "dir" / "one").write_bytes(b"1")
        (local / "dir" / "two").write_bytes(b"2")
        assert sorted(os.listdir(remote / "dir")) == ["one", "two"]
        (local / "dir" / "one").rename(local / "dir" / "two")
        assert os.listdir(remote / "dir") == ["two"]
        assert (remote / "dir" / "two").read_bytes() == b"1"
        os.link(local / "dir" / "two", local / "dir" / "linked")
        assert (remote / "dir" / "two").stat().st_nlink == 2
        (local / "dir" / "two").chmod(0o600)
        assert (remote / "dir" / "two").stat().st_mode & 0o777 == 0o600
        os.setxattr(local / "dir" / "two", "user.x", b"y")
        assert os.getxattr(remote / "dir" / "linked", "user.x") == b"y"
        (local / "dir" / "two").unlink()
        (local / "dir" / "linked").unlink()
        assert not (remote / "dir" / "two").exists()
        (remote / "dir").rmdir()
        assert not (local / "dir").exists()


def test_an_open_descriptor_sees_appends_by_the_other_mount(both: list[Pair]) -> None:
    for local, remote in both:
        (local / "log").write_bytes(b"first\n")
        with (remote / "log").open("rb", buffering=0) as reading:
            assert reading.read() == b"first\n"
            for number in range(10):
                with (local / "log").open("ab") as writing:
                    writing.write(f"line {number}\n".encode())
                assert reading.read() == f"line {number}\n".encode()
        (local / "log").unlink()


def test_an_open_file_survives_unlink_by_the_other_mount(both: list[Pair]) -> None:
    for local, remote in both:
        content = os.urandom(MIB)
        (local / "file").write_bytes(content)
        with (remote / "file").open("r+b", buffering=0) as file:
            (local / "file").unlink()
            assert not (remote / "file").exists()
            assert file.read() == content
            file.write(b"more")
            os.fsync(file.fileno())
            assert os.pread(file.fileno(), 2 * MIB, 0) == content + b"more"


def test_o_excl_fails_for_a_file_created_by_the_other_mount(both: list[Pair]) -> None:
    for local, remote in both:
        for number in range(50):
            os.close(os.open(local / f"x{number}", os.O_CREAT | os.O_EXCL))
            with pytest.raises(FileExistsError):
                os.open(remote / f"x{number}", os.O_CREAT | os.O_EXCL)
            os.unlink(remote / f"x{number}")
            assert not (local / f"x{number}").exists()


@pytest.mark.long
def test_both_mounts_survive_a_daemon_kill_and_one_continues_alone(volume: Volume) -> None:
    second = volume.mount(at="second")
    (second / "file").write_bytes(b"from the second")
    killed = volume.kill_daemon()
    assert (volume.path / "file").read_bytes() == b"from the second"
    (volume.path / "other").write_bytes(b"from the first")
    volume.wait_for_another_daemon(killed)
    assert (second / "other").read_bytes() == b"from the first"
    volume.unmount(at=1)
    (volume.path / "file").write_bytes(b"alone")
    assert (volume.path / "file").read_bytes() == b"alone"
    volume.assert_fsck_clean()


def _has_exclusive_mount(volume: Volume) -> bool:
    return any(mount["exclusive"] for mount in volume.request("status")["mounts"])


@pytest.mark.long
def test_a_mount_that_becomes_exclusive_again_drops_stale_pages(volume: Volume) -> None:
    """Pages cached before the other mount's last write are stale, although the size and mtime are unchanged."""
    second = volume.mount(at="second")
    page, log = volume.path / "page", volume.path / "log"
    page.write_bytes(b"old")
    log.write_bytes(b"first\n")
    with log.open("ab", buffering=0) as appending:
        assert page.read_bytes() == b"old"
        times = page.stat()
        (second / "page").write_bytes(b"new")
        os.utime(second / "page", ns=(times.st_atime_ns, times.st_mtime_ns))
        with (second / "log").open("ab") as other:
            other.write(b"second\n")
        volume.unmount(at=1)
        deadline = time.monotonic() + 30
        while not _has_exclusive_mount(volume):
            assert time.monotonic() < deadline, "the mount did not become exclusive"
            time.sleep(0.2)
        time.sleep(0.5)
        appending.write(b"third\n")
        assert page.read_bytes() == b"new"
    assert log.read_bytes() == b"first\nsecond\nthird\n"
    volume.assert_fsck_clean()


@pytest.mark.long
def test_racing_creates_fail_with_eexist_only_with_o_excl(both: list[Pair]) -> None:
    rounds = 150
    barrier = threading.Barrier(2, timeout=20)

    def race(path: Path) -> int:
        made = 0
        for number in range(rounds):
            barrier.wait()
            os.close(os.open(path / f"common{number}", os.O_WRONLY | os.O_CREAT, 0o644))
            barrier.wait()
            try:
                os.close(os.open(path / f"mine{number}", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644))
            except FileExistsError:
                continue
            made += 1
        return made

    with ThreadPoolExecutor(2) as threads:
        made = list(threads.map(race, both[0]))
    assert sum(made) == rounds


def test_a_worker_serves_a_directory_of_the_first_mount(both: list[Pair]) -> None:
    """As in docs/guides/mount.md, another process serves the same paths, and the files remain without it."""
    first, worker = both[0]
    (build := first / "build").mkdir()
    (build / "early").write_bytes(b"early")
    run("mount", "--bind", worker / "build", build)
    try:
        assert build.stat().st_dev == worker.stat().st_dev != first.stat().st_dev
        assert (build / "early").read_bytes() == b"early"
        for number in range(50):  # enough for a lease
            (build / f"made{number}").write_bytes(b"%d" % number)
        run("mv", build / "made0", first)
    finally:
        run("umount", build)
    assert build.stat().st_dev == first.stat().st_dev
    assert (first / "made0").read_bytes() == b"0"
    assert [(build / f"made{number}").read_bytes() for number in range(1, 50)] == [b"%d" % n for n in range(1, 50)]
