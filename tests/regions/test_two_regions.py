"""Two real regions with mounts: writes on the primary are replicated despite daemon and link failures."""

import errno
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.harness.time_limits import HANG_S, time_limit
from tests.mount.volume import wait_until
from tests.regions.sites import Site, admit_offline_region, wait_until_same

pytestmark = pytest.mark.mount

MIB = 1 << 20


def write_tree(top: Path) -> None:
    """Create every kind of file and attribute."""
    (top / "a/b/c").mkdir(parents=True)
    (top / "a/small").write_bytes(b"x" * 100)
    (top / "a/b/big").write_bytes(os.urandom(9 * MIB))
    os.link(top / "a/small", top / "a/b/hard")
    (top / "soft").symlink_to("a/small")
    os.setxattr(top / "a/small", b"user.note", b"\x00\xff")
    os.chown(top / "a/small", 1234, 4321)
    (top / "a/small").chmod(0o4751)
    os.utime(top / "a/small", ns=(10**18, 10**18 + 7))
    os.mkfifo(top / "pipe")
    with (top / "holes").open("wb") as file:
        file.seek(5 * MIB)
        file.write(b"end")
    (top / "a/gone").write_bytes(b"gone")
    (top / "a/gone").unlink()
    (top / "a/b/c").rename(top / "moved")
    (top / os.fsdecode(b"\xff\xfe")).mkdir()


def is_in_sync(site: Site) -> bool:
    """Return whether both regions are active and have no lag."""
    seen = {(row.name, row.state, row.lag_seconds, row.lag_commands) for row in site.rows().values()}
    return seen == {("home", "active", 0, 0), ("away", "active", 0, 0)}


def test_a_tree_is_replicated_exactly_and_is_read_only_on_the_secondary(two: tuple[Site, Site]) -> None:
    """The comparison covers data, owners, times, extended attributes and links."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    write_tree(primary_mount)
    seen = wait_until_same(primary_mount, secondary_mount)
    assert seen["a/b/hard"][4] == 2
    for change in (
        (secondary_mount / "new").touch,
        (secondary_mount / "a/small").unlink,
        lambda: (secondary_mount / "a").rename(secondary_mount / "z"),
        partial(os.open, secondary_mount / "a/small", os.O_WRONLY | os.O_APPEND),  # `echo >>` ignores errors from close
    ):
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            change()
    for site in two:
        wait_until(partial(is_in_sync, site), "there is no lag", HANG_S)
        assert site.rows()[site.name].here
        assert site.request("fsck")["findings_total"] == 0


@pytest.mark.long
def test_invalid_joins_and_removals_are_refused(sites: Callable[[str], Site], two: tuple[Site, Site]) -> None:
    """Refused: a used token, a node token, the region's own token, a non-empty volume, a member of another group."""
    primary, secondary = two
    token = primary.region_token()
    third = sites("third")
    assert third.refusal("region add", "--token", primary.token()) == "bad-token"
    (third.mount() / "mine").write_bytes(b"mine")
    assert third.refusal("region add", "--token", token) == "region-refused"
    (third.path / "mine").unlink()
    third.request("region add", "--token", token)
    assert third.rows().keys() == {"home", "away", "third"}
    assert third.refusal("region add", "--token", primary.region_token()) == "nothing-to-do"
    fourth = sites("fourth")
    assert fourth.refusal("region add", "--token", token) == "bad-token"
    assert fourth.refusal("region add", "--token", fourth.region_token()) == "bad-token"
    admit_offline_region(fourth.region_token())
    assert fourth.refusal("region add", "--token", primary.region_token()) == "region-refused"
    wait_until(lambda: secondary.rows().keys() == {"home", "away", "third"}, "all regions know the third", HANG_S)
    _sync_and_remove(primary, secondary, third)


def _sync_and_remove(primary: Site, secondary: Site, third: Site) -> None:
    """Request a full resync, then check that a primary cannot be removed and a lost region only by force."""
    wait_until(lambda: secondary.rows()["home"].state == "active", "the secondary is active", time_limit(30))
    resyncs = secondary.log.count("full resync from region 1 is complete")
    secondary.request("region sync", "home")
    wait_until(
        lambda: secondary.log.count("full resync from region 1 is complete") > resyncs,
        "the full resync is complete",
        time_limit(30),
    )
    assert secondary.refusal("region remove", "home") == "region-refused"
    third.unmount()  # or the mount would start the daemon again
    third.kill()
    wait_until(lambda: primary.rows()["third"].problem, "the third region is reported as unreachable", time_limit(30))
    assert primary.refusal("region remove", "third") == "region-refused"
    assert "will not start until" in primary.request("region sync", "third")["warning"]
    primary.request("region remove", "third", "--force", "--yes")
    wait_until(lambda: secondary.rows().keys() == {"home", "away"}, "the removal is replicated", time_limit(30))


@pytest.mark.long
def test_a_region_of_another_version_is_refused(sites: Callable[..., Site]) -> None:
    """The remote side refuses, and the message still names the side that is older."""
    old, new = sites("old"), sites("new", module="tests.regions.too_new")
    error = old.request("region add", "--token", new.region_token(), check=False)["error"]
    assert error["code"] == "protocol-mismatch"
    assert error["message"].endswith("the node that answers supports 99 to 99: upgrade the node that calls")
    assert (list(old.rows()), list(new.rows())) == ([], [])


@pytest.mark.long
def test_a_removed_region_reports_its_removal(two: tuple[Site, Site]) -> None:
    """Following the advice in the report makes its volume standalone."""
    primary, secondary = two
    wait_until(lambda: "full resync from region 1 is complete" in secondary.log, "the initial resync is complete", 30)
    primary.request("region remove", "away", "--force", "--yes")
    wait_until(
        lambda: "was removed there" in secondary.rows()["home"].problem, "the secondary learns of its removal", 30
    )
    secondary.request("region promote")
    secondary.request("region remove", "home", "--force", "--yes")
    assert secondary.rows() == {}
    (secondary.mount() / "alone").write_bytes(b"written")


@pytest.mark.long
def test_no_write_is_lost_across_link_cuts_and_daemon_kills(two: tuple[Site, Site]) -> None:
    """Files are written continuously while the link is cut and each daemon is killed."""
    primary, secondary = two
    primary_mount, secondary_mount = primary.mount(), secondary.mount()
    primary.wire.delay_s = secondary.wire.delay_s = 0.02
    stop = threading.Event()

    def write() -> None:
        count = 0
        while not stop.is_set():
            directory = primary_mount / f"d{count % 7}"
            directory.mkdir(exist_ok=True)
            (directory / str(count)).write_bytes(os.urandom(1000 * (count % 50)))
            if count % 5 == 4:
                (directory / str(count)).rename(directory / f"renamed-{count}")
            count += 1
            time.sleep(0.002)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for action in (
            primary.wire.sever,
            primary.wire.repair,
            secondary.kill,
            secondary.serve,
            primary.kill,
            primary.serve,
        ):
            time.sleep(0.7)
            action()
        time.sleep(0.7)
    finally:
        stop.set()
        writer.join()
    assert len(wait_until_same(primary_mount, secondary_mount, 40)) > 100
    for site in two:
        assert site.request("fsck")["findings_total"] == 0
