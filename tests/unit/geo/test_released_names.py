"""The Python names that a release offered stay importable."""

from dwd.geo import api
from dwd.services.regions.geo_replication import GeoReplication


def test_geo_replication_under_its_released_path():
    assert GeoReplication is api.GeoReplication
    assert {name for name in vars(GeoReplication) if not name.startswith("_")} >= {
        "add_region", "remove_region", "replication_status", "force_sync", "resolve_conflict", "set_consistency_level",
    }  # fmt: skip
