"""A region never returns other data in place of data that it could not fetch (ADR 31)."""

import random
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.core import resync_target
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.replication import feed_client
from dwd.geo.replication.backfill import Backfiller
from dwd.geo.resync import client
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.model.errors import BadRequest, DataMissing, StoreFailed, Unreachable
from dwd.model.ids import ROOT
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, RealmMode, RegionId
from dwd.model.segment import NOWHERE
from dwd.statemachine.geo import missing_data
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    FileData,
    Reap,
    Replicate,
    SetAttributes,
    StoreData,
    Unlink,
)
from dwd.storage.files.reader import SalvagingReader
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.peer_checks import check_region_request
from dwd.wire.peer_messages import encode_peer
from dwd.wire.region_messages import (
    AskFeed,
    FetchFiles,
    decode_region_request,
)
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.geo.feed_ends import FeedEnd, supervise
from tests.unit.geo.replication.region_pair import Pair
from tests.unit.statemachine.geo.promotion import promote, record
from tests.unit.statemachine.geo.sites import copy_of, cursor, ship, ship_without_data, synced_sites
from tests.unit.statemachine.volume import STEP_NS
from tests.unit.storage.maintenance.core.compaction import plan_inline


@pytest.mark.parametrize("cause", ["no room", "bricks went"])
async def test_unfetchable_data_of_a_removed_file_is_missing_and_not_zeros(
    cause: str, autojump_clock: MockClock
) -> None:
    """The daemon's puller marks the data missing, and the mark is removed with the file."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.primary.site.do(Unlink(ROOT, b"f"))
    pair.primary.site.do(Reap((pair.file,)))
    pair.lose_garbage_segments(cause)
    await supervise(pair.secondary, seconds=10)
    assert await pair.seen() == b"????"  # as read through a handle that is still open
    pair.secondary.site.do(Reap((pair.file,)))
    assert not missing_data.has_missing(pair.secondary.site.state, pair.file)
    pair.secondary.site.check()


@pytest.mark.parametrize("cause", ["no room", "bricks went"])
async def test_later_data_is_not_visible_before_its_command_is_applied(cause: str, autojump_clock: MockClock) -> None:
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_garbage_segments(cause)
    await pair.pull_next_entry()
    assert await pair.seen() == b"????"
    assert not plan_inline(pair.secondary.site.state, Protection(1, 0)).moves
    await supervise(pair.secondary, seconds=10)
    assert await pair.seen() == b"WXYZ"


async def test_missing_data_that_no_later_command_overwrites_is_backfilled(autojump_clock: MockClock) -> None:
    """The data was compacted and the file has changed, so the primary cannot prove that it matches the command."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(2, b"YZ")
    pair.compact()
    pair.lose_garbage_segments("no room")
    await pair.pull_next_entry()
    await Backfiller(pair.secondary.source(pair.primary.site.region)).repair()
    assert await pair.seen() == b"????"
    await supervise(pair.secondary, seconds=10)
    assert await pair.seen() == b"abYZ"


async def test_a_full_resync_exposes_neither_later_data_nor_zeros(autojump_clock: MockClock) -> None:
    """This holds during the resync, and if the file changes after the snapshot. Holes remain holes."""
    pair = Pair()
    for offset, data in ((0, b"ab"), (3, b"cd"), (5, b"ef")):
        pair.write(offset, data)

    async def change() -> None:
        await trio.sleep(1)
        assert await pair.seen() == b"???????"
        pair.write(3, b"XY")
        pair.primary.site.do(SetAttributes(pair.file, size=5))

    await pair.resync_with(change)
    assert await pair.seen() == b"ab\0????"
    await supervise(pair.secondary, seconds=10)
    assert await pair.seen() == b"ab\0XY"


