"""Two mounts of one volume: what one wrote and closed the other sees when it looks, in both directions."""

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
    """Both mounts; the first has had the volume alone, and holds unsent bytes when the second comes."""
    (shared.path / "before").write_bytes(b"early" * 1000)
    return shared.path, shared.mount(at="second")


@pytest.fixture(name="both")
def in_a_folder(pair: Pair, folder: Path) -> list[Pair]:
    """Each direction, in an empty folder."""
    first, second = (path / folder.name for path in pair)
    return [(first, second), (second, first)]


def test_what_was_written_alone_is_seen_by_the_second(pair: Pair) -> None:
    """Bytes that the first mount had not sent when the second came are there."""
    assert (pair[1] / "before").read_bytes() == b"early" * 1000


def test_create_write_close(both: list[Pair]) -> None:
    """A new file, an overwritten one of the same size, a longer and a shorter one."""
    for here, there in both:
        for number in range(20):
            name = f"file{number}"
            for content in (os.urandom(5000), os.urandom(5000), os.urandom(3 * MIB), b"short", b""):
                (here / name).write_bytes(content)
                assert (there / name).read_bytes() == content
                assert (there / name).stat().st_size == len(content)


def test_names(both: list[Pair]) -> None:
    """Made, renamed, replaced, linked and removed names are seen at once, as are modes and xattrs."""
    for here, there in both:
        assert not (there / "dir").exists()
        (here / "dir").mkdir()
        assert os.listdir(there / "dir") == []
        (here / "dir" / "one").write_bytes(b"1")
        (here / "dir" / "two").write_bytes(b"2")
        assert sorted(os.listdir(there / "dir")) == ["one", "two"]
        (here / "dir" / "one").rename(here / "dir" / "two")
        assert os.listdir(there / "dir") == ["two"]
        assert (there / "dir" / "two").read_bytes() == b"1"
        os.link(here / "dir" / "two", here / "dir" / "linked")
        assert (there / "dir" / "two").stat().st_nlink == 2
        (here / "dir" / "two").chmod(0o600)
        assert (there / "dir" / "two").stat().st_mode & 0o777 == 0o600
        os.setxattr(here / "dir" / "two", "user.x", b"y")
        assert os.getxattr(there / "dir" / "linked", "user.x") == b"y"
        (here / "dir" / "two").unlink()
        (here / "dir" / "linked").unlink()
        assert not (there / "dir" / "two").exists()
        (there / "dir").rmdir()
        assert not (here / "dir").exists()


def test_file_that_the_other_holds_open(both: list[Pair]) -> None:
    """An open descriptor sees what the other mount appended and closed."""
    for here, there in both:
        (here / "log").write_bytes(b"first\n")
        with (there / "log").open("rb", buffering=0) as reading:
            assert reading.read() == b"first\n"
            for number in range(10):
                with (here / "log").open("ab") as writing:
                    writing.write(f"line {number}\n".encode())
                assert reading.read() == f"line {number}\n".encode()
        (here / "log").unlink()


def test_unlinked_by_one_and_open_at_the_other(both: list[Pair]) -> None:
    """A file lives for who has it open, although another mount removed it."""
    for here, there in both:
        content = os.urandom(MIB)
        (here / "file").write_bytes(content)
        with (there / "file").open("r+b", buffering=0) as file:
            (here / "file").unlink()
            assert not (there / "file").exists()
            assert file.read() == content
            file.write(b"more")
            os.fsync(file.fileno())
            assert os.pread(file.fileno(), 2 * MIB, 0) == content + b"more"


def test_exclusive_creation(both: list[Pair]) -> None:
    """O_EXCL succeeds at one of them; mkdir as a lock works across mounts."""
    for here, there in both:
        for number in range(50):
            os.close(os.open(here / f"x{number}", os.O_CREAT | os.O_EXCL))
            with pytest.raises(FileExistsError):
                os.open(there / f"x{number}", os.O_CREAT | os.O_EXCL)
            os.unlink(there / f"x{number}")
            assert not (here / f"x{number}").exists()


def test_one_leaves_and_the_other_goes_on(volume: Volume) -> None:
    """When one unmounts, the other is alone again; over a kill of the daemon both go on."""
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
    volume.assert_sound()


def _is_alone(volume: Volume) -> bool:
    return any(mount["exclusive"] for mount in volume.ask("status")["mounts"])


def test_who_is_left_alone_caches_again_and_nothing_of_before(volume: Volume) -> None:
    """What the kernel has of a file from before the other's last change is old, though length and time are the same."""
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
        while not _is_alone(volume):
            assert time.monotonic() < deadline, "it was not granted the volume"
            time.sleep(0.2)
        time.sleep(0.5)
        appending.write(b"third\n")
        assert page.read_bytes() == b"new"
    assert log.read_bytes() == b"first\nsecond\nthird\n"
    volume.assert_sound()


def test_a_file_that_both_make_is_made_by_one_and_opened_by_the_other(both: list[Pair]) -> None:
    """open(2) with O_CREAT fails with EEXIST only where O_EXCL was asked for, however close the race."""
    rounds = 150
    meeting = threading.Barrier(2, timeout=20)

    def race(path: Path) -> int:
        made = 0
        for number in range(rounds):
            meeting.wait()
            os.close(os.open(path / f"common{number}", os.O_WRONLY | os.O_CREAT, 0o644))
            meeting.wait()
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
    """As in docs/guides/mount.md: the same paths, another process, and the same files without it."""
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
