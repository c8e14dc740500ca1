"""Writes that a secondary forwards to the primary, and writes that wait for other regions to acknowledge them."""

import errno
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.machines import timed
from tests.harness.time_limits import time_limit
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount


def test_changes_on_a_secondary_are_forwarded_and_replicated_back(two: tuple[Site, Site]) -> None:
    """A writer on the secondary reads its own change immediately, and the primary applies it exactly once."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    assert primary.request("geo writes", "/", "forward")["realm"]["forwards"]
    (primary_mount / "ready").touch()
    while not (secondary_mount / "ready").exists():  # the forwarding setting is replicated before this file
        time.sleep(0.05)
    (secondary_mount / "d").mkdir()
    (secondary_mount / "d/small").write_bytes(b"small")
    (secondary_mount / "d/large").write_bytes(os.urandom(5 << 20))
    (secondary_mount / "d/small").rename(secondary_mount / "renamed")
    assert (secondary_mount / "renamed").read_bytes() == b"small"
    with pytest.raises(FileExistsError):
        (secondary_mount / "d").mkdir()
    (secondary_mount / "ready").unlink()
    assert wait_until_same(secondary_mount, primary_mount).keys() == {"d", "d/large", "renamed"}

    assert primary.request("geo level", "/", "quorum")["realm"]["level"] == "quorum"
    wait_until(
        lambda: not primary.request("status")["mounts"][0]["exclusive"],
        "the mount is no longer exclusive",
        time_limit(20),
    )
    (primary_mount / "everywhere").write_bytes(b"answered when both have it")
    assert (secondary_mount / "everywhere").read_bytes() == b"answered when both have it"

    # the primary is reachable: it stops accepting writes, and nothing is lost
    report = secondary.request("region promote", "away", "--planned")
    assert (report["warning"], report["realms"][0]["home"]) == ("", "away")
    (secondary_mount / "of-the-new-home").write_bytes(b"new")
    wait_until((primary_mount / "of-the-new-home").exists, "the file reaches the old primary", time_limit(30))
    (primary_mount / "forwarded-now").write_bytes(b"from the old home")
    assert (secondary_mount / "forwarded-now").read_bytes() == b"from the old home"
    assert primary.request("region ls")["unshipped"] == []
    for site in two:
        assert site.request("fsck")["findings_total"] == 0
    primary.wire.end()
    secondary.wire.end()
    assert timed(secondary.unmount) < time_limit(10), "unmount must not wait to forward access times"


@pytest.mark.long
def test_an_exclusive_mount_on_the_primary_sees_forwarded_changes(two: tuple[Site, Site]) -> None:
    """Regression: it used stale caches, so it could create an existing name or append over another writer's data."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    primary.stop()  # until a restart, the daemon remembers that a region has joined
    primary.serve()
    durably(primary_mount / "log", b"one ")
    wait_until(lambda: primary.request("status")["mounts"][0]["exclusive"], "the mount is exclusive", 20)
    wait_until_same(primary_mount, secondary_mount)
    assert not (primary_mount / "taken").exists()
    primary.request("geo writes", "/", "forward")
    wait_until(lambda: secondary.request("geo ls")["realms"][0]["forwards"], "the setting is replicated")
    (secondary_mount / "taken").mkdir()
    durably(secondary_mount / "log", b"one two ")
    with pytest.raises(FileExistsError):
        (primary_mount / "taken").mkdir()
    with (primary_mount / "log").open("ab") as log:
        log.write(b"three")
    assert wait_until_same(primary_mount, secondary_mount)["log"][-1] == b"one two three"


@pytest.mark.long
def test_a_write_is_refused_if_the_primary_changed_since_the_open(two: tuple[Site, Site]) -> None:
    """Regression: only close reported the error, and few programs check its result."""
    primary, secondary = two
    primary_mount = primary.mount()
    durably(primary_mount / "log", b"one")
    with (primary_mount / "log").open("ab", 0) as log:
        secondary.request("region promote")
        wait_until(
            lambda: not primary.request("status")["mounts"][0]["exclusive"], "the mount is no longer exclusive", 20
        )
        wait_until(
            lambda: primary.request("geo ls")["realms"][0]["home"] == "away",
            "the old primary learns of the promotion",
            30,
        )
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            log.write(b"refused")
        primary.request("region promote")
        log.write(b" two")
    assert (primary_mount / "log").read_bytes() == b"one two"


