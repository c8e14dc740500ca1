"""Two regions do not agree on what one of them is the home of: their trees cannot be compared, and that is no end."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import SetAttributes
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import World, three_sites
from tests.unit.geo.resync.test_anti_entropy import Pair, without_threads
from tests.unit.statemachine.geo.sites import Site, parcel, ship, sync
from tests.unit.statemachine.volume import DIRECTORY

__all__ = ["without_threads"]


def _take(site: Site, realm: int) -> None:
    (known,) = (one for one in region_rows.realms(site.state).values() if one.id == realm)
    site.do(replace(shown(known), home=site.region, epoch=known.epoch + 1))


@pytest.mark.parametrize("has_another", [False, True])
async def test_a_promotion_that_was_missed_is_made_up_for(autojump_clock: MockClock, has_another: bool) -> None:
    """As an older node may have passed it by; with what was changed behind it, and though it is the home of nothing."""
    first, heir, deaf = three_sites()
    top = first.make(b"d", DIRECTORY).number
    await settings_of(first, World().add(first).calls).set("/d", "home")
    for site in (heir, deaf):
        sync(first, site)
    if has_another:
        _take(heir, ROOT_REALM)
        ship(heir, deaf)
    _take(heir, first.inode(top).realm)
    heir.do(SetAttributes(top, 0o700))
    deaf.do(replace(parcel(heir, deaf, 100), entries=()))
    pair = Pair(heir.state, deaf.state)
    await pair.run(50)
    assert not pair.mended
    for _ in range(4):
        await pair.run(50)
        if pair.progress.whole:
            await pair.sync(heir, deaf)
    assert deaf.view() == heir.view()
    assert (pair.compared.paths, pair.progress.unlike) == ((), None)


async def test_what_a_sync_leaves_unlike_is_a_finding(autojump_clock: MockClock) -> None:
    """An old home does not hear that it is none. The finding ends when it does."""
    old, heir, third = three_sites()
    for site in (heir, third):
        sync(old, site)
    _take(heir, ROOT_REALM)
    sync(heir, third)
    pair = Pair(old.state, third.state)
    await pair.run(100)
    await pair.sync(old, third)
    await pair.run(200)
    assert (pair.compared.paths, pair.mended) == (("the primary region of realm 0",), 1)
    sync(heir, old)
    await pair.run(20)
    assert not pair.compared.paths
