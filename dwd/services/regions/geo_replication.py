"""Alias for `dwd.geo.api`."""

from dwd.geo.api import GeoReplication

__all__ = ["GeoReplication"]
