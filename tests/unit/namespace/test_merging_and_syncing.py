"""Whole syncs where one realm has a home and another is active-active: rows for the first, changes for the second."""

import pytest
from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.region import ROOT_REALM, RealmMode, RegionStanding
from dwd.namespace import region_rows
from dwd.namespace.realms import next_realm, shown
from dwd.namespace.region_commands import PutRealm
from tests.unit.namespace import sites as homes
from tests.unit.namespace.merging_sites import DIRECTORY, Site, exchange, make, quieten, sites, sync, write


def _with_shared() -> tuple[list[Site], InodeNumber]:
    """Three regions; the first is the home of all, and all may change /shared."""
    eu, _, _ = three = sites(3, mode=RealmMode.HOME)
    shared = make(eu, b"shared", 1, DIRECTORY)
    eu.do(PutRealm(next_realm(eu.state), shared, eu.number, 1, RealmMode.ACTIVE_ACTIVE), 1)
    exchange(three, 2)
    return three, shared


def _agreed(every: list[Site]) -> dict[bytes, bytes]:
    quieten(every, 100)
    for site in every:
        assert site.tree() == every[0].tree()
        site.check()
    return every[0].contents()


def test_a_home_that_returns_has_what_the_new_one_did_where_all_write() -> None:
    """The sync that it needs moves its cursor beyond those changes."""
    (eu, us, asia), shared = _with_shared()
    make(eu, b"never shipped", 3)
    us.do(replace(shown(region_rows.realms(us.state)[ROOT_REALM]), home=us.number, epoch=2), 4)
    make(us, b"of us", 5, parent=shared)
    asia.fetch(us, 6)
    eu.fetch(us, 6)
    sync(eu, us, 7)
    assert _agreed([eu, us, asia]).keys() == {b"/", b"/shared", b"/shared/of us"}


def test_a_sync_forgets_nothing_that_may_be_taken_back() -> None:
    """A third region's change that comes after it finds its place all the same."""
    (eu, us, asia), shared = _with_shared()
    file = make(eu, b"f", 3, parent=shared)
    exchange([eu, us, asia], 3)
    asia.do(write(file, 0, b"as"), 10)
    eu.do(write(file, 0, b"eu"), 11)
    sync(us, eu, 12)
    assert set(_agreed([eu, us, asia]).values()) == {b"", b"as", b"eu"}


def test_a_realm_that_became_active_active_meanwhile_is_copied() -> None:
    """What it had by then is in no change that is merged."""
    eu, us = sites(2, mode=RealmMode.HOME)
    make(eu, b"before", 1)
    eu.do(replace(shown(region_rows.realms(eu.state)[ROOT_REALM]), mode=RealmMode.ACTIVE_ACTIVE), 2)
    make(eu, b"after", 3)
    sync(us, eu, 4)
    assert _agreed([eu, us]).keys() == {b"/", b"/before", b"/after"}


def test_what_a_removed_region_told_only_the_home_is_copied() -> None:
    """All that the home did since waits for it, and it can never come."""
    (eu, us, asia), shared = _with_shared()
    file = make(asia, b"f", 3, parent=shared)
    eu.fetch(asia, 4)
    eu.do(write(file, 0, b"eu"), 5)
    for site in (eu, us):
        site.do(site.about(asia.number, RegionStanding.REMOVED), 6)
    assert us.fetch(eu, 7) == 0
    sync(us, eu, 8)
    eu.do(write(file, 2, b" again"), 9)
    assert _agreed([eu, us])[b"/shared/f"] == b"eu again"


@pytest.mark.parametrize("steps", range(1, 8))
def test_a_realm_is_taken_over_between_two_tries_of_a_sync(steps: int) -> None:
    """However far the first came, it copied nothing of that realm."""
    one = homes.found()
    folder = one.make(b"d", DIRECTORY).number
    file = one.make(b"f").number
    one.do(PutRealm(next_realm(one.state), folder, one.region, 1))
    two = homes.enter("two", [one])
    homes.sync(one, two)
    root, inner = map(shown, region_rows.realms(two.state).values())
    two.do(replace(inner, home=two.region, epoch=2))
    homes.sync(two, one, steps)
    one.write(file, 0, b"never shipped")
    two.do(replace(root, home=two.region, epoch=2))
    homes.sync(two, one)
    assert one.view() == two.view()
