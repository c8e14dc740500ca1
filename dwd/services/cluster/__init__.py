"""Cluster membership and trust: joining, removing nodes and CA rotation."""
