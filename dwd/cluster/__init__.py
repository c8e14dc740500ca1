"""Cluster membership: joining, draining and CA rotation."""