@pytest.mark.long
def test_a_paused_region_serves_no_stale_reads_at_level_strong(two: tuple[Site, Site]) -> None:
    """A read there blocks until the region is back in the quorum and has caught up."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    (primary_mount / "strong").mkdir()
    primary.request("geo level", "/strong", "strong")
    wait_until(lambda: not primary.request("status")["mounts"][0]["exclusive"], "the mount is no longer exclusive", 20)
    durably(primary_mount / "strong/file", b"old")
    assert (secondary_mount / "strong/file").read_bytes() == b"old"
    primary.request("region pause", "away")
    new = os.urandom(200_000)
    durably(primary_mount / "strong/file", new)
    assert (primary_mount / "strong/file").read_bytes() == new
    with ThreadPoolExecutor() as threads:
        read = threads.submit((secondary_mount / "strong/file").read_bytes)
        assert not (secondary_mount / "elsewhere").exists()  # paths at other levels are still served
        primary.request("region resume", "away")
        assert read.result() == new


@pytest.mark.long
def test_a_background_flush_sends_each_file_to_its_own_primary(two: tuple[Site, Site]) -> None:
    """One flush covers files in realms with different primaries."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    (primary_mount / "ours").mkdir()
    durably(primary_mount / "theirs", b"")
    for path in ("/ours", "/"):
        primary.request("geo writes", path, "forward")
    wait_until(
        lambda: secondary.request("geo ls")["realms"] == primary.request("geo ls")["realms"],
        "the settings are replicated",
        30,
    )
    secondary.request("region promote", "--path", "/ours")
    with (
        (secondary_mount / "ours/file").open("wb", 0) as local_file,
        (secondary_mount / "theirs").open("r+b", 0) as forwarded_file,
    ):
        local_file.write(b"ours")
        forwarded_file.write(b"theirs")
        wait_until((primary_mount / "theirs").read_bytes, "the data is flushed", 30)
        os.fsync(local_file.fileno())
    assert wait_until_same(secondary_mount, primary_mount)["ours/file"][-1] == b"ours"


@pytest.mark.long
def test_reading_on_a_secondary_logs_no_failure(two: tuple[Site, Site]) -> None:
    """Regression: the access time update was sent and refused three times, each with a warning."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    durably(primary_mount / "file", b"read")
    wait_until_same(primary_mount, secondary_mount)
    secondary.unmount()
    assert "failed" not in (secondary.data / "dwfs.log").read_text()


@pytest.mark.long
def test_an_unlinked_open_file_is_writable_on_a_secondary(two: tuple[Site, Site]) -> None:
    """This is what tempfile, SQLite and sort do. The primary keeps the file only until the secondary closes it."""
    primary, secondary = two
    primary.request("geo writes", "/", "forward")
    wait_until(lambda: secondary.request("geo ls")["realms"][0]["forwards"], "the setting is replicated")
    secondary_mount, content = secondary.mount(), os.urandom(300_000)
    with (secondary_mount / "held").open("w+b", 0) as file:
        (secondary_mount / "held").unlink()
        (secondary_mount / "not held").touch()
        (secondary_mount / "not held").unlink()
        wait_until(lambda: primary.values()["orphans.reaped"], "the primary has reaped an orphan")
        file.write(content)
        os.fsync(file.fileno())
        os.fchmod(file.fileno(), 0o600)
        os.setxattr(file.fileno(), "user.a", b"b")
        file.truncate(200_000)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), len(content), 0) == content[:200_000]
        assert os.fstat(file.fileno()).st_nlink == 0
    wait_until(lambda: not any(site.values()["orphans.waiting"] for site in two), "both regions have reaped the file")
