"""Acknowledged data that missing data shadows is restored, whenever the primary is lost (ADR 31)."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.replication import restore_shadowed
from dwd.model.errors import SegmentLost, Unreachable
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.region import GeoLevel, RealmMode, RegionAdminState
from dwd.model.segment import NOWHERE
from dwd.statemachine.geo import missing_data
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import (
    FileData,
    ForgetSegments,
    Reap,
    Replicate,
    SetAttributes,
    StoreData,
    Transfer,
    Unlink,
)
from dwd.wire.region_messages import AskFeed, FetchFiles, SegmentBytes
from tests.harness.sizes import sampled
from tests.unit.geo.region_world import Region, World, pulling, running
from tests.unit.geo.replication.region_pair import Pair
from tests.unit.statemachine.geo.sites import Site, add_region, create_first_region, cursor, next_batch, ship, sync
from tests.unit.statemachine.volume import STEP_NS


@attrs.frozen
class Regions:
    """Two data regions and a third region, with a file whose content "old bytes" is acknowledged.

    The last three bytes are stored inline.
    """

    world: World
    primary: Region
    successor: Region
    third: Region
    file: InodeNumber

    def write(self, offset: int, data: bytes) -> None:
        """Write to the file on the primary, without replicating the write."""
        self.primary.site.write(self.file, offset, data)

    def ship_without_bytes(self) -> None:
        """Replicate the commands without their data, as when the primary has dropped its segments."""
        batch = next_batch(self.primary.site, self.successor.site, 1000)
        self.successor.site.do(replace(batch, entries=tuple(map(passed, batch.entries)), upto=batch.entries[-1].index))

    async def resume(self, *regions: Region) -> None:
        """Run the replication services of these regions for a while."""
        async with trio.open_nursery() as nursery:
            for region in regions:
                nursery.start_soon(region.replication_supervisor().run)
            await trio.sleep(40)
            nursery.cancel_scope.cancel()

    async def lose_the_primary(self) -> bytes:
        """Lose the primary, and return the file's content in the region that is elected."""
        self.world.lost = {self.primary.site.region}
        await self.resume(self.successor, self.third)
        assert self.successor.holds
        self.successor.site.check()
        return self.successor.site.read(self.file)


@asynccontextmanager
async def _regions(
    level: GeoLevel = GeoLevel.QUORUM, *, witness: bool = True, fails_over: bool = True
) -> AsyncIterator[Regions]:
    first = create_first_region()
    second = add_region("two", [first])
    third_site, file = add_region("three", [first, second], witness=witness), first.make(b"f").number
    async with running(first, second, third_site, level=level, voters=None if fails_over else ()) as world:
        primary, successor, third = world.regions.values()
        for origin, site in () if witness else ((second, third_site), (third_site, second)):
            sync(origin, site)
        async with pulling(world):
            assert await primary.change(
                StoreData(first.segment(b"old by"), (FileData(file, ((0, 6, 0),), ((6, b"tes"),)),))
            )
            await trio.sleep(1)
        yield Regions(world, primary, successor, third, file)


def _has_shadowed_extents(site: Site) -> bool:
    return any(site.store.range(*keys.table(b"c")))


def _pair(regions: Regions) -> Pair:
    pair = Pair()
    pair.world, pair.primary, pair.secondary, pair.file = (
        regions.world,
        regions.primary,
        regions.successor,
        regions.file,
    )
    return pair


