"""Regions compare what they show, also while they change it: what differs is named, and only that is sent again."""

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.files.reader import FileReader
from dwd.geo.core.lag import Staleness
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.progress import AntiEntropyResult, ReplicationProgress
from dwd.geo.resync import divergent_export
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.resync.client import ResyncClient
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.geo.resync.merkle_diff import ResyncScoper
from dwd.geo.resync.server import ResyncServer
from dwd.metadata.read_views import ReadViews
from dwd.model.errors import DwError, NothingToDo, ProtocolMismatch, SegmentLost, Unreachable
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import ROOT_REALM, RegionId
from dwd.statemachine.geo import comparison, merkle
from dwd.statemachine.schema.commands import Reap, SetAttributes, Unlink
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import (
    AskDigests,
    AskLeaves,
    AskRegions,
    AskSubtrees,
    AskSync,
    BeginComparing,
    BeginSync,
    FetchFiles,
    KnownRegions,
    RegionRequest,
)
from tests.unit.geo.region_world import Region, Roomy, World
from tests.unit.statemachine.geo import divergence, merging_sites
from tests.unit.statemachine.geo.sites import Site, copy_of, ship

if TYPE_CHECKING:
    from dwd.consensus.consensus import Consensus
    from dwd.files.space import SpaceTracker
    from dwd.metadata.metadata import Metadata


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock would jump while one runs."""

    async def at_once(function: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", at_once)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", lambda: None)


async def _nothing(*_: object) -> None:
    """There is nothing to wait for, or to keep."""


@attrs.define(eq=False)
class Pair:
    """A home, a region that compares itself with it, and the calls between them."""

    home: State
    away: State
    before: Callable[[RegionRequest], None] = lambda _: None  # what happens while a question is on its way
    progress: ReplicationProgress = attrs.field(factory=lambda: ReplicationProgress(Staleness(0.0)))
    asked: list[RegionRequest] = attrs.field(factory=list)
    mended: int = 0
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]] = _nothing
    way_s: float = 0.1  # of a question
    telling: ResyncServer = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.telling = ResyncServer(
            *self._parts(self.home), cast("Metadata", SimpleNamespace(state=self.home, perform=_nothing))
        )

    def _parts(self, state: State) -> tuple["Consensus", Callable[[], nullcontext[Store]]]:
        consensus = SimpleNamespace(flush=_nothing, reads=SimpleNamespace(barrier=_nothing))
        return cast("Consensus", consensus), lambda: nullcontext(copy_of(state).store)

    def service(self, state: State) -> AntiEntropy:
        metadata = cast("Metadata", SimpleNamespace(state=state, refresh=_nothing))
        followed = {self.home.volume.region: self.progress}
        return AntiEntropy(metadata, ReadViews(*self._parts(state)), self, lambda: followed, self._mend, self.keep)

    def keep_in(self, data: Path, away: Site) -> None:
        reader = FileReader(away.state, Region(away, World()).segments)
        self.keep = DivergentExporter(
            ReadViews(*self._parts(away.state)), reader, away.state, UnshippedStore(data)
        ).keep_differing

    def _mend(self, _: RegionId) -> None:
        self.progress.whole, self.mended = True, self.mended + 1

    async def ask(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        await trio.sleep(self.way_s)
        self.before(request)
        self.asked.append(request)
        reply = await self._answer(self.away.volume.region, request)
        await trio.sleep(0.1)
        return reply, b""

    async def _answer(self, sender: RegionId, request: RegionRequest) -> PeerReply:
        match request:
            case BeginComparing():
                return await self.telling.begin_comparing(sender)
            case AskSubtrees():
                return await self.telling.subtrees(sender, request)
            case AskLeaves():
                return await self.service(self.home).leaves(request)
            case AskRegions():
                return KnownRegions(())
            case BeginSync():
                return await self.telling.begin(sender, request)
            case _:
                assert isinstance(request, AskSync)
                return await self.telling.answer(sender, request)

    async def run(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self.service(self.away).run()

    @property
    def compared(self) -> AntiEntropyResult:
        assert self.progress.compared is not None, self.progress.uncompared
        return self.progress.compared

    async def sync(self, home: Site, away: Site) -> list[FetchFiles]:
        """A whole one, as a daemon makes it; says which bytes travelled."""
        there, here, fetched = Region(home, World()), Region(away, World()), []

        async def ask(region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
            if not isinstance(request, FetchFiles):
                return await self.ask(region, request, timeout_s)
            self.before(request)
            fetched.append(request)
            reply, payload = await there.feeding.files(request)
            return reply, bytes(payload)

        parts = (here.metadata, here.segments, cast("SpaceTracker", Roomy()), SimpleNamespace(ask=ask))
        descend = ResyncScoper(ReadViews(*self._parts(away.state)), self.keep).differing
        await ResyncClient(
            SourceRegion(home.region, *parts, self.progress, lambda: 0, Mock()), AsyncMock(), descend
        ).run()
        return fetched


@asynccontextmanager
async def _each(seconds: float, step: Callable[[], object]) -> AsyncIterator[None]:
    async def repeat() -> None:
        while True:
            await trio.sleep(seconds)
            step()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat)
        yield
        nursery.cancel_scope.cancel()


async def test_what_differs_in_silence_is_found_and_only_that_travels(autojump_clock: MockClock) -> None:
    """Within the hour; and a comparison follows the sync."""
    home, away, files = divergence.two_alike()
    pair = Pair(home.state, away.state)
    await pair.run(60)
    assert [type(one) for one in pair.asked] == [BeginComparing, AskSubtrees, AskSubtrees]
    divergence.other_bytes(away, files[3])
    divergence.another_owner(away, files[4])
    await pair.run(3000)
    assert not pair.compared.paths
    await pair.run(600)
    assert (pair.compared.paths, pair.progress.whole) == ((f"/{files[3]}", f"/{files[4]}"), True)
    (fetched,) = await pair.sync(home, away)
    assert ([file.number for file in fetched.files], fetched.length) == ([files[3]], home.inode(files[3]).size)
    assert away.view() == home.view()
    await pair.run(20)
    assert (pair.compared.paths, pair.mended) == ((), 1)


async def test_what_a_sync_has_not_mended_is_not_tried_again(autojump_clock: MockClock) -> None:
    """It stays a finding, until something else differs."""
    home, away, files = divergence.two_alike()
    pair = Pair(home.state, away.state)
    divergence.another_owner(away, files[0])
    await pair.run(20)
    await pair.sync(home, away)
    divergence.another_owner(away, files[0])
    await pair.run(3700)
    assert (pair.compared.paths, pair.mended) == ((f"/{files[0]}",), 1)
    divergence.another_owner(away, files[1])
    await pair.run(3700)
    assert pair.mended == 2


async def test_a_comparison_is_broken_off_at_any_question(autojump_clock: MockClock) -> None:
    """It says why, and the next comes to the same. What is gone here is named as it is called there."""
    for broken in range(5):
        home, away, files = divergence.two_alike()
        divergence.gone(away, files[0])
        pair = Pair(home.state, away.state)

        def cut(_: RegionRequest, pair: Pair = pair, broken: int = broken) -> None:
            if len(pair.asked) == broken:
                raise Unreachable("the wire is cut")

        pair.before = cut
        await pair.run(15)
        assert (pair.progress.uncompared, pair.mended) == ("the wire is cut", 0)
        pair.before = lambda _: None
        await pair.run(15)
        assert (pair.compared.paths, pair.progress.uncompared) == (("/", f"/{files[0]}"), "")


@pytest.mark.parametrize("seed", range(4))
async def test_a_region_that_never_rests_is_compared(autojump_clock: MockClock, seed: int) -> None:
    """It always lacks something. The name of what is to go is in a directory that is left out, and goes too."""
    home, away, files = divergence.two_alike()
    pair, draw, names = Pair(home.state, away.state), random.Random(seed), list[bytes]()
    extra = divergence.one_too_many(away, ROOT).differing - {ROOT}

    def work() -> None:
        names.append(b"new %d" % home.next_number)
        home.make(names[-1])
        home.write(draw.choice(files[:3]), draw.randrange(20), b"x")
        if len(names) > 2:
            home.do(Unlink(ROOT, names.pop(draw.randrange(3))))
            home.do(Reap(tuple(home.state.orphans())))

    await pair.run(9)
    async with _each(0.11, work), _each(0.15, lambda: ship(home, away, draw.randint(2, 5))):
        await pair.run(4)
    assert pair.compared.verdict.differing == extra
    assert pair.compared.verdict.left_out
    ship(home, away)
    await pair.sync(home, away)
    assert away.view() == home.view()


@pytest.mark.parametrize("seed", range(12))
async def test_where_all_write_it_is_named_and_nothing_is_overwritten(autojump_clock: MockClock, seed: int) -> None:
    """Three regions make, change and remove files, and hear of it late: none of that is taken for a difference."""
    eu, us, _ = three = merging_sites.sites(3)
    draw, odd = random.Random(seed), merging_sites.make(eu, b"odd", 1)
    merging_sites.exchange(three, 1)
    us.state.put_inode(replace(us.state.inode(odd), uid=666))
    pair = Pair(eu.state, us.state)

    def work() -> None:
        site, name, now = draw.choice(three), draw.choice([b"a", b"b", b"c"]), round(trio.current_time() * 1000)
        entry = site.state.find_entry(ROOT, name)
        if entry is None:
            merging_sites.make(site, name, now)
        else:
            site.do(Unlink(ROOT, name) if draw.randrange(2) else SetAttributes(entry.number, 0o600), now)
        for _ in range(3):
            one, other = draw.sample(three, 2)
            one.fetch(other, now, 4)

    await pair.run(9)
    async with _each(0.07, work):
        await pair.run(5)
    assert (pair.compared.paths, pair.mended) == (("/odd",), 0)


async def test_why_it_is_not_compared_is_said(autojump_clock: MockClock) -> None:
    """Changes that do not come; a home that knows no tree."""
    home, away, _ = divergence.two_alike()
    home.make(b"never shipped")
    pair = Pair(home.state, away.state)
    await pair.run(100)
    assert pair.progress.uncompared.startswith("changes from region one are not reaching")

    def older(_: RegionRequest) -> None:
        raise ProtocolMismatch("it speaks protocol version 7")

    pair.before = older
    await pair.run(20)
    assert (pair.progress.uncompared, pair.progress.compared) == ("it speaks protocol version 7", None)


async def test_an_older_region_is_answered_when_all_is_even(autojump_clock: MockClock) -> None:
    """Two are even when they have the same of each other, and of every third."""
    eu, us, _ = three = merging_sites.sites(3)
    service = Pair(eu.state, us.state).service(eu.state)
    for maker, hearer in ((0, 2), (1, 2), (2, 0), (2, 1)):
        merging_sites.make(three[maker], b"%d %d" % (maker, hearer), 1)
        three[hearer].fetch(three[maker], 1)
        with pytest.raises(NothingToDo):
            await service.digests(us.number, AskDigests(comparison.moment(us.state, eu.number).position))
        merging_sites.exchange(three, 1)
        answer = await service.digests(us.number, AskDigests(comparison.moment(us.state, eu.number).position))
        assert [realm for realm, _ in answer.digests] == [ROOT_REALM]


async def test_it_is_compared_each_hour(autojump_clock: MockClock) -> None:
    """Though nothing has happened."""
    home, away, _ = divergence.two_alike()
    pair = Pair(home.state, away.state)
    for seconds, comparisons in ((3500, 1), (200, 2)):
        await pair.run(seconds)
        assert pair.asked.count(BeginComparing()) == comparisons


async def test_it_is_compared_after_a_link_has_failed(autojump_clock: MockClock) -> None:
    """When that is there again, and not before."""
    home, away, _ = divergence.two_alike()
    pair, world = Pair(home.state, away.state), World()
    world.add(home)
    way = attrs.evolve(world.add(away).way(home.region), progress=pair.progress)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(FeedClient(way).run)
        for lost, comparisons in ((set(), 1), ({home.region}, 1), (set(), 2)):
            world.lost = lost
            await pair.run(100)
            assert pair.asked.count(BeginComparing()) == comparisons
        nursery.cancel_scope.cancel()


async def test_comparisons_rest_though_the_link_comes_and_goes(autojump_clock: MockClock) -> None:
    """Each reads all rows in both regions. Only the one behind a sync does not wait."""
    home, away, _ = divergence.two_alike()
    pair = Pair(home.state, away.state, way_s=10)
    async with _each(1, lambda: setattr(pair.progress, "is_to_compare", True)), trio.open_nursery() as nursery:
        nursery.start_soon(pair.run, 250)
        await trio.sleep(150)
        assert pair.asked.count(BeginComparing()) == 1
        await pair.sync(home, away)
    assert pair.asked.count(BeginComparing()) == 2


@pytest.mark.parametrize("failure", [SegmentLost("it is lost"), Unreachable("the wire is cut")], ids=["lost", "cut"])
async def test_bytes_that_the_home_cannot_read_hold_nothing_up(autojump_clock: MockClock, failure: DwError) -> None:
    """The next sync ends without them, and the file is still found. If it was only the link, they are asked again."""
    home, away, files = divergence.two_alike()
    divergence.other_bytes(away, files[0])
    pair, is_lost = Pair(home.state, away.state), isinstance(failure, SegmentLost)
    await pair.run(20)

    def fail(request: RegionRequest) -> None:
        if isinstance(request, FetchFiles):
            raise failure

    pair.before = fail
    await pair.sync(home, away)
    await pair.sync(home, away)
    assert pair.progress.problem == ("" if is_lost else "the wire is cut")
    pair.before = lambda _: None
    await pair.sync(home, away)
    await pair.run(20)
    assert (pair.compared.paths, pair.mended) == ((f"/{files[0]}",) if is_lost else (), 1)


async def test_what_a_mending_destroys_is_kept_before(autojump_clock: MockClock, tmp_path: Path) -> None:
    """It is the home that is wrong."""
    home, away, files = divergence.two_alike()
    for plant, number in zip((divergence.gone, divergence.shorter, divergence.another_owner), files, strict=False):
        plant(home, number)
    pair = Pair(home.state, away.state)
    pair.keep_in(tmp_path, away)
    await pair.run(20)
    (folder,) = UnshippedStore(tmp_path).names()
    assert _contents(Path(folder)) == {str(number): b"bytes of %d" % number for number in files[:2]}
    assert pair.mended == 1


def _contents(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.parametrize(("module", "bound"), [(divergent_export, "_DIFFERING_BYTES_MAX"), (merkle, "FOUND_MAX")])
async def test_what_cannot_be_kept_is_not_mended_unasked(
    autojump_clock: MockClock, tmp_path: Path, module: object, bound: str
) -> None:
    """It is too large, or not all of it is known. The next comparison tries again."""
    home, away, files = divergence.two_alike()
    divergence.gone(home, files[0])
    pair = Pair(home.state, away.state)
    pair.keep_in(tmp_path, away)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, bound, 1)
        await pair.run(20)
    assert (pair.compared.paths[0], bool(pair.compared.unmended), pair.mended) == ("/", True, 0)
    await pair.run(3700)
    assert (pair.compared.unmended, pair.mended) == ("", 1)


async def test_a_sync_keeps_what_its_descent_would_destroy(autojump_clock: MockClock, tmp_path: Path) -> None:
    """No comparison has come before; and where it cannot be kept, it stays."""
    home, away, files = divergence.two_alike()
    for plant, number in zip((divergence.gone, divergence.shorter, divergence.another_owner), files, strict=False):
        plant(home, number)
    pair, before = Pair(home.state, away.state), away.view()
    pair.keep_in(tmp_path, away)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(divergent_export, "_DIFFERING_BYTES_MAX", 1)
        await pair.sync(home, away)
    assert (pair.progress.is_just_synced, away.view()) == (True, before)
    await pair.sync(home, away)
    (folder,) = UnshippedStore(tmp_path).names()
    assert _contents(Path(folder)) == {str(number): b"bytes of %d" % number for number in files[:2]}
    assert away.view() == home.view()


async def test_descents_that_fail_hold_no_sync_up(autojump_clock: MockClock) -> None:
    """The region is no mixture meanwhile; the fourth sync lists all inodes, and the one behind it descends again."""
    home, away, files = divergence.two_alike()
    home.write(files[0], 0, b"new")
    pair, before = Pair(home.state, away.state), away.rows()

    def cut(request: RegionRequest) -> None:
        if isinstance(request, AskSubtrees):
            raise Unreachable("the wire is cut")

    pair.before = cut
    for _ in range(3):
        await pair.sync(home, away)
        assert away.rows() == before
    await pair.sync(home, away)
    assert (away.view(), pair.progress.problem) == (home.view(), "")
    await pair.sync(home, away)
    assert pair.progress.problem == "the wire is cut"
