"""Automatic failover after the loss of the primary, with the services of several regions on a simulated network."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.region import ROOT_REALM
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.outcomes import Done
from tests.unit.geo.region_world import TrioClock, running
from tests.unit.statemachine.geo.sites import add_region, create_first_region, ship


async def test_the_primary_keeps_its_lease_while_a_majority_supports_it(autojump_clock: MockClock) -> None:
    site = create_first_region()
    two = add_region("two", [site])
    three = add_region("three", [site, two], witness=True)
    async with running(site, two, three) as world:
        await trio.sleep(3)
        primary = world.regions[site.region]
        assert primary.holds
        world.lost.add(three.region)
        await trio.sleep(600)
        assert primary.holds
        assert {region.realm.epoch for region in world.regions.values()} == {1}
        world.lost.add(two.region)
        await trio.sleep(10)
        assert not primary.holds
        assert not world.regions[two.region].holds


async def test_another_region_is_elected_when_the_primary_is_lost(autojump_clock: MockClock) -> None:
    """It gets the witness's changes, and does not take over until the old primary has stopped acknowledging."""
    site = create_first_region()
    two = add_region("two", [site])
    witness = add_region("three", [site, two], witness=True)
    async with running(site, two, witness) as world:
        await trio.sleep(3)
        site.make(b"known to a witness")
        ship(site, witness)
        old, new = world.regions[site.region], world.regions[two.region]
        world.lost.add(site.region)
        with trio.fail_after(30):
            while not new.holds:
                assert not (old.holds and new.realm.primary == two.region)
                if new.realm.primary == two.region:
                    ship(two, witness)
                await trio.sleep(0.1)
        assert two.find(b"known to a witness") is not None
        assert not old.holds


async def test_a_primary_that_no_region_can_reach_is_replaced(autojump_clock: MockClock) -> None:
    """This holds even if its outgoing links work, because the other regions cannot fetch its changes."""
    site = create_first_region()
    two = add_region("two", [site])
    three = add_region("three", [site, two])
    async with running(site, two, three) as world:
        await trio.sleep(3)
        world.cut |= {(other.region, site.region) for other in (two, three)}
        await trio.sleep(8)
        assert not world.regions[site.region].holds
        await trio.sleep(30)
        assert any(world.regions[other.region].realm.primary == other.region for other in (two, three))


async def test_a_change_undone_by_another_primary_is_not_acknowledged(autojump_clock: MockClock) -> None:
    """This holds even if the region is the primary again by the time a quorum has the later changes."""
    site = create_first_region()
    two = add_region("two", [site])
    three = add_region("three", [site, two])
    async with running(site, two, three) as world:
        await trio.sleep(3)
        levels = world.regions[site.region].levels
        made = Done((site.make(b"f"),))
        assert levels.is_far(made)
        with pytest.RaisesGroup(pytest.RaisesExc(Unreachable, match="another region")):
            async with trio.open_nursery() as waiting:
                waiting.start_soon(levels.reached, made)
                await trio.sleep(0.1)
                realm = world.regions[site.region].realm
                region_rows.put_realm(site.state, replace(realm, epoch=9, reached=site.state.index))
                ship(site, two)
                ship(site, three)
                levels.record_grant(ROOT_REALM, two.region, 9, TrioClock().now_ns())


async def test_a_primary_with_a_lease_does_not_override_a_forced_promotion(autojump_clock: MockClock) -> None:
    site = create_first_region()
    two = add_region("two", [site])
    async with running(site, two, add_region("three", [site, two], witness=True)) as world:
        await world.regions[two.region].take_over()
        await trio.sleep(20)
        assert world.regions[site.region].realm.epoch == 1
