"""Whole syncs where one realm has a home and another is active-active: rows for the first, changes for the second."""

import pytest
from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.resync_scope import is_worth_it
from dwd.geo.core.resync_target import MerkleDiffResult
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import ROOT_REALM, RealmMode, RegionAdminState
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.geo.resync_messages import ResyncQuery
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, StoreData, Unlink
from dwd.statemachine.schema.region_commands import PutRealm
from tests.unit.statemachine.geo import sites as homes
from tests.unit.statemachine.geo.merging_sites import (
    DIRECTORY,
    Site,
    copy_rows,
    drive,
    exchange,
    make,
    quieten,
    sites,
    sync,
    write,
)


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
        site.do(site.about(asia.number, RegionAdminState.REMOVED), 6)
    assert us.fetch(eu, 7) == 0
    copy_rows(us, eu, 8)
    eu.do(write(file, 2, b" again"), 9)
    assert _agreed([eu, us])[b"/shared/f"] == b"eu again"


def _differing(origin: Site, site: Site) -> MerkleDiffResult:
    found = homes.descended(origin.state, site)
    assert found is not None
    return found[0]


def _set_mode(home: Site, root: InodeNumber, mode: RealmMode, now: int) -> None:
    realm = next(one for one in region_rows.realms(home.state).values() if one.root == root)
    home.do(replace(shown(realm), mode=mode), now)


def test_a_descent_is_of_the_realms_with_one_home_and_outlives_the_merge() -> None:
    """Also where one write went to files of both kinds; the root of the other realm is always listed."""
    (eu, us, asia), shared = _with_shared()
    _, written, gone = (make(eu, name, 3) for name in (b"equal", b"written", b"gone"))
    both = make(eu, b"f", 3, parent=shared)
    exchange([eu, us, asia], 3)
    eu.do(Unlink(ROOT, b"gone"), 4)
    eu.do(StoreData(None, tuple(FileData(one, (), ((0, b"eu"),)) for one in (both, written))), 5)
    make(us, b"of us", 6, parent=shared)
    differing = _differing(eu, us)
    assert differing.numbers == {ROOT, written, gone}
    asked = [step for step in drive(us, eu, 7, differing) if isinstance(step, ResyncQuery)]
    assert [one for step in asked for one in resync_source.answer(eu.state, step).present] == [ROOT, shared, written]
    assert _agreed([eu, us, asia])[b"/written"] == b"eu"


def test_a_merge_gives_no_footing_back() -> None:
    """A file that is in neither tree has come between the descent and the first command."""
    (eu, us, _), _ = _with_shared()
    brief = make(eu, b"brief", 3)
    eu.do(Unlink(ROOT, b"brief"), 4)
    differing = _differing(eu, us)
    us.fetch(eu, 5, 1)
    drive(us, eu, 6, differing)
    assert not us.state.inode(brief).links


def test_a_descent_says_nothing_of_active_active_rows_that_are_copied_after_all() -> None:
    """Only the first command finds that they have to be."""
    (eu, us, asia), shared = _with_shared()
    file = make(eu, b"f", 3, parent=shared)
    exchange([eu, us, asia], 3)
    asia.do(Unlink(shared, b"f"), 4)
    eu.fetch(asia, 5)
    for site in (eu, us):
        site.do(site.about(asia.number, RegionAdminState.REMOVED), 6)
    drive(us, eu, 7, _differing(eu, us))
    assert not us.state.inode(file).links


def test_where_all_inodes_are_listed_beside_active_active_realms() -> None:
    """From a home that is older; where it was so for a while, unheard of here; and where a realm lies in one."""
    (eu, us, _), shared = _with_shared()
    begun = resync_source.begin(eu.state)
    assert is_worth_it(us.state, eu.number, begun)
    assert not is_worth_it(us.state, eu.number, replace(begun, merging=None))
    for mode in (RealmMode.ACTIVE_ACTIVE, RealmMode.HOME):
        _set_mode(eu, ROOT, mode, 3)
        assert homes.descended(eu.state, us) is None
    (eu, us, _), shared = _with_shared()
    _set_mode(eu, shared, RealmMode.HOME, 3)
    assert homes.descended(eu.state, us) is not None
    eu.do(PutRealm(next_realm(eu.state), make(eu, b"inner", 4, DIRECTORY, shared), eu.number, 1), 4)
    us.fetch(eu, 5)
    assert homes.descended(eu.state, us) is None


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
