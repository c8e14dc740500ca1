"""Acknowledged data that missing data shadows is restored, whenever the primary is lost (ADR 31)."""

import random
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.replication import restore_shadowed
from dwd.model.errors import SegmentLost, Unreachable
from dwd.model.ids import ROOT, LogIndex
from dwd.model.region import GeoLevel, RealmMode, RegionAdminState
from dwd.model.segment import NOWHERE
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import (
    FileData,
    Reap,
    Replicate,
    SetAttributes,
    StoreData,
    Transfer,
    Unlink,
)
from dwd.wire.region_messages import AskFeed, FetchFiles, SegmentBytes
from tests.cluster.simulated import is_clean
from tests.harness.sizes import sampled
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import lose, restore_links, start_regions, without_data
from tests.unit.geo.feed_ends import FeedEnd, supervise
from tests.unit.geo.groups import set_admin_state
from tests.unit.geo.replication.region_pair import Pair
from tests.unit.statemachine.geo.promotion import promote, record
from tests.unit.statemachine.geo.sites import (
    Site,
    add_region,
    catch_up_after_joining,
    create_first_region,
    cursor,
    ship,
    ship_without_data,
    sync,
)
from tests.unit.statemachine.volume import STEP_NS


class Regions(Pair):
    """Two data regions and a third region, with a file whose content "old bytes" is in all that store data.

    The last three bytes are stored inline.
    """

    def __init__(self, *, witness: bool = True, fails_over: bool = True) -> None:
        first = create_first_region()
        second = add_region("two", [first])
        third, self.file = add_region("three", [first, second], witness=witness), first.make(b"f").number
        first.do(replace(shown(record(first)), level=GeoLevel.QUORUM, voters=(1, 2, 3) * fails_over))
        first.do(StoreData(first.segment(b"old by"), (FileData(self.file, ((0, 6, 0),), ((6, b"tes"),)),)))
        for site in (second, third):
            catch_up_after_joining(first, site)
        for origin, site in () if witness else ((second, third), (third, second)):
            sync(origin, site)
        self.primary, self.third = FeedEnd(first), FeedEnd(third)
        self.secondary = FeedEnd(second, self.primary, self.third)
        self.third.sources.append(self.secondary)

    def ship_without_bytes(self) -> None:
        ship_without_data(self.primary.site, self.secondary.site)

    async def lose_the_primary(self) -> bytes:
        """Promote the secondary without the primary, and return the file's content there."""
        self.secondary.sources.remove(self.primary)
        promote(self.secondary.site)
        await supervise(self.secondary, self.third)
        self.secondary.site.check()
        return self.secondary.site.read(self.file)


def _has_shadowed_extents(site: Site) -> bool:
    return any(site.store.range(*keys.table(b"c")))


@pytest.mark.parametrize("level", ["quorum", pytest.param("strong", marks=pytest.mark.long)])
@simulated
def test_an_elected_primary_restores_shadowed_data(level):
    """Until the failover, the old data is not visible. Metadata changes then continue with the witness."""
    primary, successor, _ = start_regions("east", "west", "witness", level=level, fails_over=True)
    assert primary.make("/f")
    assert primary.write("/f", b"old by")
    assert primary.write_inline("/f", b"tes", 6)
    with without_data(successor, primary):
        primary.begin_write("/f", b"FIRST", 2)
        wait_until(lambda: successor.read("/f") == b"ol?????es", "the write has arrived without its data")
        lose(primary)
    wait_until(lambda: successor.holds and successor.read("/f") == b"old bytes", "the data is restored", 60)
    assert not successor.run(shadowed_extents.is_any, successor.state)
    assert is_clean(successor)
    assert successor.make("/named") == (level == "quorum")


@pytest.mark.long
@simulated
def test_a_partially_resynced_region_is_not_elected():
    primary, successor, _ = start_regions("east", "west", "witness", level="quorum", fails_over=True)
    lose(primary)
    successor.perform(Transfer(primary.id, primary.state.index))
    sleep(40)
    assert successor.record_of(primary).partially_resynced
    assert (successor.holds, successor.run(ballot, successor.state, successor.realm, 2)) == (False, None)


@pytest.mark.long
@simulated
def test_a_region_is_elected_and_acknowledges_changes_right_after_a_full_resync_that_left_data_missing():
    primary, successor, _ = start_regions("east", "west", "witness", level="quorum", fails_over=True)
    assert primary.make("/f")
    assert primary.write("/f", b"old bytes")
    lose(successor)
    primary.begin_write("/f", b"FIRST")
    with without_data(successor, primary):
        successor.run(successor.geo.replication_supervisor.sync, primary.id)
        restore_links()
        wait_until(lambda: successor.read("/f") == b"?????ytes", "the write has arrived without its data")
        wait_until(lambda: not successor.record_of(primary).partially_resynced, "the resync has ended")
        lose(primary)
    wait_until(lambda: successor.holds and successor.read("/f") == b"old bytes", "the data is restored", 60)
    assert successor.make("/named")


