"""Uncontended work on a shared volume is cached from its first use, and the caches never show an old state."""

import os
import subprocess
import threading
import time
from functools import partial
from pathlib import Path

import pytest

from tests.harness.stopped import completes_without, in_some_attempt
from tests.mount.volume import wait_until

pytestmark = pytest.mark.mount

NAMES = [f"file{number}" for number in range(20)]


def written_by_other(both, number):
    """Return the first mount's path of a new directory that the second has filled."""
    (both[1] / str(number)).mkdir()
    for name in NAMES:
        (both[1] / str(number) / name).write_text(name)
    return both[0] / str(number)


def opened(path):
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY)


def stat_all(directory, names=NAMES):
    assert [os.stat(name, dir_fd=directory).st_size for name in names] == [len(name) for name in names]


def mount_process(path):
    listed = subprocess.run(["pgrep", "-f", f"dwfs mount .*{path}( |$)"], capture_output=True, text=True, check=True)
    (pid,) = listed.stdout.split()
    return int(pid)


def test_one_listing_caches_the_entries(deployment, both):
    def attempt(number):
        directory = opened(written_by_other(both, number))
        try:
            assert sorted(os.listdir(directory)) == sorted(NAMES)
            absent = partial(os.access, "absent", os.F_OK, dir_fd=directory)
            return completes_without(deployment.daemon, lambda: (stat_all(directory), absent(), os.listdir(directory)))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


