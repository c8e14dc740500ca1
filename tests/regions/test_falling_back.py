"""A region was away for longer than the outbox of its home reaches back: what crosses the link then."""

import os
import time
from collections.abc import Callable
from typing import Final

import pytest

from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.units import KIB, MIB
from tests.harness.sizes import size
from tests.mount.volume import wait_until
from tests.regions import short_outbox
from tests.regions.sites import Site

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FOLDERS, _FILES = 10, size(10, 100)  # in each
_SMALL, _LARGE = 4 * KIB, 16 * MIB
_IDLE_BYTES_PER_S: Final = 256  # allowance for probes, gossip and confirmations, which cross a link regardless
_FELL_BACK: Final = "no longer reaches back"
_SYNCED: Final = "full resync from region 1 is complete"
_NONE_DIFFER: Final = "compared with region 1: 0 inodes differ"
_EQUAL: Final = f"{_NONE_DIFFER}, 0 changed meanwhile"


def _short_of_outbox(sites: Callable[[str], Site]) -> Site:
    home = sites("home")
    home.stop()
    home.module = short_outbox.__name__
    home.serve()
    return home


@pytest.fixture
def even(sites: Callable[[str], Site]) -> tuple[Site, Site]:
    """Two regions that have many small files and a large one."""
    home, away = _short_of_outbox(sites), sites("away")
    here = home.mount()
    for folder in range(_FOLDERS):
        (here / str(folder)).mkdir()
        for name in range(_FILES):
            (here / f"{folder}/{name}").write_bytes(os.urandom(_SMALL))
    (here / "large").write_bytes(os.urandom(_LARGE))
    home.unmount()
    away.enter(home)
    _wait_until_compared(away, 0)
    home.mount()
    return home, away


def _wait_until_compared(away: Site, since: int, verdict: str = _EQUAL) -> None:
    """A whole sync has ended, and behind it the Merkle trees were equal."""
    wait_until(lambda: verdict in away.log[since:].partition(_SYNCED)[2], "it is synced, and compared", 180)
    assert away.log[since:].count(_SYNCED) == 1, "the comparison has found something to mend"


def _change_some(home: Site) -> None:
    """More changes than the outbox keeps, of each kind."""
    here = home.path
    for folder in range(short_outbox.ROWS):
        (here / f"{folder}/1").write_bytes(os.urandom(_SMALL))
    with (here / "large").open("r+b") as file:
        file.seek(_LARGE // 2)
        file.write(os.urandom(_SMALL))
        file.flush()
        os.fsync(file.fileno())
    (here / "0/2").unlink()
    (here / "0/3").rename(here / "1/moved")
    (here / "0/4").chmod(0o600)
    (here / "9").rename(here / "8/below")


def _away_while(home: Site, away: Site, work: Callable[[], object]) -> tuple[int, int]:
    """Cut the link, and mend it behind the work; how long the log was then, and what had crossed."""
    home.wire.sever()
    work()
    home.unmount()
    marks = len(away.log), home.wire.bytes
    home.wire.mend()
    return marks


def _bytes_to_catch_up(home: Site, away: Site, since: int, before: int, verdict: str = _EQUAL) -> float:
    """Wait for the resync and the comparison. Return their traffic, less the idle traffic of the time they took."""
    began = time.monotonic()
    _wait_until_compared(away, since, verdict)
    return home.wire.bytes - before - (time.monotonic() - began) * _IDLE_BYTES_PER_S


def test_only_what_differs_crosses_and_a_cut_loses_little(even: tuple[Site, Site]) -> None:
    """First a few changes in a large tree; then four segments of bytes, and a cut within the last."""
    home, away = even
    since, before = _away_while(home, away, lambda: _change_some(home))
    crossed = _bytes_to_catch_up(home, away, since, before)
    assert _FELL_BACK in away.log[since:]
    assert crossed < 64 * KIB  # 36 KiB were written, of more than 16 MiB

    def work() -> None:
        (home.path / "new").write_bytes(os.urandom(4 * SEGMENT_BYTES_MAX))
        for name in range(short_outbox.ROWS):
            (home.path / f"behind-{name}").touch()

    home.mount()
    home.wire.rate = 2 * SEGMENT_BYTES_MAX
    since, before = _away_while(home, away, work)
    wait_until(lambda: home.wire.bytes - before > 3.5 * SEGMENT_BYTES_MAX, "most has crossed", 60)
    home.wire.sever()
    wait_until(lambda: "full resync is waiting for region 1" in away.log[since:], "the sync has noticed")
    before = home.wire.bytes
    home.wire.mend()
    _wait_until_compared(away, since)
    assert home.wire.bytes - before < 1.1 * SEGMENT_BYTES_MAX  # the one that was on the link
    here, there = home.mount(), away.mount()
    for name in ("large", "new", "0/1", "1/moved"):  # the trees know all but bytes
        assert (here / name).read_bytes() == (there / name).read_bytes()


@pytest.mark.long
def test_what_is_equal_does_not_cross(sites: Callable[[str], Site]) -> None:
    """Five files of 20,000 have changed; the comparison behind the sync is counted, too.

    Then again beside an active-active directory, which has changed in the region that was away.
    """
    home, away = _short_of_outbox(sites), sites("away")
    here = home.mount()
    for folder in range(200):
        (here / str(folder)).mkdir()
        for name in range(_FILES):
            os.mknod(here / f"{folder}/{name}")
    home.unmount()
    away.enter(home)
    _wait_until_compared(away, 0)
    here, changed = home.mount(), [f"{folder}/7" for folder in range(0, 200, 40)]

    def work(content: bytes) -> None:
        for name in changed:
            (here / name).write_bytes(content)
            (here / name).chmod(0o640)
            os.setxattr(here / name, "user.a", b"b")

    since, before = _away_while(home, away, lambda: work(b"changed"))
    crossed = _bytes_to_catch_up(home, away, since, before)
    assert _FELL_BACK in away.log[since:]
    assert crossed < 16 * KIB
    there = away.mount()
    assert {(there / name).read_bytes() for name in changed} == {b"changed"}

    (home.mount() / "shared").mkdir()
    home.ask("geo mode", "/shared", "active-active")
    wait_until(lambda: away.ask("geo ls")["realms"][-1]["mode"] == "active-active", "it is known")

    def work_on_both_sides() -> None:
        work(b"again")
        (there / "shared/of away").mkdir()

    since, before = _away_while(home, away, work_on_both_sides)
    crossed = _bytes_to_catch_up(home, away, since, before, _NONE_DIFFER)  # the new directory may be on its way
    assert _FELL_BACK in away.log[since:]
    assert crossed < 16 * KIB
    wait_until(lambda: {(there / name).read_bytes() for name in changed} == {b"again"}, "the mount shows it")
    assert f"and this region differ in {len(changed)} inodes" in away.log[since:]  # none of them is active-active
    wait_until((home.mount() / "shared/of away").exists, "it has come")
