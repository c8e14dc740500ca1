"""Changes where the home is not, and changes that are answered when other regions have them."""

import errno
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.machines import timed
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount


def test_changes_are_forwarded_and_come_back(two: tuple[Site, Site]) -> None:
    """Whoever changes something there reads it at once; it happened at home, once."""
    home, away = two
    here, there = home.mount(), away.mount()
    assert home.ask("geo writes", "/", "forward")["realm"]["forwards"]
    (here / "ready").touch()
    while not (there / "ready").exists():  # what was said of writes came before it
        time.sleep(0.05)
    (there / "d").mkdir()
    (there / "d/small").write_bytes(b"small")
    (there / "d/large").write_bytes(os.urandom(5 << 20))
    (there / "d/small").rename(there / "renamed")
    assert (there / "renamed").read_bytes() == b"small"
    with pytest.raises(FileExistsError):
        (there / "d").mkdir()
    (there / "ready").unlink()
    assert wait_until_same(there, here).keys() == {"d", "d/large", "renamed"}

    assert home.ask("geo level", "/", "quorum")["realm"]["level"] == "quorum"
    wait_until(lambda: not home.ask("status")["mounts"][0]["exclusive"], "nothing is held back", 20)
    (here / "everywhere").write_bytes(b"answered when both have it")
    assert (there / "everywhere").read_bytes() == b"answered when both have it"

    report = away.ask("region promote", "away")  # the home is there: it takes no more, and the new one has all
    assert (report["warning"], report["realms"][0]["home"]) == ("", "away")
    (there / "of-the-new-home").write_bytes(b"new")
    wait_until((here / "of-the-new-home").exists, "the old home hears of it", 30)
    (here / "forwarded-now").write_bytes(b"from the old home")
    assert (there / "forwarded-now").read_bytes() == b"from the old home"
    assert home.ask("region ls")["unshipped"] == []
    for site in two:
        assert site.ask("fsck")["findings_total"] == 0
    home.wire.end()
    away.wire.end()
    assert timed(away.unmount) < 10, "when files were read last need not be known anywhere else"


def test_a_mount_that_was_alone_at_home_sees_what_is_forwarded(two: tuple[Site, Site]) -> None:
    """It answered from its caches, and would have made a name that was taken, or appended over another's bytes."""
    home, away = two
    here, there = home.mount(), away.mount()
    home.stop()  # until then the daemon remembers that a region has joined
    home.serve()
    durably(here / "log", b"one ")
    wait_until(lambda: home.ask("status")["mounts"][0]["exclusive"], "it caches", 20)
    wait_until_same(here, there)
    assert not (here / "taken").exists()
    home.ask("geo writes", "/", "forward")
    wait_until(lambda: away.ask("geo ls")["realms"][0]["forwards"], "known")
    (there / "taken").mkdir()
    durably(there / "log", b"one two ")
    with pytest.raises(FileExistsError):
        (here / "taken").mkdir()
    with (here / "log").open("ab") as log:
        log.write(b"three")
    assert wait_until_same(here, there)["log"][-1] == b"one two three"


def test_a_write_is_refused_when_the_home_has_moved_since_the_open(two: tuple[Site, Site]) -> None:
    """Only its close told of it, which few programs look at."""
    home, away = two
    here = home.mount()
    durably(here / "log", b"one")
    with (here / "log").open("ab", 0) as log:
        away.ask("region promote")
        wait_until(lambda: not home.ask("status")["mounts"][0]["exclusive"], "nothing is held back", 20)
        wait_until(lambda: home.ask("geo ls")["realms"][0]["home"] == "away", "the old home hears of it", 30)
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            log.write(b"refused")
        home.ask("region promote")
        log.write(b" two")
    assert (here / "log").read_bytes() == b"one two"


def test_reads_at_level_strong(two: tuple[Site, Site]) -> None:
    """A region that does not count shows nothing old: its read waits until it counts again, and has what it missed."""
    home, away = two
    here, there = home.mount(), away.mount()
    (here / "strong").mkdir()
    home.ask("geo level", "/strong", "strong")
    wait_until(lambda: not home.ask("status")["mounts"][0]["exclusive"], "nothing is held back", 20)
    durably(here / "strong/file", b"old")
    assert (there / "strong/file").read_bytes() == b"old"
    home.ask("region pause", "away")
    new = os.urandom(200_000)
    durably(here / "strong/file", new)
    assert (here / "strong/file").read_bytes() == new
    with ThreadPoolExecutor() as threads:
        read = threads.submit((there / "strong/file").read_bytes)
        assert not (there / "elsewhere").exists()  # what is not of that level is answered meanwhile
        home.ask("region resume", "away")
        assert read.result() == new


def test_bytes_of_two_homes_at_once(two: tuple[Site, Site]) -> None:
    """A mount sends in the background what several files have: each file's bytes go to its own home."""
    home, away = two
    here, there = home.mount(), away.mount()
    (here / "ours").mkdir()
    durably(here / "theirs", b"")
    for path in ("/ours", "/"):
        home.ask("geo writes", path, "forward")
    wait_until(lambda: away.ask("geo ls")["realms"] == home.ask("geo ls")["realms"], "it is known", 30)
    away.ask("region promote", "--path", "/ours")
    with (there / "ours/file").open("wb", 0) as ours, (there / "theirs").open("r+b", 0) as theirs:
        ours.write(b"ours")
        theirs.write(b"theirs")
        wait_until((here / "theirs").read_bytes, "it was sent", 30)
        os.fsync(ours.fileno())
    assert wait_until_same(there, here)["ours/file"][-1] == b"ours"


def test_reading_elsewhere_is_no_failure(two: tuple[Site, Site]) -> None:
    """The time of access was sent three times in vain, with a warning each."""
    home, away = two
    here, there = home.mount(), away.mount()
    durably(here / "file", b"read")
    wait_until_same(here, there)
    away.unmount()
    assert "failed" not in (away.data / "dwfs.log").read_text()


def test_a_file_without_a_name_is_written_to_elsewhere(two: tuple[Site, Site]) -> None:
    """As tempfile, SQLite and sort do. The home keeps it while it is open in the other region, and no longer."""
    home, away = two
    home.ask("geo writes", "/", "forward")
    wait_until(lambda: away.ask("geo ls")["realms"][0]["forwards"], "known")
    there, content = away.mount(), os.urandom(300_000)
    with (there / "held").open("w+b", 0) as file:
        (there / "held").unlink()
        (there / "not held").touch()
        (there / "not held").unlink()
        wait_until(lambda: home.values()["orphans.reaped"], "the home has had time to reap")
        file.write(content)
        os.fsync(file.fileno())
        os.fchmod(file.fileno(), 0o600)
        os.setxattr(file.fileno(), "user.a", b"b")
        file.truncate(200_000)
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert os.pread(file.fileno(), len(content), 0) == content[:200_000]
        assert os.fstat(file.fileno()).st_nlink == 0
    wait_until(lambda: not any(site.values()["orphans.waiting"] for site in two), "both have reaped it")