def test_a_few_lookups_cache_the_other_entries(deployment, both):
    def attempt(number):
        directory = opened(written_by_other(both, number))
        try:
            stat_all(directory, NAMES[:4])
            return completes_without(deployment.daemon, partial(stat_all, directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


def test_the_first_file_in_a_new_directory_is_written_back(deployment, both):
    def attempt(number):
        os.listdir(both[1])
        time.sleep(0.3)  # after a recall, a mount briefly takes no write leases
        (both[0] / str(number)).mkdir()
        directory = opened(both[0] / str(number))
        try:
            create = partial(os.open, "file", os.O_CREAT | os.O_WRONLY, dir_fd=directory)
            is_local = completes_without(deployment.daemon, lambda: os.close(create()))
        finally:
            os.close(directory)
        assert os.listdir(both[1] / str(number)) == ["file"]
        return is_local

    assert in_some_attempt(attempt)


def test_the_kernel_caches_names(deployment, both):
    pid = mount_process(deployment.mounts[0])
    time.sleep(2.5)  # names are cached only briefly after the recalls of earlier tests

    def attempt(number):
        directory = opened(written_by_other(both, number))
        try:
            os.listdir(directory)
            os.fstat(directory)
            return completes_without(pid, partial(stat_all, directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


@pytest.mark.parametrize("change", ["unlink", "replace", "rename", "rename-after-own-rename", "rename-directory"])
def test_cached_names_are_invalidated_before_a_change(both, change):
    here = written_by_other(both, 0)
    there = both[1] / "0"
    os.listdir(here)
    name = NAMES[0]
    assert (here / name).read_text() == name
    if change == "rename-after-own-rename":
        name = (here / name).rename(here / "moved").name
    if change == "unlink":
        (there / name).unlink()
    elif change == "replace":
        (there / NAMES[1]).rename(there / name)
    elif change == "rename-directory":
        there.rename(both[1] / "other")
    else:
        (there / name).rename(there / "other")
    assert (here / name).read_text() == NAMES[1] if change == "replace" else not (here / name).exists()


def test_a_recall_keeps_working_directories_and_open_files_named(both):
    here = written_by_other(both, 0)
    os.listdir(here)
    with subprocess.Popen(["cat"], cwd=here, stdin=subprocess.PIPE) as inside, (here / NAMES[0]).open() as file:
        (both[1] / "0" / NAMES[1]).unlink()
        assert Path(f"/proc/{inside.pid}/cwd").readlink() == here
        assert Path(f"/proc/self/fd/{file.fileno()}").readlink() == here / NAMES[0]


def test_mounts_that_wait_for_each_other_with_a_locked_directory_both_proceed(both):
    directories = [written_by_other(both, 0), both[1] / "0"]
    start = threading.Barrier(2)

    def remove(directory, names):
        os.listdir(directory)
        start.wait()
        for name in names:
            (directory / name).unlink()

    threads = [threading.Thread(target=remove, args=(one, NAMES[at::2])) for at, one in enumerate(directories)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [os.listdir(one) for one in directories] == [[], []]


def test_a_stopped_reader_loses_all_its_leases_at_once(volume):
    other = volume.mount(at="second")
    for number in range(10):
        (other / str(number) / "inner").mkdir(parents=True)
    for number in range(10):
        os.listdir(volume.path / str(number))

    def held():
        return volume.ask("statistics")["values"]["leases.held"]

    def change():
        (other / "0/inner").chmod(0o700)
        wait_until(lambda: held() < 5, "the other leases are revoked", 10)

    assert held() >= 10
    assert completes_without(mount_process(volume.path), change, 30)
    assert (volume.path / "0/inner").stat().st_mode & 0o777 == 0o700


def test_a_second_mount_invalidates_what_the_first_has_cached(volume):
    """The first mount's names would stay valid for five seconds, which the second does not wait for."""
    (volume.path / "old").write_text("old")
    stop, names = threading.Event(), [volume.path / "old", volume.path / "new"]

    def look():
        while not stop.wait(0.01):
            [name.exists() for name in names]

    looking = threading.Thread(target=look)
    looking.start()
    try:
        other = volume.mount(at="second")
        (other / "old").rename(other / "new")
        assert [name.exists() for name in names] == [False, True]
    finally:
        stop.set()
        looking.join()


def test_the_shim_and_the_handler_report_the_same_attributes(both):
    """The first lookups reach the handler; the shim answers most of a rapid series. O_EXCL makes the kernel ask."""
    path = written_by_other(both, 0) / NAMES[0]
    os.utime(path, ns=(-1_500_000_001, 2**62))
    os.chown(path, 2**32 - 2, 7)
    wanted = (both[1] / "0" / NAMES[0]).stat()
    os.listdir(path.parent)
    for _ in range(300):
        with pytest.raises(FileExistsError):
            os.open(path, os.O_CREAT | os.O_EXCL)
        assert not path.with_name("absent").exists()
        found = path.stat()
        fields = [name for name in dir(found) if name.startswith("st_") and name != "st_dev"]
        assert [getattr(found, name) for name in fields] == [getattr(wanted, name) for name in fields]


def test_a_reader_closes_without_a_request_if_locks_are_local(volume):
    (volume.mount("-o", "local_locks", at="second") / "file").write_text("text")
    descriptor = os.open(volume.path.with_name("second") / "file", os.O_RDONLY)
    assert completes_without(mount_process(volume.path.with_name("second")), partial(os.close, descriptor), 10)


def test_a_run_of_removals_is_written_back(deployment, both):
    def attempt(number):
        directory = opened(written_by_other(both, number))

        def remove(names):
            for name in names:
                os.unlink(name, dir_fd=directory)

        try:
            os.listdir(directory)
            time.sleep(0.3)  # after a recall, a mount briefly takes no write leases
            remove(NAMES[:4])
            is_local = completes_without(deployment.daemon, partial(remove, NAMES[4:]))
        finally:
            os.close(directory)
        assert os.listdir(both[1] / str(number)) == []
        return is_local

    assert in_some_attempt(attempt)


def test_pages_outlast_a_lease_until_the_content_changes(deployment, both):
    def attempt(number):
        path, other = written_by_other(both, number) / "large", both[1] / str(number) / "large"
        other.write_bytes(b"a" * 500_000)
        times = other.stat()
        assert path.read_bytes() == b"a" * 500_000  # opened before its lease arrives
        time.sleep(0.1)
        with path.open("rb", buffering=0) as file:
            is_kept = completes_without(deployment.daemon, partial(os.pread, file.fileno(), 500_000, 0))
        with other.open("r+b") as file:
            file.write(b"b" * 500_000)
        os.utime(other, ns=(times.st_atime_ns, times.st_mtime_ns))
        for _ in range(3):  # until it is leased again
            path.stat()
            time.sleep(0.15)
        assert path.read_bytes() == b"b" * 500_000
        return is_kept

    assert in_some_attempt(attempt)


def test_a_directory_that_another_mount_has_moved_can_be_moved_again(both):
    here, there = both
    for name in ("queued/job/inner", "running", "done"):
        (there / name).mkdir(parents=True)
    (here / "queued/job/inner").stat()
    (there / "queued/job").rename(there / "running/job")
    (here / "running/job").rename(here / "done/job")
    assert os.listdir(there / "done/job") == ["inner"]


def test_reads_at_level_quorum_are_not_leased(deployment, both, request):
    if request.node.callspec.params["deployment"] == "node":
        pytest.skip("a single node has no read levels")
    deployment.admin.ask("read-level", f"/{both[0].name}", "quorum")
    directory = opened(written_by_other(both, 0))
    try:
        os.listdir(directory)
        assert not completes_without(deployment.daemon, partial(stat_all, directory), 0.3)
    finally:
        os.close(directory)
