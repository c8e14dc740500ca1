"""Two regions that compare their trees."""

from collections.abc import Awaitable, Callable, Collection
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock

import attrs
import pytest
import trio

from dwd.geo.core.lag import Staleness
from dwd.geo.io.unshipped_store import UnshippedStore
from dwd.geo.replication.progress import AntiEntropyResult, ReplicationProgress
from dwd.geo.resync.anti_entropy import AntiEntropy
from dwd.geo.resync.client import ResyncClient
from dwd.geo.resync.divergent_export import DivergentExporter
from dwd.geo.resync.merkle_diff import ResyncScoper
from dwd.geo.resync.server import ResyncServer
from dwd.model.ids import InodeNumber
from dwd.model.region import RegionId
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.read_views import ReadViews
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import (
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
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.statemachine.geo.sites import Site, copy_of

if TYPE_CHECKING:
    from dwd.storage.consensus.consensus import Consensus
    from dwd.storage.metadata.metadata import Metadata


@pytest.fixture(autouse=True)
def without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run thread work inline, because the mock clock would jump while a thread runs."""

    async def run_inline(function: Callable[..., object], *arguments: object, **_: object) -> object:
        await trio.lowlevel.checkpoint()
        return function(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    monkeypatch.setattr(trio.from_thread, "check_cancelled", lambda: None)


async def _noop(*_: object) -> None:
    """Stand in for a wait or an export that has nothing to do."""


@attrs.define(eq=False)
class Pair:
    """A primary, a secondary that compares its tree with the primary's, and the calls between them."""

    primary: State
    secondary: State
    before: Callable[[RegionRequest], None] = lambda _: None  # called while a request is in flight
    progress: ReplicationProgress = attrs.field(factory=lambda: ReplicationProgress(Staleness(0.0)))
    asked: list[RegionRequest] = attrs.field(factory=list)
    repaired: int = 0
    keep: Callable[[RegionId, Collection[InodeNumber]], Awaitable[None]] = _noop
    request_delay_s: float = 0.1  # one direction only
    server: ResyncServer = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self.server = ResyncServer(
            *self._parts(self.primary), cast("Metadata", SimpleNamespace(state=self.primary, perform=_noop))
        )

    def _parts(self, state: State) -> tuple["Consensus", Callable[[], nullcontext[Store]]]:
        consensus = SimpleNamespace(flush=_noop, reads=SimpleNamespace(barrier=_noop))
        return cast("Consensus", consensus), lambda: nullcontext(copy_of(state).store)

    def service(self, state: State) -> AntiEntropy:
        metadata = cast("Metadata", SimpleNamespace(state=state, refresh=_noop))
        followed = {self.primary.volume.region: self.progress}
        return AntiEntropy(metadata, ReadViews(*self._parts(state)), self, lambda: followed, self._repair, self.keep)

    def export_to(self, data_dir: Path, secondary: Site) -> None:
        reader = FileReader(secondary.state, FeedEnd(secondary).segments)
        self.keep = DivergentExporter(
            ReadViews(*self._parts(secondary.state)), reader, secondary.state, UnshippedStore(data_dir), audit=proceed
        ).keep_differing

    def _repair(self, _: RegionId) -> None:
        self.progress.needs_resync, self.repaired = True, self.repaired + 1

    async def request(self, region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        await trio.sleep(self.request_delay_s)
        self.before(request)
        self.asked.append(request)
        reply = await self._answer(self.secondary.volume.region, request)
        await trio.sleep(0.1)
        return reply, b""

    async def _answer(self, sender: RegionId, request: RegionRequest) -> PeerReply:
        match request:
            case BeginComparing():
                return await self.server.begin_comparing(sender)
            case AskSubtrees():
                return await self.server.subtrees(sender, request)
            case AskLeaves():
                return await self.service(self.primary).leaves(request)
            case AskRegions():
                return KnownRegions(())
            case BeginSync():
                return await self.server.begin(sender, request)
            case _:
                assert isinstance(request, AskSync)
                return await self.server.handle_request(sender, request)

    async def run(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self.service(self.secondary).run()

    @property
    def compared(self) -> AntiEntropyResult:
        assert self.progress.compared is not None, self.progress.uncompared
        return self.progress.compared

    async def sync(self, primary: Site, secondary: Site) -> list[FetchFiles]:
        """Run a full resync as the daemon does, and return the requests that fetched data."""
        remote, fetched = FeedEnd(primary), []

        async def send(region: RegionId, request: RegionRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
            if not isinstance(request, FetchFiles):
                return await self.request(region, request, timeout_s)
            self.before(request)
            fetched.append(request)
            reply, payload = await remote.feed_source.files(request)
            return reply, bytes(payload)

        source = FeedEnd(secondary).source(primary.region)
        source = attrs.evolve(source, calls=SimpleNamespace(request=send), progress=self.progress)
        find_scope = ResyncScoper(ReadViews(*self._parts(secondary.state)), self.keep).differing
        await ResyncClient(source, AsyncMock(), find_scope).run()
        return fetched
