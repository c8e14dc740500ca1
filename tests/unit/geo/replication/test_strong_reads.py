"""Reads at level Strong, in regions that run the real replication protocol on a simulated network."""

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
from tests.harness.sizes import sampled
from tests.unit.geo.region_world import Region, World, pulling, running, three_sites
from tests.unit.statemachine.geo.sites import add_region, create_first_region, cursor

ROUND_TRIP_S = 0.05


@asynccontextmanager
async def strong(mode: RealmMode = RealmMode.HOME, *, fails_over: bool = False) -> AsyncIterator[World]:
    """Run three regions at level Strong. The first is the primary."""
    sites = three_sites()
    sites[0].do(replace(shown(region_rows.realms(sites[0].state)[ROOT_REALM]), mode=mode))
    async with running(*sites, level=GeoLevel.STRONG, voters=None if fails_over else ()) as world, pulling(world):
        await trio.sleep(3)
        yield world


@pytest.mark.parametrize("mode", RealmMode)
@pytest.mark.parametrize("seed", sampled(range(3), 3))
async def test_reads_are_linearizable(seed: int, mode: RealmMode, autojump_clock: MockClock) -> None:
    """Files are created continuously while two readers per region list them. Messages are reordered."""
    rng, numbers = random.Random(seed), count()
    known: set[bytes] = set()  # acknowledged, or seen by a completed read

    async def write(region: Region) -> None:
        while True:
            name = b"%d" % next(numbers)
            assert await region.make(name)
            known.add(name)

    async def read(region: Region) -> None:
        for _ in range(4):
            await trio.sleep(rng.random() / 2)
            before, seen = set(known), await region.read()
            assert seen is not None
            assert before <= seen
            assert all(other.site.find(name) for name in seen - before for other in world.regions.values())
            known.update(seen)

    async with strong(mode) as world, trio.open_nursery() as writers:
        world.delay_s = lambda *_: rng.choice((0.01, 0.1, 0.4))
        regions = list(world.regions.values())
        for region in regions if mode is RealmMode.ACTIVE_ACTIVE else regions[:1] * 3:
            writers.start_soon(write, region)
        async with trio.open_nursery() as readers:
            for region in regions * 2:
                readers.start_soon(read, region)
        writers.cancel_scope.cancel()
    assert known


async def test_a_change_that_only_the_primary_has_is_not_readable(autojump_clock: MockClock) -> None:
    """This holds even if it was made during the read, after which the other regions lose their link to the primary."""
    async with strong() as world:
        primary, *others = world.regions.values()
        with pytest.raises(Unreachable, match="needs every region"):  # noqa: PT012 - the context manager raises on exit
            async with primary.strong.reading(ROOT_REALM):
                world.cut |= {(other.site.region, primary.site.region) for other in others}
                primary.site.make(b"only here")


async def test_a_paused_region_serves_no_reads(autojump_clock: MockClock) -> None:
    """The others continue without it. Once resumed, it serves reads after catching up."""
    async with strong() as world:
        primary, second, third = world.regions.values()
        await primary.stand(third, RegionAdminState.PAUSED)
        assert await primary.make(b"missed")
        assert [await region.read() for region in (primary, second, third)] == [{b"missed"}, {b"missed"}, None]
        await primary.stand(third, RegionAdminState.ACTIVE)
        assert await third.read() == {b"missed"}


async def test_a_manually_replaced_primary_serves_no_reads(autojump_clock: MockClock) -> None:
    """This holds while it is partitioned, and when it reaches only a region that knows of the new primary."""
    async with strong() as world:
        old, new, third = world.regions.values()
        world.lost.add(old.site.region)
        await new.take_over()
        await new.stand(old, RegionAdminState.PAUSED)
        assert await new.make(b"new")
        assert [await region.read() for region in (old, new, third)] == [None, {b"new"}, {b"new"}]
        await old.stand(new, RegionAdminState.PAUSED)
        world.lost.clear()
        assert await old.read() is None


async def test_a_primary_that_lost_its_majority_serves_no_reads(autojump_clock: MockClock) -> None:
    """This holds even if its operator pauses the other regions."""
    async with strong(fails_over=True) as world:
        old, *others = world.regions.values()
        assert await old.read() == set()
        world.lost.add(old.site.region)
        for other in others:
            await old.stand(other, RegionAdminState.PAUSED)
        await trio.sleep(8)  # its lease expires
        assert await old.read() is None


