"""A region never shows other bytes in the place of some that it could not get (ADR 31)."""

import random
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.files.reader import FileReader, SalvagingReader
from dwd.geo.core import resync_source, resync_target
from dwd.geo.core.fetch_planner import bytes_of
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.replication import feed_client
from dwd.geo.replication.backfill import Backfiller
from dwd.geo.resync import client
from dwd.geo.resync.client import ResyncClient
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.metadata.read_views import ReadViews
from dwd.model.errors import BadRequest, DataMissing, StoreFailed, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, RealmMode, RegionId
from dwd.model.segment import NOWHERE
from dwd.ports import RegionCalls
from dwd.statemachine.geo import missing_data
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    FileData,
    ForgetSegments,
    Reap,
    Relocate,
    Relocation,
    Replicate,
    SetAttributes,
    StoreData,
    Unlink,
)
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import (
    AskFeed,
    AskSync,
    BeginSync,
    FetchFiles,
    FetchSegment,
    RegionRequest,
    SyncAnswer,
    SyncBegun,
)
from tests.unit.geo.region_world import Region, World, pulling
from tests.unit.maintenance.core.compaction import plan_inline
from tests.unit.statemachine.geo.sites import copy_of, cursor, enter, found, ship, sync
from tests.unit.statemachine.volume import STEP_NS


@attrs.define
class Pair:
    """A home with a file, and another region that has it, empty."""

    world: World = attrs.field(factory=World)
    home: Region = attrs.field(init=False)
    away: Region = attrs.field(init=False)
    file: InodeNumber = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        one = found()
        two = enter("two", [one])
        self.file = one.make(b"f").number
        sync(one, two)
        self.home, self.away = self.world.add(one), self.world.add(two)

    def write(self, offset: int, data: bytes) -> None:
        """At the home."""
        self.home.site.write(self.file, offset, data)

    def repack(self) -> None:
        """All of the file moves to another segment."""
        site, extents = self.home.site, list(self.home.site.state.extents(self.file, 0, 99))
        moves = tuple(Relocation(self.file, offset, one.length, one.changed, offset) for offset, one in extents)
        site.do(Relocate(site.segment(site.read(self.file)), moves))

    def lose_the_dead(self, cause: str) -> None:
        """Segments that no file has any more."""
        dead = tuple(one.id for one in self.home.site.state.segments(b"G"))
        assert dead
        if cause == "no room":
            self.home.site.do(ForgetSegments(dead))
        else:
            cast("SimpleNamespace", self.home.segments).lost.update(dead)

    async def pull_one(self) -> None:
        """The next command comes, and no more."""
        way, state = self.away.way(self.home.site.region), self.away.site.state
        record = region_rows.find_region(state, way.region)
        assert record is not None
        feed = await self.home.feeding.feed(self.away.site.region, AskFeed(record.applied, 0))
        entry = feed.entries[0]
        assert isinstance(entry.operation, StoreData)
        stored = await way.store(bytes_of(entry), None, FetchSegment(entry.index, exact=True))
        ours = replace(entry, operation=stored.named_by(entry.operation))
        self.away.site.do(Replicate(way.region, record.applied, (ours,), entry.index))

    async def catch_up(self) -> None:
        """As daemons do."""
        async with pulling(self.world), trio.open_nursery() as nursery:
            for one, other in ((self.away, self.home), (self.home, self.away)):
                nursery.start_soon(Backfiller(one.way(other.site.region)).run)
            await trio.sleep(10)
            nursery.cancel_scope.cancel()

    async def sync_while(
        self, meanwhile: Callable[[], Awaitable[None]], keeping: DivergentExporter | None = None
    ) -> None:
        """A whole one; something happens between its snapshot and the fetching of bytes."""
        snapshot, way = copy_of(self.home.site.state), self.away.way(self.home.site.region)

        async def ask(region: RegionId, request: RegionRequest, seconds: float) -> tuple[PeerReply, bytes]:
            if isinstance(request, BeginSync):
                return SyncBegun(1, resync_source.begin(snapshot)), b""
            if isinstance(request, AskSync):
                return SyncAnswer(resync_source.answer(snapshot, request.wanted)), b""
            if isinstance(request, FetchFiles):
                await meanwhile()
            return await way.calls.ask(region, request, seconds)

        slow = attrs.evolve(way, calls=cast("RegionCalls", SimpleNamespace(ask=ask)))
        await ResyncClient(slow, keeping or AsyncMock(), AsyncMock(return_value=None)).run()

    async def seen(self) -> bytes:
        """In the other region, byte by byte: a question mark for each that cannot be read."""
        site = self.away.site
        reader, found = FileReader(site.state, self.away.segments), b""
        for offset in range(site.inode(self.file).size):
            try:
                found += await reader.read(self.file, offset, 1)
            except DataMissing:
                found += b"?"
        site.check()
        assert missing_data.has_missing(site.state, self.file) <= (b"?" in found)
        return found


