"""A home that is lost, and who takes its place, or does not: the services of several regions, over wires of a test."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.region import ROOT_REALM
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.outcomes import Done
from tests.unit.geo.region_world import TrioClock, running
from tests.unit.statemachine.geo.sites import enter, found, ship


async def test_a_home_that_is_there_stays(autojump_clock: MockClock) -> None:
    """As long as most stand by it, whoever else is lost."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two], witness=True)
    async with running(one, two, three) as world:
        await trio.sleep(3)
        home = world.regions[one.region]
        assert home.holds
        world.lost.add(three.region)
        await trio.sleep(600)
        assert home.holds
        assert {region.realm.epoch for region in world.regions.values()} == {1}
        world.lost.add(two.region)
        await trio.sleep(10)
        assert not home.holds
        assert not world.regions[two.region].holds


async def test_another_takes_the_place_of_a_home_that_is_lost(autojump_clock: MockClock) -> None:
    """With what a witness has, and not before the old one has ceased to acknowledge."""
    one = found()
    two = enter("two", [one])
    witness = enter("three", [one, two], witness=True)
    async with running(one, two, witness) as world:
        await trio.sleep(3)
        one.make(b"known to a witness")
        ship(one, witness)
        old, new = world.regions[one.region], world.regions[two.region]
        world.lost.add(one.region)
        with trio.fail_after(30):
            while not new.holds:
                assert not (old.holds and new.realm.home == two.region)
                if new.realm.home == two.region:
                    ship(two, witness)
                await trio.sleep(0.1)
        assert two.find(b"known to a witness") is not None
        assert not old.holds


async def test_a_home_that_nobody_can_reach_is_lost(autojump_clock: MockClock) -> None:
    """Also when it reaches all others itself: nothing that is changed there could come to them."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two])
    async with running(one, two, three) as world:
        await trio.sleep(3)
        world.cut |= {(other.region, one.region) for other in (two, three)}
        await trio.sleep(8)
        assert not world.regions[one.region].holds
        await trio.sleep(30)
        assert any(world.regions[other.region].realm.home == other.region for other in (two, three))


async def test_what_another_home_undid_is_not_acknowledged(autojump_clock: MockClock) -> None:
    """Not even if this region is the home again when enough others have what follows."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two])
    async with running(one, two, three) as world:
        await trio.sleep(3)
        levels = world.regions[one.region].levels
        made = Done((one.make(b"f"),))
        assert levels.is_far(made)
        with pytest.RaisesGroup(pytest.RaisesExc(Unreachable, match="another region")):
            async with trio.open_nursery() as waiting:
                waiting.start_soon(levels.reached, made)
                await trio.sleep(0.1)
                realm = world.regions[one.region].realm
                region_rows.put_realm(one.state, replace(realm, epoch=9, reached=one.state.index))
                ship(one, two)
                ship(one, three)
                levels.stood_by(ROOT_REALM, two.region, 9, TrioClock().now_ns())
