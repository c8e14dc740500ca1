"""Regions for unit tests: the first one of a group, in memory."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import TYPE_CHECKING, cast

from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.regions import Regions
from dwd.metadata.metadata import Metadata
from dwd.model.ids import VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRegion
from dwd.statemachine.schema.state import State
from tests.unit.fixtures.cluster_group import IDENTITY, FakeListening
from tests.unit.fixtures.fakes import DirectMetadata
from tests.unit.statemachine.volume import Volume

if TYPE_CHECKING:
    from dwd.metadata.read_views import ReadViews
    from dwd.metadata.routing import LeaderView

ONE, TWO, THREE = RegionId(1), RegionId(2), RegionId(3)


def about(number: RegionId, name: str = "") -> PutRegion:
    """As a region is told of."""
    volume = VolumeId(bytes([number]) * 16)
    return PutRegion(number, name or f"r{number}", ("h:1",), volume, b"pem", RegionAdminState.ACTIVE)


def group(*others: RegionId) -> Volume:
    """The first region, which knows these."""
    volume = Volume()
    volume.do(CreateRegionGroup(b"g" * 16, "r1"))
    for number in others:
        volume.do(about(number))
    return volume


class AloneMetadata(DirectMetadata):
    """Metadata that nobody else changes, on a disk that loses nothing."""

    async def refresh(self) -> None:
        """It is fresh."""

    async def barrier(self) -> None:
        """It is durable."""


async def nothing() -> None:
    """Nobody caches, and there is nothing to look at."""


def regions_of(volume: Volume) -> Regions:
    """What decides for a region."""
    metadata = cast("Metadata", AloneMetadata(volume))
    return Regions(IDENTITY, metadata, cast("object", None), FakeListening(), nothing, cast("object", None))  # type: ignore[arg-type]


def settings_of(volume: Volume, calls: RegionCalls) -> RealmSettings:
    """What an operator says of realms there. Nobody else changes it, so it is its own snapshot."""

    async def ask(question: Callable[[State, Callable[[int], None]], object]) -> object:
        return question(volume.state, lambda _: None)

    regions = regions_of(volume)
    alone = cast("LeaderView", SimpleNamespace(term=1, leads=True))
    agreeing = RealmReconfigurer(regions.metadata, calls, alone, lambda _: nothing())
    return RealmSettings(regions, calls, cast("ReadViews", SimpleNamespace(ask=ask)), agreeing)