@pytest.mark.parametrize("cause", ["no room", "bricks went"])
async def test_bytes_of_a_removed_file_are_no_zeros(cause: str, autojump_clock: MockClock) -> None:
    """The puller of a daemon lays them as missing; they go with the file."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.home.site.do(Unlink(ROOT, b"f"))
    pair.home.site.do(Reap((pair.file,)))
    pair.lose_the_dead(cause)
    await pair.catch_up()
    assert await pair.seen() == b"????"  # to whoever holds it open
    pair.away.site.do(Reap((pair.file,)))
    assert not missing_data.has_missing(pair.away.site.state, pair.file)
    pair.away.site.check()


@pytest.mark.parametrize("cause", ["no room", "bricks went"])
async def test_later_bytes_are_not_shown_early(cause: str, autojump_clock: MockClock) -> None:
    """Until the command that has them comes."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_the_dead(cause)
    await pair.pull_one()
    assert await pair.seen() == b"????"
    assert not plan_inline(pair.away.site.state, Protection(1, 0)).moves
    await pair.catch_up()
    assert await pair.seen() == b"WXYZ"


async def test_what_no_later_command_brings_is_fetched(autojump_clock: MockClock) -> None:
    """Bytes that were repacked, of a file that has changed: the home cannot say that they are those of the command."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(2, b"YZ")
    pair.repack()
    pair.lose_the_dead("no room")
    await pair.pull_one()
    await Backfiller(pair.away.way(pair.home.site.region)).mend()
    assert await pair.seen() == b"????"
    await pair.catch_up()
    assert await pair.seen() == b"abYZ"


async def test_a_whole_sync_brings_no_later_bytes_and_no_zeros(autojump_clock: MockClock) -> None:
    """Neither while it is under way, nor when the file was changed behind its snapshot. A hole is one afterwards."""
    pair = Pair()
    for offset, data in ((0, b"ab"), (3, b"cd"), (5, b"ef")):
        pair.write(offset, data)

    async def change() -> None:
        await trio.sleep(1)
        assert await pair.seen() == b"???????"
        pair.write(3, b"XY")
        pair.home.site.do(SetAttributes(pair.file, size=5))

    await pair.sync_while(change)
    assert await pair.seen() == b"ab\0????"
    await pair.catch_up()
    assert await pair.seen() == b"ab\0XY"


async def test_an_active_active_file_is_fetched_when_it_is_settled(autojump_clock: MockClock) -> None:
    """Before that, the home may have another version under its number."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.home.site.do(SetAttributes(pair.file, mode=0o600))
    pair.repack()
    pair.lose_the_dead("no room")
    await pair.pull_one()
    realm = shown(region_rows.realms(pair.home.site.state)[ROOT_REALM])
    pair.home.site.do(replace(realm, mode=RealmMode.ACTIVE_ACTIVE))
    ship(pair.home.site, pair.away.site)
    pair.write(0, b"WX")
    await Backfiller(pair.away.way(pair.home.site.region)).mend()
    assert await pair.seen() == b"????"
    pair.away.site.write(pair.file, 3, b"Z")
    async with trio.open_nursery() as nursery:
        for region in (pair.home, pair.away):
            nursery.start_soon(region.replicating().run)
        await trio.sleep(30)
        nursery.cancel_scope.cancel()
    assert pair.away.site.view() == pair.home.site.view()
    pair.away.site.check()


@pytest.mark.parametrize("is_ours_later", [False, True])
async def test_a_conflict_keeps_missing_bytes_in_the_version_that_has_them(*, is_ours_later: bool) -> None:
    """A change is taken back and applied again with them, whichever wins."""
    pair = Pair()
    home, away = pair.home.site, pair.away.site
    home.do(replace(shown(pair.home.realm), mode=RealmMode.ACTIVE_ACTIVE))
    ship(home, away)
    after, later = cursor(away, home), away if is_ours_later else home
    later.state.volume.clock = max(home.now, away.now) + 5 * STEP_NS
    home.write(pair.file, 0, b"abcd")
    away.write(pair.file, 0, b"WX")
    entries = tuple(map(passed, (await pair.home.feeding.feed(away.region, AskFeed(after, 0))).entries))
    away.do(Replicate(home.region, after, entries, entries[-1].index))
    assert sorted(view[3] for number, view in away.view().items() if number != ROOT) == [b"????", b"WX"]  # type: ignore[type-var]
    assert away.read(pair.file) == (b"WX" if is_ours_later else b"????")
    away.check()


