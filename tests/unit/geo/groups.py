"""The first region of a group, in memory, for unit tests."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast
from unittest.mock import AsyncMock, Mock

from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.profiles import ProfileGate
from dwd.geo.regions import Regions
from dwd.model.ids import VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRegion
from dwd.statemachine.schema.state import State
from dwd.storage.metadata.metadata import Metadata
from tests.unit.fixtures.cluster_group import IDENTITY, FakeListening
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.fixtures.lone_hooks import proceed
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

    async def refresh(self) -> None:
        """Return at once: the state is current."""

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
