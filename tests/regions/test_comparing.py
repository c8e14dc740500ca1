"""Two real daemons, of which one has a row that the other never had."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from dwd.metastore.sqlite_file import _seal, unseal
from dwd.model.ids import InodeNumber
from dwd.statemachine.schema import keys, records
from tests.cluster.replicas import store_of
from tests.mount.volume import durably, wait_until
from tests.regions.sites import Site, wait_until_same
from tests.regions.test_active_active import share

pytestmark = pytest.mark.mount


def _give_away(site: Site, number: InodeNumber) -> None:
    """In the store of a daemon that does not run."""
    path, key = store_of(site.data), keys.inode(number)
    with closing(sqlite3.connect(path)) as store, store:
        ((sealed,),) = store.execute("SELECT v FROM kv WHERE k = ?", (key,)).fetchall()
        inode = replace(records.INODE.decode(unseal(path, key, sealed)), uid=666)
        store.execute("UPDATE kv SET v = ? WHERE k = ?", (_seal(key, records.INODE.encode(inode)), key))


def _part(home: Site, away: Site) -> tuple[Path, Path]:
    """Returns the mounts when the difference is named."""
    here = home.mount()
    (here / "odd").write_bytes(b"bytes")
    wait_until_same(here, away.mount())
    away.unmount()
    away.stop()
    _give_away(away, InodeNumber((here / "odd").stat().st_ino))
    away.serve()
    there = away.mount()
    wait_until(lambda: away.rows()["home"].differing_paths == ("/odd",), "it is named", 60)
    return here, there


def test_what_differs_is_named_and_mended(two: tuple[Site, Site]) -> None:
    """Nobody has asked for it."""
    wait_until_same(*_part(*two))


def test_where_all_write_it_is_mended_when_somebody_asks(two: tuple[Site, Site]) -> None:
    """Ours is kept; and both write again."""
    home, away = two
    share(two)
    here, there = _part(home, away)
    durably(there / "just-made", b"not shipped yet")
    assert (there / "odd").stat().st_uid == 666
    assert "the local versions are kept" in away.ask("region sync", "home")["warning"]
    assert wait_until_same(here, there, 60).keys() == {"odd", "just-made"}
    assert [path.read_bytes() for path in (away.data / "unshipped").glob("*/odd")] == [b"bytes"]
    wait_until(lambda: not away.rows()["home"].differing, "the finding is over", 60)
    durably(there / "odd", b"new")
    assert wait_until_same(here, there)["odd"][-1] == b"new"
