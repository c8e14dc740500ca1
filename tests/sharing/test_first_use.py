"""Uncontended work on a shared volume is cached from first use, and the caches never return stale data."""

import os
import subprocess
import threading
import time
from functools import partial
from pathlib import Path

import pytest

from tests.harness.stopped import completes_without, in_some_attempt
from tests.harness.time_limits import time_limit
from tests.mount.volume import wait_until

pytestmark = pytest.mark.mount

NAMES = [f"file{number}" for number in range(20)]


def written_by_other(both, number):
    """Return the first mount's path of a new directory that the second has filled."""
    (both[1] / str(number)).mkdir()
    for name in NAMES:
        (both[1] / str(number) / name).write_text(name)
    return both[0] / str(number)


def open_directory(path):
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY)


def stat_all(directory, names=NAMES):
    assert [os.stat(name, dir_fd=directory).st_size for name in names] == [len(name) for name in names]


def mount_process(path):
    listed = subprocess.run(["pgrep", "-f", f"dwfs mount .*{path}( |$)"], capture_output=True, text=True, check=True)
    (pid,) = listed.stdout.split()
    return int(pid)


@pytest.mark.long
def test_one_listing_caches_the_entries(deployment, two_mounts):
    def attempt(number):
        directory = open_directory(written_by_other(two_mounts, number))
        try:
            assert sorted(os.listdir(directory)) == sorted(NAMES)
            absent = partial(os.access, "absent", os.F_OK, dir_fd=directory)
            return completes_without(deployment.daemon, lambda: (stat_all(directory), absent(), os.listdir(directory)))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


