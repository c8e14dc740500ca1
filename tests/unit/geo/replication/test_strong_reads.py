"""Reads at level Strong, in regions that follow each other by the real questions, over wires of a test."""

import random
import stat
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.errors import ProtocolMismatch, Unreachable
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState
from dwd.statemachine.geo import outbox, primary_change
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import MakeNode, Replicate
from tests.unit.geo.region_world import Region, World, pulling, running, three_sites
from tests.unit.statemachine.geo.sites import cursor, enter, found

ROUND_TRIP_S = 0.05


@asynccontextmanager
async def strong(mode: RealmMode = RealmMode.HOME, *, fails_over: bool = False) -> AsyncIterator[World]:
    """Three regions, of which the first is the home."""
    sites = three_sites()
    sites[0].do(replace(shown(region_rows.realms(sites[0].state)[ROOT_REALM]), mode=mode))
    async with running(*sites, level=GeoLevel.STRONG, voters=None if fails_over else ()) as world, pulling(world):
        await trio.sleep(3)
        yield world


@pytest.mark.parametrize("mode", RealmMode)
@pytest.mark.parametrize("seed", range(3))
async def test_reads_are_linearizable(seed: int, mode: RealmMode, autojump_clock: MockClock) -> None:
    """Files are made without a pause, and all regions list them, two readers each; messages overtake each other."""
    draw, numbers = random.Random(seed), count()
    known: set[bytes] = set()  # acknowledged, or seen by a read that has ended

    async def write(region: Region) -> None:
        while True:
            name = b"%d" % next(numbers)
            assert await region.make(name)
            known.add(name)

    async def read(region: Region) -> None:
        for _ in range(4):
            await trio.sleep(draw.random() / 2)
            before, seen = set(known), await region.read()
            assert seen is not None
            assert before <= seen
            assert all(other.site.find(name) for name in seen - before for other in world.regions.values())
            known.update(seen)

    async with strong(mode) as world, trio.open_nursery() as writers:
        world.delay_s = lambda *_: draw.choice((0.01, 0.1, 0.4))
        regions = list(world.regions.values())
        for region in regions if mode is RealmMode.ACTIVE_ACTIVE else regions[:1] * 3:
            writers.start_soon(write, region)
        async with trio.open_nursery() as readers:
            for region in regions * 2:
                readers.start_soon(read, region)
        writers.cancel_scope.cancel()
    assert known


async def test_what_may_go_with_the_home_is_not_shown(autojump_clock: MockClock) -> None:
    """Not even if it was made while the read waited for the others, who then hear no more."""
    async with strong() as world:
        home, *others = world.regions.values()
        with pytest.raises(Unreachable, match="needs every region"):  # noqa: PT012 - it is its end that raises
            async with home.strong.reading(ROOT_REALM):
                world.cut |= {(other.site.region, home.site.region) for other in others}
                home.site.make(b"only here")


async def test_a_region_that_is_paused_answers_nothing(autojump_clock: MockClock) -> None:
    """The others go on without it; resumed, it answers when it has what it missed."""
    async with strong() as world:
        home, second, third = world.regions.values()
        await home.stand(third, RegionAdminState.PAUSED)
        assert await home.make(b"missed")
        assert [await one.read() for one in (home, second, third)] == [{b"missed"}, {b"missed"}, None]
        await home.stand(third, RegionAdminState.ACTIVE)
        assert await third.read() == {b"missed"}


async def test_a_home_that_was_replaced_by_hand_answers_nothing(autojump_clock: MockClock) -> None:
    """Neither while it is cut off, nor when it reaches only a region that knows better."""
    async with strong() as world:
        old, new, third = world.regions.values()
        world.lost.add(old.site.region)
        await new.take_over()
        await new.stand(old, RegionAdminState.PAUSED)
        assert await new.make(b"new")
        assert [await one.read() for one in (old, new, third)] == [None, {b"new"}, {b"new"}]
        await old.stand(new, RegionAdminState.PAUSED)
        world.lost.clear()
        assert await old.read() is None


