"""Aliases for `dwd.geo`."""
