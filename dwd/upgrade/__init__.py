"""Upgrades between releases: the cluster version and its finalization."""