async def test_a_home_that_most_have_given_up_answers_nothing(autojump_clock: MockClock) -> None:
    """Whatever its operator says of them."""
    async with strong(fails_over=True) as world:
        old, *others = world.regions.values()
        assert await old.read() == set()
        world.lost.add(old.site.region)
        for other in others:
            await old.stand(other, RegionAdminState.PAUSED)
        await trio.sleep(8)  # its lease
        assert await old.read() is None


async def test_a_read_fails_if_the_home_changes_under_it(autojump_clock: MockClock) -> None:
    """What it showed may not be in the new one."""
    async with strong() as world:
        _, new, third = world.regions.values()
        with pytest.raises(Unreachable, match="the primary region changed"):  # noqa: PT012 - it is its end that raises
            async with third.strong.reading(ROOT_REALM):
                await new.take_over()
                await trio.sleep(1)


async def test_a_mixture_is_not_shown(autojump_clock: MockClock) -> None:
    """A whole sync is under way."""
    async with strong() as world:
        home, second, _ = world.regions.values()
        primary_change.tear(second.site.state, home.site.region, ())
        assert await second.read() is None


async def test_a_lower_level_ends_the_waiting(autojump_clock: MockClock) -> None:
    """Of reads that have begun, too."""
    async with strong() as world, trio.open_nursery() as nursery:
        home, second, third = world.regions.values()
        world.lost.add(third.site.region)
        nursery.start_soon(home.metadata.perform, replace(shown(home.realm), level=GeoLevel.QUORUM))
        assert await second.read() == set()


async def test_a_witness_need_not_know_the_realm(autojump_clock: MockClock) -> None:
    """It was away when that was made, and went on where the outbox began."""
    one = found()
    two = enter("two", [one])
    witness = enter("witness", [one, two], witness=True)
    async with running(one, two, witness, level=GeoLevel.LOCAL, voters=()) as world:
        home, realm = world.regions[one.region], next_realm(one.state)
        root = one.make(b"d", stat.S_IFDIR | 0o755).number
        one.do(replace(shown(home.realm), id=realm, root=root, epoch=1, level=GeoLevel.STRONG))
        skipped = outbox.last(one.state)
        witness.do(Replicate(one.region, cursor(witness, one), (), skipped, everywhere=skipped))
        async with pulling(world), home.strong.reading(realm):
            assert realm not in region_rows.realms(witness.state)


async def test_a_region_that_is_too_old_is_not_waited_for(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Asking again would not help."""

    async def too_old(*_: object) -> None:
        raise ProtocolMismatch("node 1 speaks protocol version 6")

    async with strong() as world:
        home, second, third = world.regions.values()
        monkeypatch.setattr(third.strong, "confirm", too_old)
        with trio.fail_after(1):
            assert [await one.read() for one in (home, second)] == [None, None]


async def test_what_reads_cost(autojump_clock: MockClock) -> None:
    """A round trip at home and two elsewhere; a hundred at once take two questions."""
    async with strong() as world:
        home, second, _ = world.regions.values()
        for region, readers, trips in ((home, 1, 1), (second, 1, 2), (home, 100, 2)):
            begun = trio.current_time()
            async with trio.open_nursery() as nursery:
                for _ in range(readers):
                    nursery.start_soon(region.read)
            assert trio.current_time() - begun < (trips + 0.1) * ROUND_TRIP_S


@pytest.mark.parametrize("is_told", [True, False])
async def test_a_read_waits_for_no_other_directory(autojump_clock: MockClock, *, is_told: bool) -> None:
    """Nothing is fetched any more; a change that the node was not told of, as by a snapshot, may be of any."""
    async with running(*three_sites(), level=GeoLevel.STRONG, voters=()) as world:
        home = next(iter(world.regions.values()))
        other = home.site.make(b"other", stat.S_IFDIR | 0o755).number
        home.site.do(replace(shown(home.realm), id=next_realm(home.site.state), root=other, level=GeoLevel.LOCAL))
        async with pulling(world):
            await trio.sleep(1)
        if not is_told:
            home.site.make(b"untold")
            assert await home.read() is None
        assert await home.change(MakeNode(other, b"lags", home.site.next_number, stat.S_IFREG, 0, 0))
        assert [await one.read() for one in world.regions.values()] == [{b"other"} if is_told else None] * 3
        assert not await home.make(b"lags")
        assert await home.read() is None