@pytest.mark.long
def test_a_few_lookups_cache_the_other_entries(deployment, two_mounts):
    def attempt(number):
        directory = open_directory(written_by_other(two_mounts, number))
        try:
            stat_all(directory, NAMES[:4])
            return completes_without(deployment.daemon, partial(stat_all, directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


@pytest.mark.long
def test_the_first_file_in_a_new_directory_is_written_back(deployment, two_mounts):
    def attempt(number):
        os.listdir(two_mounts[1])
        time.sleep(0.3)  # after a recall, a mount briefly takes no write leases
        (two_mounts[0] / str(number)).mkdir()
        directory = open_directory(two_mounts[0] / str(number))
        try:
            create = partial(os.open, "file", os.O_CREAT | os.O_WRONLY, dir_fd=directory)
            is_local = completes_without(deployment.daemon, lambda: os.close(create()))
        finally:
            os.close(directory)
        assert os.listdir(two_mounts[1] / str(number)) == ["file"]
        return is_local

    assert in_some_attempt(attempt)


@pytest.mark.long
def test_the_kernel_caches_names(deployment, two_mounts):
    pid = mount_process(deployment.mounts[0])
    time.sleep(2.5)  # names are cached only briefly after the recalls of earlier tests

    def attempt(number):
        directory = open_directory(written_by_other(two_mounts, number))
        try:
            os.listdir(directory)
            os.fstat(directory)
            return completes_without(pid, partial(stat_all, directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)


@pytest.mark.parametrize("change", ["unlink", "replace", "rename", "rename-after-own-rename", "rename-directory"])
def test_cached_names_are_invalidated_before_a_change(two_mounts, change):
    first = written_by_other(two_mounts, 0)
    second = two_mounts[1] / "0"
    os.listdir(first)
    name = NAMES[0]
    assert (first / name).read_text() == name
    if change == "rename-after-own-rename":
        name = (first / name).rename(first / "moved").name
    if change == "unlink":
        (second / name).unlink()
    elif change == "replace":
        (second / NAMES[1]).rename(second / name)
    elif change == "rename-directory":
        second.rename(two_mounts[1] / "other")
    else:
        (second / name).rename(second / "other")
    assert (first / name).read_text() == NAMES[1] if change == "replace" else not (first / name).exists()


def test_a_recall_keeps_working_directories_and_open_files_named(two_mounts):
    first = written_by_other(two_mounts, 0)
    os.listdir(first)
    with subprocess.Popen(["cat"], cwd=first, stdin=subprocess.PIPE) as inside, (first / NAMES[0]).open() as file:
        (two_mounts[1] / "0" / NAMES[1]).unlink()
        assert Path(f"/proc/{inside.pid}/cwd").readlink() == first
        assert Path(f"/proc/self/fd/{file.fileno()}").readlink() == first / NAMES[0]


def test_mounts_that_wait_for_each_other_with_a_locked_directory_both_proceed(two_mounts):
    directories = [written_by_other(two_mounts, 0), two_mounts[1] / "0"]
    start = threading.Barrier(2)

    def remove(directory, names):
        os.listdir(directory)
        start.wait()
        for name in names:
            (directory / name).unlink()

    threads = [
        threading.Thread(target=remove, args=(directory, NAMES[index::2]))
        for index, directory in enumerate(directories)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [os.listdir(directory) for directory in directories] == [[], []]


@pytest.mark.long
def test_a_stopped_reader_loses_all_its_leases_at_once(volume):
    other = volume.mount(at="second")
    for number in range(10):
        (other / str(number) / "inner").mkdir(parents=True)
    for number in range(10):
        os.listdir(volume.path / str(number))

    def held():
        return volume.request("statistics")["values"]["leases.held"]

    def change():
        (other / "0/inner").chmod(0o700)
        wait_until(lambda: held() < 5, "the other leases are revoked", time_limit(10))

    assert held() >= 10
    assert completes_without(mount_process(volume.path), change, 30)
    assert (volume.path / "0/inner").stat().st_mode & 0o777 == 0o700


def test_a_second_mount_invalidates_the_caches_of_the_first(volume):
    """The first mount's cached names are valid for five seconds, and the second does not wait for them to expire."""
    (volume.path / "old").write_text("old")
    stop, names = threading.Event(), [volume.path / "old", volume.path / "new"]

    def poll_names():
        while not stop.wait(0.01):
            [name.exists() for name in names]

    poller = threading.Thread(target=poll_names)
    poller.start()
    try:
        other = volume.mount(at="second")
        (other / "old").rename(other / "new")
        assert [name.exists() for name in names] == [False, True]
    finally:
        stop.set()
        poller.join()


def test_the_shim_and_the_handler_report_the_same_attributes(two_mounts):
    """The first lookups reach the handler; the shim serves most of a rapid series. O_EXCL forces a lookup."""
    path = written_by_other(two_mounts, 0) / NAMES[0]
    os.utime(path, ns=(-1_500_000_001, 2**62))
    os.chown(path, 2**32 - 2, 7)
    wanted = (two_mounts[1] / "0" / NAMES[0]).stat()
    os.listdir(path.parent)
    for _ in range(300):
        with pytest.raises(FileExistsError):
            os.open(path, os.O_CREAT | os.O_EXCL)
        assert not path.with_name("absent").exists()
        found = path.stat()
        fields = [name for name in dir(found) if name.startswith("st_") and name != "st_dev"]
        assert [getattr(found, name) for name in fields] == [getattr(wanted, name) for name in fields]


@pytest.mark.long
def test_a_reader_closes_without_a_request_if_locks_are_local(volume):
    (volume.mount("-o", "local_locks", at="second") / "file").write_text("text")
    descriptor = os.open(volume.path.with_name("second") / "file", os.O_RDONLY)
    assert completes_without(mount_process(volume.path.with_name("second")), partial(os.close, descriptor), 10)


@pytest.mark.long
def test_a_run_of_removals_is_written_back(deployment, two_mounts):
    def attempt(number):
        directory = open_directory(written_by_other(two_mounts, number))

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
        assert os.listdir(two_mounts[1] / str(number)) == []
        return is_local

    assert in_some_attempt(attempt)


@pytest.mark.long
def test_cached_pages_outlive_a_lease_until_the_content_changes(deployment, two_mounts):
    def attempt(number):
        path, other = written_by_other(two_mounts, number) / "large", two_mounts[1] / str(number) / "large"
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


def test_a_directory_that_another_mount_has_moved_can_be_moved_again(two_mounts):
    first, second = two_mounts
    for name in ("queued/job/inner", "running", "done"):
        (second / name).mkdir(parents=True)
    (first / "queued/job/inner").stat()
    (second / "queued/job").rename(second / "running/job")
    (first / "running/job").rename(first / "done/job")
    assert os.listdir(second / "done/job") == ["inner"]


@pytest.mark.long
@pytest.mark.parametrize("deployment", ["cluster"], indirect=True)  # a single node has no read levels
def test_reads_at_level_quorum_are_not_leased(deployment, two_mounts):
    deployment.admin.request("read-level", f"/{two_mounts[0].name}", "quorum")
    directory = open_directory(written_by_other(two_mounts, 0))
    try:
        os.listdir(directory)
        assert not completes_without(deployment.daemon, partial(stat_all, directory), 0.3)
    finally:
        os.close(directory)
