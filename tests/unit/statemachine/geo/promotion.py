"""Promoting a simulated region."""

from msgspec.structs import replace

from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from tests.unit.statemachine.geo.sites import Site


def record(site: Site, realm: int = 0) -> RealmRecord:
    """Return a region's record of a realm."""
    return region_rows.realms(site.state)[realm]  # type: ignore[index]


def promote(site: Site) -> None:
    """Make the region the primary of the root realm."""
    known = record(site)
    site.do(replace(shown(known), primary=site.region, epoch=known.epoch + 1, is_frozen=False))
