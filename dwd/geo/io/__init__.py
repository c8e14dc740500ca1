"""Geo-replication drivers: links to other regions and the store of unshipped changes."""
