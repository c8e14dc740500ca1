"""Two regions of real daemons, with mounts: what is written at home is there, whatever happens to either or between."""

import errno
import os
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount

MIB = 1 << 20


def write_tree(top: Path) -> None:
    """One of everything."""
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


def is_all_over(site: Site) -> bool:
    """Whether both are there, and neither lacks anything."""
    seen = {(row.name, row.state, row.lag_seconds, row.lag_commands) for row in site.rows().values()}
    return seen == {("home", "active", 0, 0), ("away", "active", 0, 0)}


def test_a_tree_is_there(two: tuple[Site, Site]) -> None:
    """Byte for byte, with owners, times, attributes and links; elsewhere nobody changes it."""
    home, away = two
    here, there = home.mount(), away.mount()
    write_tree(here)
    seen = wait_until_same(here, there)
    assert seen["a/b/hard"][4] == 2
    for change in (
        (there / "new").touch,
        (there / "a/small").unlink,
        lambda: (there / "a").rename(there / "z"),
        partial(os.open, there / "a/small", os.O_WRONLY | os.O_APPEND),  # `echo >>` does not look at what close says
    ):
        with pytest.raises(OSError, match=os.strerror(errno.EROFS)):
            change()
    for site in two:
        wait_until(partial(is_all_over, site), "nothing lags", 10)
        assert site.rows()[site.name].here
        assert site.ask("fsck")["findings_total"] == 0


def test_what_cannot_join(sites: Callable[[str], Site], two: tuple[Site, Site]) -> None:
    """A used token, one for a node, one of our own; a volume with files, a region of another group; who can leave."""
    home, away = two
    used = home.region_token()
    third = sites("third")
    assert third.refusal("region add", "--token", home.token()) == "bad-token"
    (third.mount() / "mine").write_bytes(b"mine")
    assert third.refusal("region add", "--token", used) == "region-refused"
    (third.path / "mine").unlink()
    third.ask("region add", "--token", used)
    assert third.rows().keys() == {"home", "away", "third"}
    assert third.refusal("region add", "--token", home.region_token()) == "nothing-to-do"
    fourth = sites("fourth")
    assert fourth.refusal("region add", "--token", used) == "bad-token"
    assert fourth.refusal("region add", "--token", fourth.region_token()) == "bad-token"  # and it is a group now
    assert fourth.refusal("region add", "--token", home.region_token()) == "region-refused"
    wait_until(lambda: away.rows().keys() == {"home", "away", "third"}, "all know of the third", 10)
    _sync_and_remove(home, away, third)


def _sync_and_remove(home: Site, away: Site, third: Site) -> None:
    """A whole sync may be asked for. A home cannot be removed; a region that is lost can, by force, and for all."""
    wait_until(lambda: away.rows()["home"].state == "active", "it follows", 30)
    syncs = away.log.count("full resync from region 1 is complete")
    away.ask("region sync", "home")
    wait_until(lambda: away.log.count("full resync from region 1 is complete") > syncs, "it has had a whole sync", 30)
    assert away.refusal("region remove", "home") == "region-refused"
    third.kill()
    wait_until(lambda: home.rows()["third"].problem, "it is missed", 30)
    assert home.refusal("region remove", "third") == "region-refused"
    assert "will not start until" in home.ask("region sync", "third")["warning"]
    home.ask("region remove", "third", "--force", "--yes")
    wait_until(lambda: away.rows().keys() == {"home", "away"}, "all know that it is gone", 30)


def test_a_region_of_another_version_is_refused(sites: Callable[..., Site]) -> None:
    """The refusal is made by the other side, and still says which of the two is the older."""
    old, new = sites("old"), sites("new", module="tests.regions.too_new")
    error = old.ask("region add", "--token", new.region_token(), check=False)["error"]
    assert error["code"] == "protocol-mismatch"
    assert error["message"].endswith("the node that answers supports 99 to 99: upgrade the node that calls")
    assert (list(old.rows()), list(new.rows())) == ([], ["new"])


def test_a_region_that_was_removed_says_so(two: tuple[Site, Site]) -> None:
    """And what it advises lets its volume go on by itself."""
    home, away = two
    wait_until(lambda: "full resync from region 1 is complete" in away.log, "it follows", 30)
    home.ask("region remove", "away", "--force", "--yes")
    wait_until(lambda: "was removed there" in away.rows()["home"].problem, "it finds out", 30)
    away.ask("region promote")
    away.ask("region remove", "home", "--force", "--yes")
    assert away.rows().keys() == {"away"}
    (away.mount() / "alone").write_bytes(b"written")


def test_whatever_is_cut_or_killed_nothing_is_lost(two: tuple[Site, Site]) -> None:
    """Files are written without a pause, while the wire is cut, and either daemon killed."""
    home, away = two
    here, there = home.mount(), away.mount()
    home.wire.delay_s = away.wire.delay_s = 0.02
    ended = threading.Event()

    def write() -> None:
        count = 0
        while not ended.is_set():
            folder = here / f"d{count % 7}"
            folder.mkdir(exist_ok=True)
            (folder / str(count)).write_bytes(os.urandom(1000 * (count % 50)))
            if count % 5 == 4:
                (folder / str(count)).rename(folder / f"renamed-{count}")
            count += 1
            time.sleep(0.002)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for happen in (home.wire.sever, home.wire.mend, away.kill, away.serve, home.kill, home.serve):
            time.sleep(0.7)
            happen()
        time.sleep(0.7)
    finally:
        ended.set()
        writer.join()
    assert len(wait_until_same(here, there, 40)) > 100
    for site in two:
        assert site.ask("fsck")["findings_total"] == 0
