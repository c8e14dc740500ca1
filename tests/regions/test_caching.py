"""Mounts cache in a volume with regions, and changes from other regions invalidate their caches."""

import errno
import os
import sys
import time
from functools import partial

import pytest

from tests.harness.stopped import completes_without, in_some_attempt
from tests.harness.time_limits import time_limit
from tests.mount.volume import run, wait_until

pytestmark = [pytest.mark.long, pytest.mark.mount]


def is_cached(site, directory):
    """Return whether a listing and the attributes of its entries can be repeated without the daemon."""
    descriptor = os.open(directory, os.O_RDONLY)

    def stat_entries():
        return [os.stat(name, dir_fd=descriptor) for name in os.listdir(descriptor)]

    try:
        stat_entries()
        time.sleep(0.3)  # a contended inode is leased when it is seen again unchanged
        stat_entries()
        time.sleep(0.05)
        stat_entries()
        return completes_without(site.pid, stat_entries, 0.5)
    finally:
        os.close(descriptor)


def make_directory_with_file(directory):
    directory.mkdir()
    (directory / "file").write_text("first")
    return directory


@pytest.fixture
def second_mount(two, tmp_path):
    """Another mount in the replica region."""
    run(sys.executable, "-m", "dwfs", "mount", "--data", two[1].data, tmp_path)
    yield tmp_path
    run(sys.executable, "-m", "dwfs", "umount", tmp_path)


def test_a_replica_caches_until_the_primary_changes_something(two, second_mount):
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    make_directory_with_file(primary_mount / "d")
    wait_until(
        lambda: (secondary_mount / "d/file").exists() and (secondary_mount / "d/file").read_text() == "first",
        "replicated",
    )
    wait_until(lambda: is_cached(secondary, secondary_mount / "d"), "the directory is leased")
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (secondary_mount / "d/file").open("r+")

    (primary_mount / "d/file").write_text("other")
    (primary_mount / "d/new").touch()
    wait_until(
        lambda: (secondary_mount / "d/file").read_text() == "other" and (secondary_mount / "d/new").exists(),
        "invalidated",
        time_limit(10),
    )

    primary.request("geo writes", "/", "forward")
    make_directory_with_file(primary_mount / "forwarded")
    wait_until((secondary_mount / "forwarded/file").exists, "replicated")
    wait_until(lambda: (secondary_mount / "forwarded/file").read_text() == "first", "replicated")
    wait_until(lambda: is_cached(secondary, secondary_mount / "forwarded"), "the directory is leased")
    wait_until(lambda: is_cached(primary, primary_mount / "forwarded"), "the directory is leased")
    (second_mount / "forwarded/file").rename(second_mount / "forwarded/moved")
    assert [os.listdir(top / "forwarded") for top in (primary_mount, secondary_mount, second_mount)] == [["moved"]] * 3

    wait_until(lambda: is_cached(secondary, secondary_mount / "d"), "the directory is leased")
    primary.request("geo level", "/d", "strong")
    (primary_mount / "d/file").write_text("strong")
    assert (secondary_mount / "d/file").read_text() == "strong"
    assert not is_cached(secondary, secondary_mount / "d")


def test_an_active_active_directory_does_not_disable_write_back_elsewhere(two):
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    shared = make_directory_with_file(primary_mount / "shared")
    primary.request("geo mode", "/shared", "active-active")
    wait_until(lambda: not primary.request("status")["mounts"][0]["exclusive"], "the mount is shared", 20)

    def attempt(number):
        (primary_mount / str(number)).mkdir()
        directory = os.open(primary_mount / str(number), os.O_RDONLY)
        try:
            return completes_without(primary.pid, partial(os.mkdir, "inner", dir_fd=directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        (primary_mount / "0/inner").rename(shared / "inner")

    wait_until(lambda: is_cached(primary, shared), "the directory is leased")
    wait_until((secondary_mount / "shared/file").exists, "replicated")
    wait_until(lambda: os.access(secondary_mount / "0/inner", os.F_OK), "the mode and the later changes are replicated")
    (secondary_mount / "shared/file").rename(secondary_mount / "shared/moved")
    wait_until(lambda: os.listdir(shared) == ["moved"] and not (shared / "file").exists(), "invalidated", 10)

    busy = make_directory_with_file(primary_mount / "busy")  # its changes are still buffered under a write lease
    primary.request("geo level", "/busy", "quorum")
    (busy / "later").write_text("later")
    assert sorted(os.listdir(secondary_mount / "busy")) == ["file", "later"]


def test_cached_reads_obey_the_limit_on_staleness(sites):
    primary, secondary = sites("home"), sites("away")
    secondary.stop()
    (secondary.data / "dwd.toml").write_text("region_stale_reads_s = 4\n")
    secondary.serve()
    secondary.enter(primary)
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    make_directory_with_file(primary_mount / "d")
    wait_until((secondary_mount / "d/file").exists, "replicated")
    wait_until(lambda: is_cached(secondary, secondary_mount / "d"), "the directory is leased")
    primary.unmount()  # or the mount would restart the daemon
    primary.stop()
    stopped = time.monotonic()
    while time.monotonic() < stopped + 4.5:  # keeps the leases in use
        os.access(secondary_mount / "d/file", os.F_OK)
        time.sleep(0.1)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (secondary_mount / "d/file").stat()
    primary.serve()
