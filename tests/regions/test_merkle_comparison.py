"""Merkle comparison between two real daemons, one of which has a diverged inode row."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema import keys, records
from dwd.storage.metastore.sqlite_file import _seal, unseal
from tests.cluster.replicas import store_of
from tests.mount.volume import durably, wait_until
from tests.regions.features import enable_active_active
from tests.regions.sites import Site, wait_until_same

pytestmark = pytest.mark.mount


def _corrupt_owner(site: Site, number: InodeNumber) -> None:
    """Change an inode's owner directly in the store of a stopped daemon."""
    path, key = store_of(site.data), keys.inode(number)
    with closing(sqlite3.connect(path)) as store, store:
        ((sealed,),) = store.execute("SELECT v FROM kv WHERE k = ?", (key,)).fetchall()
        inode = replace(records.INODE.decode(unseal(path, key, sealed)), uid=666)
        store.execute("UPDATE kv SET v = ? WHERE k = ?", (_seal(key, records.INODE.encode(inode)), key))


def _diverge(primary: Site, secondary: Site) -> tuple[Path, Path]:
    """Make one inode differ, wait until the comparison reports it, and return both mounts."""
    primary_mount = primary.mount()
    (primary_mount / "odd").write_bytes(b"bytes")
    wait_until_same(primary_mount, secondary.mount())
    secondary.unmount()
    secondary.stop()
    _corrupt_owner(secondary, InodeNumber((primary_mount / "odd").stat().st_ino))
    secondary.serve()
    secondary_mount = secondary.mount()
    wait_until(lambda: secondary.rows()["home"].differing_paths == ("/odd",), "the differing path is reported", 60)
    return primary_mount, secondary_mount


def test_a_difference_is_reported_and_repaired_automatically(two: tuple[Site, Site]) -> None:
    wait_until_same(*_diverge(*two))


@pytest.mark.long
def test_an_active_active_difference_is_repaired_only_on_request(two: tuple[Site, Site]) -> None:
    """The local version is quarantined, and writes are replicated again afterwards."""
    primary, secondary = two
    enable_active_active(two)
    primary_mount, secondary_mount = _diverge(primary, secondary)
    durably(secondary_mount / "just-made", b"not shipped yet")
    assert (secondary_mount / "odd").stat().st_uid == 666
    assert "the local versions are kept" in secondary.request("region sync", "home")["warning"]
    assert wait_until_same(primary_mount, secondary_mount, 60).keys() == {"odd", "just-made"}
    assert [path.read_bytes() for path in (secondary.data / "unshipped").glob("*/odd")] == [b"bytes"]
    wait_until(lambda: not secondary.rows()["home"].differing, "the difference is cleared", 60)
    durably(secondary_mount / "odd", b"new")
    assert wait_until_same(primary_mount, secondary_mount)["odd"][-1] == b"new"
