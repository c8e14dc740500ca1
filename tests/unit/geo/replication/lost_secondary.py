"""Regions with a witness whose secondary has failed."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.region import GeoLevel
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema.commands import FileData, StoreData
from tests.unit.geo.region_world import Region, World, pulling, running
from tests.unit.statemachine.geo.sites import add_region, create_first_region
from tests.unit.statemachine.volume import DIRECTORY


@asynccontextmanager
async def secondary_lost(*, fails_over: bool = True) -> AsyncIterator[tuple[World, dict[bytes, InodeNumber]]]:
    """Run the regions with one replicated file at level quorum and one at level local, then lose the secondary.

    The other regions keep replicating until the context exits.
    """
    site = create_first_region()
    two = add_region("two", [site])
    sites = site, two, add_region("three", [site, two], witness=True)
    async with running(*sites, voters=None if fails_over else ()) as world, pulling(world):
        primary, local = world.regions[site.region], site.make(b"local", DIRECTORY).number
        realm = replace(shown(primary.realm), id=next_realm(site.state), root=local, level=GeoLevel.LOCAL, voters=())
        await primary.metadata.perform(realm)
        files = {b"near": site.make(b"near", parent=local).number, b"far": site.make(b"far").number}
        for number in files.values():
            assert await write_file(primary, number, 0, b"old")
        world.lost.add(two.region)
        yield world, files


async def write_file(primary: Region, number: InodeNumber, offset: int, data: bytes) -> bool:
    return await primary.change(StoreData(primary.site.segment(data), (FileData(number, ((offset, len(data), 0),)),)))
