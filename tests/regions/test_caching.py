"""Mounts cache in a volume with regions, and changes from other regions invalidate their caches."""

import errno
import os
import sys
import time
from functools import partial

import pytest

from tests.harness.stopped import completes_without, in_some_attempt
from tests.mount.volume import run, wait_until

pytestmark = pytest.mark.mount


def is_cached(site, directory):
    """Return whether a listing and the attributes of its entries can be repeated without the daemon."""
    descriptor = os.open(directory, os.O_RDONLY)

    def look():
        return [os.stat(name, dir_fd=descriptor) for name in os.listdir(descriptor)]

    try:
        look()
        time.sleep(0.3)  # a contended inode is leased when it is seen again unchanged
        look()
        time.sleep(0.05)
        look()
        return completes_without(site.pid, look, 0.5)
    finally:
        os.close(descriptor)


def filled(directory):
    directory.mkdir()
    (directory / "file").write_text("first")
    return directory


@pytest.fixture
def second(two, tmp_path):
    """Another mount in the replica region."""
    run(sys.executable, "-m", "dwfs", "mount", "--data", two[1].data, tmp_path)
    yield tmp_path
    run(sys.executable, "-m", "dwfs", "umount", tmp_path)


def test_a_replica_caches_until_the_primary_changes_something(two, second):
    home, away = two
    here, there = home.mount(), away.mount()
    filled(here / "d")
    wait_until(lambda: (there / "d/file").exists() and (there / "d/file").read_text() == "first", "replicated")
    assert in_some_attempt(lambda _: is_cached(away, there / "d"))
    with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
        (there / "d/file").open("r+")

    (here / "d/file").write_text("other")
    (here / "d/new").touch()
    wait_until(lambda: (there / "d/file").read_text() == "other" and (there / "d/new").exists(), "invalidated", 10)

    home.ask("geo writes", "/", "forward")
    filled(here / "forwarded")
    wait_until((there / "forwarded/file").exists, "replicated")
    wait_until(lambda: (there / "forwarded/file").read_text() == "first", "replicated")
    assert in_some_attempt(lambda _: is_cached(away, there / "forwarded"))
    assert in_some_attempt(lambda _: is_cached(home, here / "forwarded"))
    (second / "forwarded/file").rename(second / "forwarded/moved")
    assert [os.listdir(top / "forwarded") for top in (here, there, second)] == [["moved"]] * 3

    assert in_some_attempt(lambda _: is_cached(away, there / "d"))
    home.ask("geo level", "/d", "strong")
    (here / "d/file").write_text("strong")
    assert (there / "d/file").read_text() == "strong"
    assert not is_cached(away, there / "d")


def test_an_active_active_directory_leaves_write_back_to_the_others(two):
    home, away = two
    here, there = home.mount(), away.mount()
    shared = filled(here / "shared")
    home.ask("geo mode", "/shared", "active-active")
    wait_until(lambda: not home.ask("status")["mounts"][0]["exclusive"], "the mount is shared", 20)

    def attempt(number):
        (here / str(number)).mkdir()
        directory = os.open(here / str(number), os.O_RDONLY)
        try:
            return completes_without(home.pid, partial(os.mkdir, "inner", dir_fd=directory))
        finally:
            os.close(directory)

    assert in_some_attempt(attempt)
    with pytest.raises(OSError, match=os.strerror(errno.EXDEV)):
        (here / "0/inner").rename(shared / "inner")

    assert in_some_attempt(lambda _: is_cached(home, shared))
    wait_until((there / "shared/file").exists, "replicated")
    wait_until(lambda: os.access(there / "0/inner", os.F_OK), "the mode and the later changes are replicated")
    (there / "shared/file").rename(there / "shared/moved")
    wait_until(lambda: os.listdir(shared) == ["moved"] and not (shared / "file").exists(), "invalidated", 10)

    busy = filled(here / "busy")  # its changes are still buffered under a write lease
    home.ask("geo level", "/busy", "quorum")
    (busy / "later").write_text("later")
    assert sorted(os.listdir(there / "busy")) == ["file", "later"]


@pytest.mark.long
def test_cached_reads_obey_the_limit_on_staleness(sites):
    home, away = sites("home"), sites("away")
    away.stop()
    (away.data / "dwd.toml").write_text("region_stale_reads_s = 4\n")
    away.serve()
    away.enter(home)
    here, there = home.mount(), away.mount()
    filled(here / "d")
    wait_until((there / "d/file").exists, "replicated")
    assert in_some_attempt(lambda _: is_cached(away, there / "d"))
    home.stop()
    stopped = time.monotonic()
    while time.monotonic() < stopped + 4.5:  # keeps the leases in use
        os.access(there / "d/file", os.F_OK)
        time.sleep(0.1)
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        (there / "d/file").stat()
    home.serve()