async def test_a_new_home_keeps_them_missing_and_hands_that_on(tmp_path: Path, autojump_clock: MockClock) -> None:
    """Until they are written anew. A copy that is set aside says that it is not whole."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_the_dead("no room")
    await pair.pull_one()
    await pair.away.take_over()
    site = pair.away.site
    site.write(pair.file, 1, b"1")
    await Backfiller(pair.away.way(pair.home.site.region)).mend()
    assert await pair.seen() == b"?1??"
    asked = FetchFiles((FileData(pair.file, ((0, 4, 0),)),), 4, moment=site.state.index)
    assert (await pair.away.feeding.files(asked))[0].lacking == ((0, 1), (2, 2))
    with pytest.raises(DataMissing):
        await pair.away.feeding.files(replace(asked, moment=None))
    snapshots = ReadViews(AsyncMock(), lambda: nullcontext(copy_of(site.state).store))
    keeping = DivergentExporter(
        snapshots, SalvagingReader(site.state, pair.away.segments), site.state, UnshippedStore(tmp_path)
    )
    await keeping.keep_differing(RegionId(1), [pair.file])
    assert [await one.read_bytes() for one in await trio.Path(tmp_path).glob("*/*/(incomplete)/f")] == [b"\x001\0\0"]


@pytest.mark.parametrize("is_disk_full", [False, True])
async def test_the_only_bytes_are_kept_before_missing_ones_take_their_place(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, *, is_disk_full: bool
) -> None:
    """The old home has only changed the mode since, so the file is no stray to keep. Once, whatever its segments."""
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 2)
    monkeypatch.setattr(client, "_AT_ONCE_MAX", 0)  # segments in memory are numbered as they are written
    pair = Pair()
    old, new = pair.home, pair.away
    pair.write(0, b"abcd")
    after = cursor(new.site, old.site)
    entries = tuple(map(passed, (await old.feeding.feed(new.site.region, AskFeed(after, 0))).entries))
    new.site.do(Replicate(old.site.region, after, entries, entries[-1].index))
    old.site.do(SetAttributes(pair.file, mode=0o600))
    await new.take_over()
    ship(new.site, old.site)
    pair.home, pair.away = new, old
    snapshots = ReadViews(AsyncMock(), lambda: nullcontext(copy_of(old.site.state).store))
    files = UnshippedStore(tmp_path)
    if is_disk_full:
        monkeypatch.setattr(files, "append", Mock(side_effect=StoreFailed("no room")))
        monkeypatch.setattr(old.segments, "abandon", AsyncMock())
    keeping = DivergentExporter(snapshots, SalvagingReader(old.site.state, old.segments), old.site.state, files)
    await pair.sync_while(AsyncMock(), keeping)
    assert await pair.seen() == (b"abcd" if is_disk_full else b"????")
    kept = [await one.read_bytes() for one in await trio.Path(tmp_path).rglob("f")]
    assert kept == ([] if is_disk_full else [b"abcd"])


async def test_no_more_is_read_for_a_region_than_a_segment_holds() -> None:
    """A range without a place in the payload was not counted, so all of a file of any size was read into memory."""
    pair = Pair()
    pair.write(0, b"abcd")
    with pytest.raises(BadRequest):
        await pair.home.feeding.files(FetchFiles((FileData(pair.file, ((0, 4, -1),)),), 0, moment=missing_data.NOW))


async def test_nothing_is_logged_that_an_older_node_would_take_for_a_hole(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """The region waits until all its nodes know."""
    monkeypatch.setattr(feed_client, "all_nodes_are", lambda *_: False)
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_the_dead("no room")
    with pytest.raises(Unreachable, match="too old"):
        await pair.pull_one()


def test_ranges_are_parted_where_bytes_are_lacking() -> None:
    """However many pieces those are: no byte that was not given is named."""
    draw = random.Random(1)
    for count in (0, 1, 5, 2000):
        given = set(draw.sample(range(4000), count))
        lacking = missing_data.rest(((at, 1) for at in given), 4000)
        assert len(lacking) <= 256
        data = StoreData(None, (FileData(ROOT, ((10_000, 1500, 0), (11_500, 2500, 1500))),))
        ranges = missing_data.without(data, lacking).files[0].ranges
        assert [byte for offset, length, _ in ranges for byte in range(offset, offset + length)] == [
            *range(10_000, 14_000)
        ]
        named = {at + step for offset, length, at in ranges if at == offset - 10_000 for step in range(length)}
        assert all(at in {NOWHERE, offset - 10_000} for offset, _, at in ranges)
        assert named == given if count < 256 else named < given