@pytest.mark.parametrize("level", [GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_shadowed_data_is_restored_after_the_primary_dropped_a_segment(
    level: GeoLevel, autojump_clock: MockClock
) -> None:
    """The primary is lost before it replicates the overwrite. Until the failover, the old data is not visible."""
    async with _regions(level) as regions:
        regions.write(2, b"FIRST")
        regions.write(2, b"LATER")
        regions.primary.site.do(
            ForgetSegments(tuple(segment.id for segment in regions.primary.site.state.segments(b"G")))
        )
        await _pair(regions).pull_next_entry()
        await regions.resume(regions.third)
        assert await _pair(regions).seen() == b"ol?????es"
        assert await regions.lose_the_primary() == b"old bytes"
        assert not missing_data.has_missing(regions.successor.site.state, regions.file)
        assert not _has_shadowed_extents(regions.successor.site)


async def test_shadowed_data_is_restored_right_after_a_full_resync(autojump_clock: MockClock) -> None:
    """The file was truncated during the resync. Metadata changes continue with the witness, without the old primary."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")

        async def change() -> None:
            regions.primary.site.do(SetAttributes(regions.file, size=0))

        await _pair(regions).resync_with(change)
        assert regions.successor.site.read(regions.file) == b"?????ytes"
        assert await regions.lose_the_primary() == b"old bytes"
        async with pulling(regions.world):
            assert await regions.successor.make(b"named")


async def test_a_write_acknowledged_only_by_the_witness_survives_failover(autojump_clock: MockClock) -> None:
    """It is overwritten during a full resync. The secondary's own data is older, so it keeps the later data."""
    async with _regions() as regions:
        regions.world.lost = {regions.successor.site.region}
        async with pulling(regions.world):
            assert await regions.primary.change(StoreData(None, (FileData(regions.file, (), ((0, b"SMALL"),)),)))
        regions.world.lost.clear()

        async def change() -> None:
            regions.write(1, b"new")

        await _pair(regions).resync_with(change)
        assert await _pair(regions).seen() == b"?????ytes"
        assert await regions.lose_the_primary() == b"SnewLytes"


async def test_later_data_is_not_accepted_from_an_older_node(autojump_clock: MockClock) -> None:
    """If an older node handles the second request, it sends zeros for the data that it lacks."""
    async with _regions() as regions:
        request = FetchFiles((FileData(regions.file, ((0, 4, 0),)),), 4, moment=LogIndex(1))
        replies = [(SegmentBytes(0, lacking), bytes(4)) for lacking in (((0, 4),), None)]
        source = attrs.evolve(
            regions.successor.source(regions.primary.site.region),
            calls=AsyncMock(request=AsyncMock(side_effect=replies)),
        )
        with pytest.raises(Unreachable, match="too old to report missing data"):
            await source.store(4, None, request)


async def test_shadowed_data_is_restored_after_an_interrupted_full_resync(autojump_clock: MockClock) -> None:
    """A partially resynced region is not elected. Once the lost primary is removed, the file can be read and copied."""
    async with _regions() as regions:
        primary, successor = regions.primary.site, regions.successor.site
        lacking = StoreData(None, (FileData(regions.file, ((0, 5, NOWHERE),)),))
        successor.do(Transfer(primary.region, primary.state.index, data=lacking))
        regions.world.lost = {primary.region}
        await regions.resume(regions.successor)
        assert (regions.successor.holds, successor.read(regions.file)) == (False, b"?????ytes")
        await regions.successor.stand(regions.primary, RegionAdminState.REMOVED)
        await regions.resume(regions.successor)
        assert await _pair(regions).seen() == b"old bytes"


@pytest.mark.parametrize("by_sync", [False, True])
async def test_the_old_primary_converges_on_the_restored_data(*, by_sync: bool, autojump_clock: MockClock) -> None:
    """It has no unreplicated changes, and no comparison reads file data."""
    async with _regions() as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        assert await regions.lose_the_primary() == b"old bytes"
        if by_sync:
            sync(regions.successor.site, regions.primary.site)
        else:
            ship(regions.successor.site, regions.primary.site)
        assert regions.primary.site.read(regions.file) == b"old bytes"


async def test_a_reachable_old_primary_supplies_the_missing_write(autojump_clock: MockClock) -> None:
    """The write takes precedence over the shadowed data."""
    async with _regions(fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        await regions.successor.take_over()
        regions.world.delay_s = lambda *_: 2.0
        await regions.resume(regions.successor)
        assert regions.successor.site.read(regions.file) == b"NEW bytes"
        assert not _has_shadowed_extents(regions.successor.site)


@pytest.mark.parametrize(("has_it", "expected"), [(True, b"NEW bytes"), (False, b"old bytes")])
async def test_the_restore_waits_for_an_unreachable_third_region(
    *, has_it: bool, expected: bytes, autojump_clock: MockClock
) -> None:
    """After a forced promotion, that region may have acknowledged the write."""
    async with _regions(witness=False, fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        if has_it:
            ship(regions.primary.site, regions.third.site)
        regions.world.lost = {regions.primary.site.region, regions.third.site.region}
        await regions.successor.take_over()
        await regions.resume(regions.successor)
        assert regions.successor.site.read(regions.file) == b"??? bytes"
        regions.world.lost.remove(regions.third.site.region)
        sync(regions.successor.site, regions.third.site)
        await regions.resume(regions.successor, regions.third)
        assert regions.successor.site.read(regions.file) == regions.third.site.read(regions.file) == expected


async def test_the_restore_preserves_a_write_on_the_new_primary(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """This includes a write that arrives while the shadowed data is being copied."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")
        regions.ship_without_bytes()
        read, writes = regions.successor.segments.read, [b"X"]

        async def read_and_write(*args: object) -> object:
            if writes:
                regions.successor.site.write(regions.file, 1, writes.pop())
            return await read(*args)  # type: ignore[arg-type]

        monkeypatch.setattr(regions.successor.segments, "read", read_and_write)
        assert await regions.lose_the_primary() == b"oXd bytes"


async def test_shadowed_extents_are_deleted_with_their_file(autojump_clock: MockClock) -> None:
    """Their segment becomes garbage."""
    async with _regions() as regions:
        regions.write(0, b"NEW BYTES")
        regions.primary.site.do(Unlink(ROOT, b"f"))
        regions.ship_without_bytes()
        regions.successor.site.do(Reap((regions.file,)))
        assert not _has_shadowed_extents(regions.successor.site)
        assert not any(regions.successor.site.state.segments(b"S"))
        regions.successor.site.check()


@pytest.mark.parametrize("seed", sampled(range(12), 3))
async def test_each_byte_is_restored_to_its_last_replicated_value(
    seed: int, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Random writes and truncations are replicated with or without data. Bytes with no earlier value stay missing."""
    monkeypatch.setattr(restore_shadowed, "_ROWS", 2)
    rng, expected = random.Random(seed), list(b"old bytes")
    hole = -1
    async with _regions() as regions:
        for _ in range(25):
            offset, data, choice = (
                rng.randrange(24),
                bytes([rng.randrange(65, 91)]) * rng.randint(1, 9),
                rng.random(),
            )
            end = offset if choice < 0.1 else offset + len(data)
            expected += [hole] * (end - len(expected))
            if choice < 0.1:
                regions.primary.site.do(SetAttributes(regions.file, size=end))
                del expected[end:]
            else:
                regions.write(offset, data)
                as_before = [ord("?") if byte == hole else byte for byte in expected[offset:end]]
                expected[offset:end] = data if choice < 0.5 else as_before
            if choice < 0.5:
                ship(regions.primary.site, regions.successor.site, 1)
            else:
                regions.ship_without_bytes()
            regions.successor.site.check()
        assert await regions.lose_the_primary() == bytes(max(0, byte) for byte in expected)
        assert not _has_shadowed_extents(regions.successor.site)


@pytest.mark.parametrize("seed", sampled(range(8), 3))
async def test_shadowed_data_is_restored_in_an_active_active_realm(seed: int, autojump_clock: MockClock) -> None:
    """This happens once the other region is removed. Rollbacks in between keep all reference counts correct."""
    rng, pair = random.Random(seed), Pair()
    primary, secondary = pair.primary.site, pair.secondary.site
    uncontended = primary.make(b"quiet").number
    for number in (uncontended, pair.file):
        primary.write(number, 0, b"old bytes")
    primary.do(replace(shown(pair.primary.realm), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
    ship(primary, secondary)
    primary.write(uncontended, 0, b"NEW")
    for turn in range(12):
        for site in rng.choices((primary, secondary), k=2):
            site.state.volume.clock += rng.randrange(5) * STEP_NS
            site.write(pair.file, rng.randrange(9), bytes([65 + turn]) * rng.randint(1, 5))
        for origin, site in rng.sample([(pair.secondary, primary), (pair.primary, secondary)], 2 if turn == 11 else 1):
            after = cursor(site, origin.site)
            entries = tuple(map(passed, (await origin.feed_source.feed(site.region, AskFeed(after, 0))).entries))
            site.do(Replicate(origin.site.region, after, entries, entries[-1].index if entries else after))
            site.check()
    assert secondary.read(uncontended) == b"??? bytes"
    await pair.secondary.stand(pair.primary, RegionAdminState.REMOVED)
    with trio.move_on_after(20):
        await pair.secondary.replication_supervisor().run()
    assert secondary.read(uncontended) == b"old bytes"
    secondary.check()


async def test_shadowed_extents_survive_the_rollback_of_a_later_write(autojump_clock: MockClock) -> None:
    """A late change causes the rollback, which removes and reapplies the missing ranges next to that write."""
    pair = Pair()
    primary, secondary = pair.primary.site, pair.secondary.site
    primary.write(pair.file, 0, b"old bytes")
    primary.do(replace(shown(pair.primary.realm), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
    ship(primary, secondary)

    async def ship_without_bytes() -> None:
        after = cursor(secondary, primary)
        entries = tuple(map(passed, (await pair.primary.feed_source.feed(secondary.region, AskFeed(after, 0))).entries))
        secondary.do(Replicate(primary.region, after, entries, entries[-1].index))

    primary.write(pair.file, 0, b"NEW BYTES")
    await ship_without_bytes()
    primary.do(SetAttributes(pair.file, mode=0o600))
    secondary.state.volume.clock = primary.state.volume.clock + 9 * STEP_NS
    secondary.write(pair.file, 0, b"X")
    await ship_without_bytes()
    secondary.check()
    await pair.secondary.stand(pair.primary, RegionAdminState.REMOVED)
    with trio.move_on_after(20):
        await pair.secondary.replication_supervisor().run()
    assert secondary.read(pair.file) == b"Xld bytes"
    secondary.check()


async def test_shadowed_extents_survive_a_second_write_with_missing_data(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """This holds even while shadowing is disabled because the version of a joining node is unknown."""
    async with _regions() as regions:
        regions.write(0, b"FIRST")
        regions.ship_without_bytes()
        with monkeypatch.context() as joining:
            joining.setattr(shadowed_extents, "all_apply_as", lambda *_: False)
            regions.write(0, b"NEW")
            regions.ship_without_bytes()
        assert await regions.lose_the_primary() == b"old bytes"


async def test_the_restore_waits_for_a_third_region_that_cannot_read_the_data(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Its bricks may be offline. Restoring would replicate the older data over its acknowledged data."""
    async with _regions(witness=False, fails_over=False) as regions:
        regions.write(0, b"NEW")
        regions.ship_without_bytes()
        ship(regions.primary.site, regions.third.site)
        regions.world.lost = {regions.primary.site.region}
        await regions.successor.take_over()
        sync(regions.successor.site, regions.third.site)
        with monkeypatch.context() as patch:
            patch.setattr(regions.third.segments, "read", Mock(side_effect=SegmentLost("too few bricks")))
            await regions.resume(regions.successor, regions.third)
        await regions.resume(regions.successor, regions.third)
        assert regions.successor.site.read(regions.file) == regions.third.site.read(regions.file) == b"NEW bytes"
