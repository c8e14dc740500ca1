"""The directory of a realm in a mixture, whose parent is here in another realm than at its home."""

import pytest
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.geo.realms import is_mixture, next_realm, shown
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Rename, SetAttributes
from dwd.statemachine.schema.region_commands import PutRealm
from tests.unit.statemachine.geo.sites import Site, enter, found, listing_sync, sync, take_mixtures
from tests.unit.statemachine.volume import DIRECTORY


def _moved(*, is_new: bool) -> tuple[Site, Site, Site, InodeNumber]:
    """`private/inner` goes to `outer`, and those two become realms; the second region has not heard of it."""
    home = found()
    outer, private = (home.make(name, DIRECTORY).number for name in (b"outer", b"private"))
    home.do(SetAttributes(private, 0o700))
    heir = enter("two", [home])
    third = enter("three", [home, heir])
    sync(home, heir)
    inner = home.make(b"inner", DIRECTORY, private).number
    if not is_new:
        sync(home, heir)
    home.do(Rename(ROOT, b"private", outer, b"private"))
    for root in (outer, inner):
        home.do(PutRealm(next_realm(home.state), root, home.region, 1))
    return home, heir, third, inner


def _force(site: Site) -> None:
    assert take_mixtures(site, [one for one in region_rows.realms(site.state).values() if is_mixture(site.state, one)])
    site.check()


def test_out_of_its_parent_it_is_its_owners_alone() -> None:
    """That one guarded it."""
    home, heir, _, inner = _moved(is_new=False)
    listing_sync(home, heir, 1)
    _force(heir)
    assert heir.inode(inner).parent != home.inode(inner).parent
    assert heir.inode(inner).mode == home.inode(inner).mode & ~0o077 != home.inode(inner).mode


@pytest.mark.parametrize("is_new", [False, True])
def test_that_of_another_home_stays_in_its_parent(*, is_new: bool) -> None:
    """Its row is not ours to change, neither its mode nor its parent."""
    home, heir, third, inner = _moved(is_new=is_new)
    sync(home, third)
    realm = region_rows.realms(third.state)[third.inode(inner).realm]
    third.do(replace(shown(realm), home=third.region, epoch=2))
    sync(third, heir)
    _force(heir)
    assert [one.inode.number for one in list_directory(heir.state, home.inode(inner).parent, 0, 9)[0]] == [inner]