async def test_a_read_fails_if_the_primary_changes_during_it(autojump_clock: MockClock) -> None:
    """The new primary may not have the data that was read."""
    async with strong() as world:
        _, new, third = world.regions.values()
        with pytest.raises(Unreachable, match="the primary region changed"):  # noqa: PT012 - the context manager raises on exit
            async with third.strong.reading(ROOT_REALM):
                await new.take_over()
                await trio.sleep(1)


async def test_a_partially_resynced_region_serves_no_reads(autojump_clock: MockClock) -> None:
    async with strong() as world:
        primary, second, _ = world.regions.values()
        primary_change.tear(second.site.state, primary.site.region, ())
        assert await second.read() is None


async def test_lowering_the_level_releases_waiting_reads(autojump_clock: MockClock) -> None:
    async with strong() as world, trio.open_nursery() as nursery:
        primary, second, third = world.regions.values()
        world.lost.add(third.site.region)
        nursery.start_soon(primary.metadata.perform, replace(shown(primary.realm), level=GeoLevel.QUORUM))
        assert await second.read() == set()


async def test_a_witness_need_not_know_the_realm(autojump_clock: MockClock) -> None:
    """The witness was offline when the realm was created, and resumed at the start of the outbox."""
    site = create_first_region()
    two = add_region("two", [site])
    witness = add_region("witness", [site, two], witness=True)
    async with running(site, two, witness, level=GeoLevel.LOCAL, voters=()) as world:
        primary, realm = world.regions[site.region], next_realm(site.state)
        root = site.make(b"d", stat.S_IFDIR | 0o755).number
        site.do(replace(shown(primary.realm), id=realm, root=root, epoch=1, level=GeoLevel.STRONG))
        skipped = outbox.last(site.state)
        witness.do(Replicate(site.region, cursor(witness, site), (), skipped, everywhere=skipped))
        async with pulling(world), primary.strong.reading(realm):
            assert realm not in region_rows.realms(witness.state)


async def test_a_read_fails_fast_if_a_region_is_too_old(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """A retry would not help."""

    async def too_old(*_: object) -> None:
        raise ProtocolMismatch("node 1 speaks protocol version 6")

    async with strong() as world:
        primary, second, third = world.regions.values()
        monkeypatch.setattr(third.strong, "confirm", too_old)
        with trio.fail_after(1):
            assert [await region.read() for region in (primary, second)] == [None, None]


async def test_a_read_takes_one_round_trip_on_the_primary_and_two_elsewhere(autojump_clock: MockClock) -> None:
    """A hundred concurrent reads on the primary share two requests."""
    async with strong() as world:
        primary, second, _ = world.regions.values()
        for region, readers, trips in ((primary, 1, 1), (second, 1, 2), (primary, 100, 2)):
            begun = trio.current_time()
            async with trio.open_nursery() as nursery:
                for _ in range(readers):
                    nursery.start_soon(region.read)
            assert trio.current_time() - begun < (trips + 0.1) * ROUND_TRIP_S


@pytest.mark.parametrize("is_notified", [True, False])
async def test_a_read_does_not_wait_for_changes_in_other_realms(
    autojump_clock: MockClock, *, is_notified: bool
) -> None:
    """Replication is stopped. A change applied without notification, as from a snapshot, could be in any realm."""
    async with running(*three_sites(), level=GeoLevel.STRONG, voters=()) as world:
        primary = next(iter(world.regions.values()))
        other = primary.site.make(b"other", stat.S_IFDIR | 0o755).number
        primary.site.do(
            replace(shown(primary.realm), id=next_realm(primary.site.state), root=other, level=GeoLevel.LOCAL)
        )
        async with pulling(world):
            await trio.sleep(1)
        if not is_notified:
            primary.site.make(b"untold")
            assert await primary.read() is None
        assert await primary.change(MakeNode(other, b"lags", primary.site.next_number, stat.S_IFREG, 0, 0))
        assert [await region.read() for region in world.regions.values()] == [{b"other"} if is_notified else None] * 3
        assert not await primary.make(b"lags")
        assert await primary.read() is None
