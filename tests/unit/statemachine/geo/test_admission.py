"""What comes to be merged is applied once, and only where its region may make it."""

import errno

import pytest
from msgspec.structs import replace

from dwd.geo.core import divergence
from dwd.model.ids import InodeNumber
from dwd.model.region import ROOT_REALM, RealmMode, RegionAdminState
from dwd.statemachine.geo import outbox, primary_change
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.commands import FileData, Rename, StoreData, Unlink
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import PutRealm, PutRegion
from tests.unit.statemachine.geo.merging_sites import (
    DIRECTORY,
    Site,
    copy_rows,
    drive,
    exchange,
    make,
    sites,
    stored,
    sync,
    write,
)

SHARED, OURS, PLAIN, OWNED = map(InodeNumber, range(2, 6))  # /shared, /shared/f, /plain, /plain/f


def _open(home: Site, folder: InodeNumber, now: int) -> None:
    home.do(PutRealm(next_realm(home.state), folder, home.number, 1, RealmMode.ACTIVE_ACTIVE), now)


def _regions() -> list[Site]:
    """The first is the home of all; /shared is active-active."""
    all_sites = eu, *_ = sites(3, mode=RealmMode.HOME)
    for name in (b"shared", b"plain"):
        eu.do(write(make(eu, b"f", 1, parent=make(eu, name, 1, DIRECTORY)), 0, b"old"), 1)
    _open(eu, SHARED, 1)
    exchange(all_sites, 1)
    return all_sites


def _promote(site: Site) -> None:
    site.do(replace(shown(region_rows.realms(site.state)[ROOT_REALM]), home=site.number, epoch=2), 2)


def _write_all(site: Site, *numbers: InodeNumber) -> None:
    files = tuple(FileData(one, ((0, 3, 3 * at),)) for at, one in enumerate(numbers))
    site.do(StoreData(stored(b"new" * len(numbers)), files), 10)


def _come_back(site: Site, home: Site) -> set[InodeNumber]:
    """It hears of the new home and gets that one's rows; says which files it has put aside before."""
    site.fetch(home, 20)
    assert site.is_torn(home)
    drive(site, home, 20, None, 1)
    kept = {number for one in region_rows.realms(site.state).values() for number in divergence.to_keep(site.state, one)}
    sync(site, home, 20)
    return kept


def _assert_alike(all_sites: list[Site]) -> None:
    exchange(all_sites, 30)
    for site in all_sites:
        assert site.tree() == all_sites[0].tree()
        site.check()


def test_a_pause_forgets_nothing_that_was_noted_of_a_region() -> None:
    """Else it would not be synced anew when it has to be, and its changes would be merged twice."""
    eu, us, _ = _regions()
    known = region_rows.find_region(eu.state, us.number)
    assert known is not None
    noted = replace(known, passed=(ROOT_REALM,), merged=((ROOT_REALM, known.applied),))
    region_rows.put_region(eu.state, noted)
    eu.do(PutRegion(known.id, known.name, known.addresses, known.volume, known.authority, RegionAdminState.PAUSED), 2)
    paused = replace(noted, changed=eu.state.index, standing=RegionAdminState.PAUSED)
    assert region_rows.find_region(eu.state, us.number) == paused


def test_a_write_to_both_kinds_by_a_replaced_home() -> None:
    """Its part in the realm is a stray, also in a region that had it before it knew; the other part counts."""
    all_sites = eu, us, asia = _regions()
    _promote(us)
    _write_all(eu, OURS, OWNED)
    for site in (us, asia):
        site.fetch(eu, 11)
    assert (us.read(OURS), us.read(OWNED)) == (b"new", b"old")
    assert _come_back(eu, us) == _come_back(asia, us) == {OWNED}
    _assert_alike(all_sites)


def test_a_file_that_is_not_here_costs_no_other_its_bytes() -> None:
    """The replaced home has made it."""
    eu, us, _ = _regions()
    _promote(us)
    _write_all(eu, make(eu, b"stray", 3), OURS)
    sync(us, eu, 11)
    assert us.read(OURS) == b"new"
    us.check()


