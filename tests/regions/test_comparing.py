"""Two real daemons, of which one has a row that the other never had."""

import sqlite3
from contextlib import closing

import pytest
from msgspec.structs import replace

from dwd.adapters.sqlite_file import _seal, unseal
from dwd.model.ids import InodeNumber
from dwd.namespace import keys, records
from tests.cluster.replicas import store_of
from tests.mount.volume import wait_until
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount


def _give_away(site: Site, number: InodeNumber) -> None:
    """In the store of a daemon that does not run."""
    path, key = store_of(site.data), keys.inode(number)
    with closing(sqlite3.connect(path)) as store, store:
        ((sealed,),) = store.execute("SELECT v FROM kv WHERE k = ?", (key,)).fetchall()
        inode = replace(records.INODE.decode(unseal(path, key, sealed)), uid=666)
        store.execute("UPDATE kv SET v = ? WHERE k = ?", (_seal(key, records.INODE.encode(inode)), key))


def test_what_differs_is_named_and_mended(two: tuple[Site, Site]) -> None:
    """Nobody has asked for it."""
    home, away = two
    here = home.mount()
    (here / "odd").write_bytes(b"bytes")
    wait_until_same(here, away.mount())
    away.unmount()
    away.stop()
    _give_away(away, InodeNumber((here / "odd").stat().st_ino))
    away.serve()
    there = away.mount()
    wait_until(lambda: away.rows()["home"].differing_paths == ("/odd",), "it is named", 60)
    wait_until_same(here, there)
