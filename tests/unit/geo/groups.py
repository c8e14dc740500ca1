"""The first region of a group, in memory, for unit tests."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock, Mock

from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.gossip import RegionGossip
from dwd.geo.profiles import ProfileGate
from dwd.geo.regions import Regions, admin_state_command
from dwd.model.errors import RegionRefused, Unreachable
from dwd.model.ids import VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import comparison
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRegion
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.peer_messages import PeerReply
from dwd.wire.region_messages import AskLeaves, CloseRealm, Leaves, RegionRequest
from tests.unit.fixtures.cluster_group import IDENTITY, FakeListening
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.statemachine.geo.sites import Site
from tests.unit.statemachine.volume import Volume

if TYPE_CHECKING:
    from dwd.storage.metadata.read_views import ReadViews
    from dwd.storage.metadata.routing import LeaderView

ONE, TWO, THREE = RegionId(1), RegionId(2), RegionId(3)


def put_region(number: RegionId, name: str = "") -> PutRegion:
    """Return the operation that records a region."""
    volume = VolumeId(bytes([number]) * 16)
    return PutRegion(number, name or f"r{number}", ("h:1",), volume, b"pem", RegionAdminState.ACTIVE)


def group(*others: RegionId) -> Volume:
    """Return the first region's volume, with records of the `others`."""
    volume = Volume()
    volume.do(CreateRegionGroup(b"g" * 16, "r1"))
    for number in others:
        volume.do(put_region(number))
    return volume


class AloneMetadata(DirectMetadata):
    """Metadata of a single node whose disk never loses data."""

    is_durable = True

    async def refresh(self, *_: object) -> None:
        """Return at once: the state is current, and no mount caches it."""

    catch_up = recall_for = refresh

    async def barrier(self) -> None:
        """Return at once: everything is durable."""


async def nothing() -> None:
    """Do nothing: there are no caches to recall and nothing to poll."""


def regions_of(volume: Volume) -> Regions:
    """Return the `Regions` service of a volume."""
    metadata = cast("Metadata", AloneMetadata(volume))
    gate = ProfileGate(metadata, cast("object", None), int, enable=proceed)  # type: ignore[arg-type]
    clock = Mock(now_ns=lambda: volume.state.logged)
    return Regions(IDENTITY, metadata, clock, FakeListening(), nothing, Mock(), gate, AsyncMock(return_value=False))


def settings_of(volume: Volume, calls: RegionCalls) -> RealmSettings:
    """Return the realm settings service of a volume. With no concurrent writer, its state serves as the snapshot."""

    async def run_query(query: Callable[[State, Callable[[int], None]], object]) -> object:
        return query(volume.state, lambda _: None)

    regions = regions_of(volume)
    leader = cast("LeaderView", SimpleNamespace(term=1, leads=True))
    reconfigurer = RealmReconfigurer(regions.metadata, calls, leader, lambda _: nothing())
    return RealmSettings(regions, calls, cast("ReadViews", SimpleNamespace(request=run_query)), reconfigurer)


class Peers:
    """The replies that a promotion in one site gets from the `others`. The remaining regions are lost."""

    def __init__(self, site: Site, *others: Site) -> None:
        self._sender, self.others, self.settings = site.region, others, settings_of(site, self)

    async def request(self, region: RegionId, request: RegionRequest, _: float) -> tuple[PeerReply, bytes]:
        if (other := next((site for site in self.others if site.region == region), None)) is None:
            raise Unreachable("it is lost")
        match request:
            case AskLeaves():
                return Leaves(comparison.sample_leaves(other.state, region, (), with_paths=False)), b""
            case CloseRealm():
                return await Peers(other).settings.close(self._sender, request), b""
        gossip = RegionGossip(regions_of(other), Mock(), AsyncMock(), AsyncMock())
        return await gossip.handle_request(self._sender, request), b""

    async def promote(self, path: str = "", *, force: bool = False) -> str:
        """Return the warning or refusal of a promotion, which a dry run predicts without changing anything."""
        states, messages = (self.settings.regions.metadata.state, *(site.state for site in self.others)), []
        for dry_run in (True, False):
            before = [list(state.store.range(b"", b"\xff")) for state in states]
            try:
                messages.append((await self.settings.promote("", path, force=force, dry_run=dry_run)).warning)
            except RegionRefused as refusal:
                messages.append(f"refused: {refusal}")
            if dry_run or messages[-1].startswith("refused"):
                assert [list(state.store.range(b"", b"\xff")) for state in states] == before
        assert messages[0] == messages[1]
        return messages[1]


def set_admin_state(site: Site, other: Site, admin_state: RegionAdminState) -> None:
    """Pause, resume or remove another region."""
    site.do(admin_state_command(region_rows.find_region(site.state, other.region), admin_state))
