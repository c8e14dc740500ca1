"""Two regions disagree on which realms one of them is the primary of. Comparison fails, but they recover."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.region import ROOT_REALM
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import SetAttributes
from tests.unit.geo.groups import Peers
from tests.unit.geo.resync.region_pair import Pair, without_threads
from tests.unit.statemachine.geo.sites import Site, next_batch, ship, sync, three_sites
from tests.unit.statemachine.volume import DIRECTORY

__all__ = ["without_threads"]


def _promote(site: Site, realm: int) -> None:
    (known,) = (record for record in region_rows.realms(site.state).values() if record.id == realm)
    site.do(replace(shown(known), primary=site.region, epoch=known.epoch + 1))


@pytest.mark.parametrize("has_another", [False, True])
async def test_a_missed_promotion_is_recovered_by_a_resync(autojump_clock: MockClock, has_another: bool) -> None:
    """An older node may have skipped it.

    Later changes are recovered too, even if the promoted region is not known as the primary of any realm.
    """
    first, successor, unaware = three_sites()
    top = first.make(b"d", DIRECTORY).number
    await Peers(first).settings.set("/d", "home")
    for site in (successor, unaware):
        sync(first, site)
    if has_another:
        _promote(successor, ROOT_REALM)
        ship(successor, unaware)
    _promote(successor, first.inode(top).realm)
    successor.do(SetAttributes(top, 0o700))
    unaware.do(replace(next_batch(successor, unaware, 100), entries=()))
    pair = Pair(successor.state, unaware.state)
    await pair.run(50)
    assert not pair.repaired
    for _ in range(4):
        await pair.run(50)
        if pair.progress.needs_resync:
            await pair.sync(successor, unaware)
    assert unaware.view() == successor.view()
    assert (pair.compared.paths, pair.progress.unlike) == ((), None)


async def test_a_mismatch_that_survives_a_resync_is_a_finding(autojump_clock: MockClock) -> None:
    """The old primary has not learned that it was replaced. The finding clears when it does."""
    old, successor, third = three_sites()
    for site in (successor, third):
        sync(old, site)
    _promote(successor, ROOT_REALM)
    sync(successor, third)
    pair = Pair(old.state, third.state)
    await pair.run(100)
    await pair.sync(old, third)
    await pair.run(200)
    assert (pair.compared.paths, pair.repaired) == (("the primary region of realm 0",), 1)
    sync(successor, old)
    await pair.run(20)
    assert not pair.compared.paths