async def test_shadowed_data_is_restored_after_the_primary_dropped_a_segment(autojump_clock: MockClock) -> None:
    regions = Regions()
    for data in (b"FIRST", b"LATER"):
        regions.write(2, data)
    regions.lose_garbage_segments("no room")
    await regions.pull_next_entry()
    assert await regions.seen() == b"ol?????es"
    assert await regions.lose_the_primary() == b"old bytes"


async def test_shadowed_data_is_restored_right_after_a_full_resync(autojump_clock: MockClock) -> None:
    """The file was truncated during the resync."""
    regions = Regions()
    regions.write(0, b"FIRST")

    async def change() -> None:
        regions.primary.site.do(SetAttributes(regions.file, size=0))

    await regions.resync_with(change)
    assert regions.secondary.site.read(regions.file) == b"?????ytes"
    assert await regions.lose_the_primary() == b"old bytes"


async def test_a_write_acknowledged_only_by_the_witness_survives_failover(autojump_clock: MockClock) -> None:
    """It is overwritten during a full resync. The secondary's own data is older, so it keeps the later data."""
    regions = Regions()
    regions.primary.site.write(regions.file, 0, b"SMALL", inline=True)
    ship(regions.primary.site, regions.third.site)

    async def change() -> None:
        regions.write(1, b"new")

    await regions.resync_with(change)
    assert await regions.seen() == b"?????ytes"
    assert await regions.lose_the_primary() == b"SnewLytes"


async def test_later_data_is_not_accepted_from_an_older_node(autojump_clock: MockClock) -> None:
    """If an older node handles the second request, it sends zeros for the data that it lacks."""
    regions = Regions()
    request = FetchFiles((FileData(regions.file, ((0, 4, 0),)),), 4, moment=LogIndex(1))
    replies = [(SegmentBytes(0, lacking), bytes(4)) for lacking in (((0, 4),), None)]
    source = attrs.evolve(
        regions.secondary.source(regions.primary.site.region),
        calls=AsyncMock(request=AsyncMock(side_effect=replies)),
    )
    with pytest.raises(Unreachable, match="too old to report missing data"):
        await source.store(4, None, request)


async def test_shadowed_data_is_restored_after_an_interrupted_full_resync(autojump_clock: MockClock) -> None:
    """Once the lost primary is removed, the file can be read and copied."""
    regions = Regions()
    primary, successor = regions.primary.site, regions.secondary.site
    lacking = StoreData(None, (FileData(regions.file, ((0, 5, NOWHERE),)),))
    successor.do(Transfer(primary.region, primary.state.index, data=lacking))
    regions.secondary.sources.remove(regions.primary)
    await supervise(regions.secondary)
    assert successor.read(regions.file) == b"?????ytes"
    set_admin_state(successor, primary, RegionAdminState.REMOVED)
    await supervise(regions.secondary)
    assert await regions.seen() == b"old bytes"


@pytest.mark.parametrize("by_sync", [False, True])
async def test_the_old_primary_converges_on_the_restored_data(*, by_sync: bool, autojump_clock: MockClock) -> None:
    """It has no unreplicated changes, and no comparison reads file data."""
    regions = Regions()
    regions.write(0, b"NEW")
    regions.ship_without_bytes()
    assert await regions.lose_the_primary() == b"old bytes"
    if by_sync:
        sync(regions.secondary.site, regions.primary.site)
    else:
        ship(regions.secondary.site, regions.primary.site)
    assert regions.primary.site.read(regions.file) == b"old bytes"


async def test_a_reachable_old_primary_supplies_the_missing_write(autojump_clock: MockClock) -> None:
    """The write takes precedence over the shadowed data."""
    regions = Regions(fails_over=False)
    regions.write(0, b"NEW")
    regions.ship_without_bytes()
    promote(regions.secondary.site)
    regions.secondary.round_trip_s = 4.0
    await supervise(regions.secondary)
    assert regions.secondary.site.read(regions.file) == b"NEW bytes"
    assert not _has_shadowed_extents(regions.secondary.site)