async def test_an_active_active_file_is_backfilled_only_once_it_is_stable(autojump_clock: MockClock) -> None:
    """Until then, the primary may have another version under the same inode number."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.primary.site.do(SetAttributes(pair.file, mode=0o600))
    pair.compact()
    pair.lose_garbage_segments("no room")
    await pair.pull_next_entry()
    realm = shown(region_rows.realms(pair.primary.site.state)[ROOT_REALM])
    pair.primary.site.do(replace(realm, mode=RealmMode.ACTIVE_ACTIVE))
    ship(pair.primary.site, pair.secondary.site)
    pair.write(0, b"WX")
    await Backfiller(pair.secondary.source(pair.primary.site.region)).repair()
    assert await pair.seen() == b"????"
    pair.secondary.site.write(pair.file, 3, b"Z")
    await supervise(pair.primary, pair.secondary)
    assert pair.secondary.site.view() == pair.primary.site.view()
    pair.secondary.site.check()


@pytest.mark.parametrize("is_ours_later", [False, True])
async def test_a_conflict_keeps_missing_bytes_in_the_version_that_has_them(*, is_ours_later: bool) -> None:
    """The change is rolled back and reapplied with its missing ranges, whichever version wins."""
    pair = Pair()
    primary, secondary = pair.primary.site, pair.secondary.site
    primary.do(replace(shown(record(primary)), mode=RealmMode.ACTIVE_ACTIVE))
    ship(primary, secondary)
    after, later = cursor(secondary, primary), secondary if is_ours_later else primary
    later.state.volume.clock = max(primary.now, secondary.now) + 5 * STEP_NS
    primary.write(pair.file, 0, b"abcd")
    secondary.write(pair.file, 0, b"WX")
    entries = tuple(map(passed, (await pair.primary.feed_source.feed(secondary.region, AskFeed(after, 0))).entries))
    secondary.do(Replicate(primary.region, after, entries, entries[-1].index))
    assert sorted(view[3] for number, view in secondary.view().items() if number != ROOT) == [b"????", b"WX"]  # type: ignore[type-var]
    assert secondary.read(pair.file) == (b"WX" if is_ours_later else b"????")
    secondary.check()


async def test_a_new_primary_keeps_data_missing_and_reports_it_as_missing(
    tmp_path: Path, autojump_clock: MockClock
) -> None:
    """The data stays missing until it is overwritten. An exported copy is marked incomplete."""
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_garbage_segments("no room")
    await pair.pull_next_entry()
    promote(pair.secondary.site)
    site = pair.secondary.site
    site.write(pair.file, 1, b"1")
    await Backfiller(pair.secondary.source(pair.primary.site.region)).repair()
    assert await pair.seen() == b"?1??"
    request = FetchFiles((FileData(pair.file, ((0, 4, 0),)),), 4, moment=site.state.index)
    assert (await pair.secondary.feed_source.files(request))[0].lacking == ((0, 1), (2, 2))
    with pytest.raises(DataMissing):
        await pair.secondary.feed_source.files(replace(request, moment=None))
    snapshots = ReadViews(AsyncMock(), lambda: nullcontext(copy_of(site.state).store))
    exporter = DivergentExporter(
        snapshots,
        SalvagingReader(site.state, pair.secondary.segments),
        site.state,
        UnshippedStore(tmp_path),
        audit=proceed,
    )
    await exporter.keep_differing(RegionId(1), [pair.file])
    assert [await path.read_bytes() for path in await trio.Path(tmp_path).glob("*/*/(incomplete)/f")] == [b"\x001\0\0"]


@pytest.mark.parametrize(("is_disk_full", "size"), [(False, None), (True, None), (False, 4)])
async def test_the_only_copy_of_data_is_exported_before_it_is_marked_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, size: int | None, *, is_disk_full: bool
) -> None:
    """The old primary has changed the mode since. The file's data is divergent only if it also set the size.

    The file is exported once, however many segments it has.
    """
    monkeypatch.setattr(resync_target, "SEGMENT_BYTES_MAX", 2)
    monkeypatch.setattr(client, "_IN_FLIGHT_MAX", 0)  # segments in memory are numbered as they are written
    pair = Pair()
    old, new = pair.primary, pair.secondary
    pair.write(0, b"abcd")
    after = cursor(new.site, old.site)
    entries = tuple(map(passed, (await old.feed_source.feed(new.site.region, AskFeed(after, 0))).entries))
    new.site.do(Replicate(old.site.region, after, entries, entries[-1].index))
    old.site.do(SetAttributes(pair.file, mode=0o600, size=size))
    promote(new.site)
    ship(new.site, old.site)
    pair.primary, pair.secondary = new, old
    snapshots = ReadViews(AsyncMock(), lambda: nullcontext(copy_of(old.site.state).store))
    files = UnshippedStore(tmp_path)
    if is_disk_full:
        monkeypatch.setattr(files, "append", Mock(side_effect=StoreFailed("no room")))
        monkeypatch.setattr(old.segments, "abandon", AsyncMock())
    exporter = DivergentExporter(
        snapshots, SalvagingReader(old.site.state, old.segments), old.site.state, files, audit=proceed
    )
    await pair.resync_with(AsyncMock(), exporter)
    assert await pair.seen() == (b"abcd" if is_disk_full else b"????")
    kept = [await path.read_bytes() for path in await trio.Path(tmp_path).rglob("f")]
    assert kept == ([] if is_disk_full else [b"abcd"])


async def test_a_fetch_request_cannot_read_more_than_one_segment_of_data() -> None:
    """Regression: a range without a payload offset was not counted, so a whole file could be read into memory."""
    pair = Pair()
    pair.write(0, b"abcd")
    with pytest.raises(BadRequest):
        await pair.primary.feed_source.files(
            FetchFiles((FileData(pair.file, ((0, 4, -1),)),), 0, moment=missing_data.NOW)
        )


async def test_missing_data_is_not_logged_while_a_node_would_read_it_as_a_hole(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock
) -> None:
    """The region waits until all its nodes support missing data."""
    monkeypatch.setattr(feed_client, "all_nodes_are", lambda *_: False)
    pair = Pair()
    pair.write(0, b"abcd")
    pair.write(0, b"WXYZ")
    pair.lose_garbage_segments("no room")
    with pytest.raises(Unreachable, match="too old"):
        await pair.pull_next_entry()


def test_ranges_are_split_around_missing_data() -> None:
    """However many pieces there are, no range refers to a byte that was not received."""
    rng = random.Random(1)
    for count in (0, 1, 5, 2000):
        received = set(rng.sample(range(4000), count))
        lacking = missing_data.gaps(((at, 1) for at in received), 4000)
        assert len(lacking) <= 256
        data = StoreData(None, (FileData(ROOT, ((10_000, 1500, 0), (11_500, 2500, 1500))),))
        ranges = missing_data.without(data, lacking).files[0].ranges
        assert [byte for offset, length, _ in ranges for byte in range(offset, offset + length)] == [
            *range(10_000, 14_000)
        ]
        referenced = {at + step for offset, length, at in ranges if at == offset - 10_000 for step in range(length)}
        assert all(at in {NOWHERE, offset - 10_000} for offset, _, at in ranges)
        assert referenced == received if count < 256 else referenced < received


async def test_backfill_from_a_third_region_never_returns_another_version(autojump_clock: MockClock) -> None:
    """It returns neither data from before the write nor data from after it."""
    primary, whole, short = synced_sites()
    file, repairer = primary.make(b"f").number, Backfiller(FeedEnd(short, FeedEnd(whole)).source(whole.region))
    primary.write(file, 0, b"old!")
    ship(primary, whole)
    primary.write(file, 0, b"abcd")
    ship_without_data(primary, short)
    await repairer.repair()
    assert short.read(file) == b"????"
    primary.write(file, 2, b"YZ")
    ship(primary, whole)
    await repairer.repair()
    assert short.read(file) == b"????"
    for site in (short, whole):
        ship(primary, site)
    await repairer.repair()
    assert short.read(file) == b"abYZ"


async def test_a_third_region_in_another_epoch_returns_no_data() -> None:
    """Its copy of the file may have diverged."""
    primary, whole, short = synced_sites()
    primary.write(file := primary.make(b"f").number, 0, b"abcd")
    ship(primary, whole)
    ship_without_data(primary, short)
    promote(whole)
    moment, origin = missing_data.source(short.state, file, whole.region)
    request = FetchFiles((FileData(file, ((0, 4, 0),)),), 4, moment=moment, origin=origin)
    assert decode_region_request(encode_peer(request)) == request
    check_region_request(request)
    assert (await FeedEnd(whole).feed_source.files(request))[0].lacking == ((0, 4),)
