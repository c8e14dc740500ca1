"""Sealed files of which a region lacks data."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from dwd.geo.replication.seal_receipts import wait_for_regions
from dwd.geo.replication.strong_reads import StrongReads
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM, GeoLevel
from dwd.model.segment import NOWHERE, PackedRange
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.statemachine.schema.region_commands import Acked, RestoreShadowed
from dwd.statemachine.schema.retention_commands import PlaceHold, SealTarget
from tests.unit.geo.groups import AloneMetadata
from tests.unit.statemachine.geo.sites import add_region, create_first_region, ship, sync


def sealed_without_data(level):
    primary = create_first_region()
    replica = add_region("replica", [primary])
    sync(primary, replica)
    for site in (primary, replica):
        site.state.put_version(NEWEST)
        site.do(group_version.RECORD)
    primary.do(replace(shown(region_rows.realms(primary.state)[ROOT_REALM]), level=level))
    number = primary.make(b"file").number
    primary.write(number, 0, b"old")
    primary.do(StoreData(None, (FileData(number, ((0, 3, NOWHERE),)),)))
    primary.do(PlaceHold((SealTarget(number, ((ROOT, b"file"),)),), "case"))
    ship(primary, replica)
    assert replica.inode(number).is_sealed
    return primary, replica, number


async def test_a_region_does_not_confirm_a_seal_without_the_data():
    primary, replica, _ = sealed_without_data(GeoLevel.LOCAL)
    primary.do(Acked(replica.region, primary.state.index))
    reads = StrongReads(AloneMetadata(replica), None, None)
    calls = SimpleNamespace(request=lambda _, request, __: reads.confirm(primary.region, request))
    with pytest.raises(Unreachable, match="lacks data of a sealed file"):
        await wait_for_regions(primary.state, calls, list(region_rows.realms(primary.state).values()))


def test_a_seal_does_not_keep_acknowledged_data_shadowed():
    primary, replica, number = sealed_without_data(GeoLevel.QUORUM)
    pieces = (PackedRange(number, 0, 3, 0),)
    primary.do(RestoreShadowed(ROOT_REALM, primary.state.index, primary.segment(b"old"), pieces))
    ship(primary, replica)
    for site in (primary, replica):
        assert not shadowed_extents.is_any(site.state)
        assert site.read(number) == b"old"