@pytest.mark.parametrize("is_new_realm", [True, False])
def test_what_a_replaced_home_has_made_active_active(*, is_new_realm: bool) -> None:
    """All that anybody did there is put aside where it is, and no late change brings it back."""
    all_sites = eu, us, asia = _regions()
    _promote(us)
    us.do(write(OURS, 0, b"late"), 3)
    if is_new_realm:
        _open(eu, PLAIN, 4)
    else:
        eu.do(replace(shown(region_rows.realms(eu.state)[ROOT_REALM]), mode=RealmMode.ACTIVE_ACTIVE), 4)
    made = make(eu, b"of eu", 5, parent=PLAIN)
    _write_all(eu, OURS, OWNED)
    asia.fetch(eu, 11)
    other = make(asia, b"of asia", 12, parent=PLAIN)
    for site in (eu, asia):
        us.fetch(site, 13)
    assert {path: raw for path, raw in us.contents().items() if b"/plain/" in path} == {b"/plain/f": b"old"}
    assert _come_back(eu, us) == {made, OWNED}
    assert _come_back(asia, us) == {made, other, OWNED}
    _assert_alike(all_sites)
    assert eu.read(OWNED) == b"old"


def test_strays_go_where_the_new_home_takes_over_as_active_active() -> None:
    """Its changes alone would leave them."""
    all_sites = eu, us, _ = _regions()
    realm = shown(region_rows.realms(us.state)[ROOT_REALM])
    us.do(replace(realm, home=us.number, epoch=2, mode=RealmMode.ACTIVE_ACTIVE), 2)
    eu.do(write(OWNED, 0, b"new"), 3)
    assert _come_back(eu, us) == {OWNED}
    assert [site.read(OWNED) for site in all_sites] == [b"old"] * 3


def test_a_copy_brings_nothing_twice() -> None:
    """Neither to the realm whose rows were copied nor to another: there a directory would become one with itself."""
    all_sites = eu, us, asia = _regions()
    _promote(us)
    exchange(all_sites, 3)
    _open(us, PLAIN, 4)
    asia.fetch(us, 4)
    folder = make(asia, b"d", 5, DIRECTORY, SHARED)
    make(asia, b"f", 6, parent=folder)
    asia.do(Rename(folder, b"f", folder, b"g"), 7)
    make(asia, b"again", 8, parent=PLAIN)
    eu.fetch(us, 9)
    eu.fetch(asia, 9)
    primary_change.copy_all(eu.state, us.number)
    sync(eu, us, 10)
    assert eu.is_torn(us), "the home lacks what has been merged here"
    copy_rows(eu, us, 10)
    _assert_alike(all_sites)
    assert not any(eu.state.store.range(*keys.table(b"a")))


def test_a_copy_passes_nothing_by_in_the_realms_of_another_home() -> None:
    """The region that is copied from has just changed one."""
    all_sites = eu, us, _ = _regions()
    _promote(us)
    exchange(all_sites, 3)
    _open(us, PLAIN, 4)
    make(us, b"x", 5, parent=SHARED)
    sync(eu, us, 6)
    assert eu.outcome(Unlink(SHARED, b"f"), 6) == Refused(errno.EROFS), "it has said that it has seen x"
    copy_rows(eu, us, 7)
    _assert_alike(all_sites)
    eu.do(Unlink(SHARED, b"x"), 40)


def test_an_overrun_outbox_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """For a change that is to be merged, too, until the oldest row is such a one that another region lacks."""
    eu, us, _ = _regions()
    rows = eu.state.volume.outbox_rows
    monkeypatch.setattr(outbox, "OUTBOX_ROWS_MAX", rows)
    make(eu, b"one too many", 2)
    for name in range(rows):
        make(eu, b"%d" % name, 3, DIRECTORY, SHARED)
    assert eu.outcome(Unlink(SHARED, b"f"), 4) == Refused(errno.ENOSPC)
    assert eu.state.volume.outbox_rows == rows
    sync(us, eu, 5)
    assert us.tree() == eu.tree()


@pytest.mark.parametrize("mode", RealmMode)
def test_an_active_active_realm_that_is_taken_over_goes_on_by_its_changes(mode: RealmMode) -> None:
    """A copy of its rows would make a region forget what a late change has to go before."""
    all_sites = eu, us, asia = _regions()
    eu.do(write(OURS, 0, b"eu"), 2)
    asia.do(write(OURS, 1, b"as"), 3)
    us.fetch(asia, 4)
    realm = region_rows.realms(us.state)[us.state.inode(SHARED).realm]
    us.do(replace(shown(realm), home=us.number, epoch=2, mode=mode), 5)
    asia.fetch(us, 6)
    assert not asia.is_torn(us)
    _assert_alike(all_sites)