@pytest.mark.parametrize(("has_it", "expected"), [(True, b"NEW bytes"), (False, b"old bytes")])
async def test_the_restore_waits_for_an_unreachable_third_region(
    *, has_it: bool, expected: bytes, autojump_clock: MockClock
) -> None:
    """After a forced promotion, that region may have acknowledged the write."""
    regions = Regions(witness=False, fails_over=False)
    regions.write(0, b"NEW")
    regions.ship_without_bytes()
    if has_it:
        ship(regions.primary.site, regions.third.site)
    regions.secondary.sources.clear()
    promote(regions.secondary.site)
    await supervise(regions.secondary)
    assert regions.secondary.site.read(regions.file) == b"??? bytes"
    regions.secondary.sources.append(regions.third)
    sync(regions.secondary.site, regions.third.site)
    await supervise(regions.secondary, regions.third)
    assert regions.secondary.site.read(regions.file) == regions.third.site.read(regions.file) == expected


async def test_the_restore_preserves_a_write_on_the_new_primary(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """This includes a write that arrives while the shadowed data is being copied."""
    regions = Regions()
    regions.write(0, b"FIRST")
    regions.ship_without_bytes()
    read, writes = regions.secondary.segments.read, [b"X"]

    async def read_and_write(*args: object) -> object:
        if writes:
            regions.secondary.site.write(regions.file, 1, writes.pop())
        return await read(*args)  # type: ignore[arg-type]

    monkeypatch.setattr(regions.secondary.segments, "read", read_and_write)
    assert await regions.lose_the_primary() == b"oXd bytes"


async def test_shadowed_extents_are_deleted_with_their_file(autojump_clock: MockClock) -> None:
    """Their segment becomes garbage."""
    regions = Regions()
    regions.write(0, b"NEW BYTES")
    regions.primary.site.do(Unlink(ROOT, b"f"))
    regions.ship_without_bytes()
    regions.secondary.site.do(Reap((regions.file,)))
    assert not _has_shadowed_extents(regions.secondary.site)
    assert not any(regions.secondary.site.state.segments(b"S"))
    regions.secondary.site.check()


@pytest.mark.parametrize("seed", sampled(range(12), 3))
async def test_each_byte_is_restored_to_its_last_replicated_value(
    seed: int, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """Random writes and truncations are replicated with or without data. Bytes with no earlier value stay missing."""
    monkeypatch.setattr(restore_shadowed, "_ROWS", 2)
    rng, expected = random.Random(seed), list(b"old bytes")
    hole = -1
    regions = Regions()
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
            ship(regions.primary.site, regions.secondary.site, 1)
        else:
            regions.ship_without_bytes()
        regions.secondary.site.check()
    assert await regions.lose_the_primary() == bytes(max(0, byte) for byte in expected)
    assert not _has_shadowed_extents(regions.secondary.site)


@pytest.mark.parametrize("seed", sampled(range(8), 3))
async def test_shadowed_data_is_restored_in_an_active_active_realm(seed: int, autojump_clock: MockClock) -> None:
    """This happens once the other region is removed. Rollbacks in between keep all reference counts correct."""
    rng, pair = random.Random(seed), Pair()
    primary, secondary = pair.primary.site, pair.secondary.site
    uncontended = primary.make(b"quiet").number
    for number in (uncontended, pair.file):
        primary.write(number, 0, b"old bytes")
    primary.do(replace(shown(record(primary)), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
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
    set_admin_state(secondary, primary, RegionAdminState.REMOVED)
    await supervise(pair.secondary, seconds=20)
    assert secondary.read(uncontended) == b"old bytes"
    secondary.check()


async def test_shadowed_extents_survive_the_rollback_of_a_later_write(autojump_clock: MockClock) -> None:
    """A late change causes the rollback, which removes and reapplies the missing ranges next to that write."""
    pair = Pair()
    primary, secondary = pair.primary.site, pair.secondary.site
    primary.write(pair.file, 0, b"old bytes")
    primary.do(replace(shown(record(primary)), mode=RealmMode.ACTIVE_ACTIVE, level=GeoLevel.QUORUM))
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
    set_admin_state(secondary, primary, RegionAdminState.REMOVED)
    await supervise(pair.secondary, seconds=20)
    assert secondary.read(pair.file) == b"Xld bytes"
    secondary.check()


async def test_shadowed_extents_survive_a_second_write_with_missing_data(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """This holds even while shadowing is disabled because the version of a joining node is unknown."""
    regions = Regions()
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
    regions = Regions(witness=False, fails_over=False)
    regions.write(0, b"NEW")
    regions.ship_without_bytes()
    ship(regions.primary.site, regions.third.site)
    regions.secondary.sources.remove(regions.primary)
    promote(regions.secondary.site)
    sync(regions.secondary.site, regions.third.site)
    with monkeypatch.context() as patch:
        patch.setattr(regions.third.segments, "read", Mock(side_effect=SegmentLost("too few bricks")))
        await supervise(regions.secondary, regions.third)
    await supervise(regions.secondary, regions.third)
    assert regions.secondary.site.read(regions.file) == regions.third.site.read(regions.file) == b"NEW bytes"
