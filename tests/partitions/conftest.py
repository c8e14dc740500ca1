"""Fixtures for volumes with partitions."""

from tests.cluster.conftest import clusters, pytest_runtest_makereport, shared_clusters

__all__ = ["clusters", "pytest_runtest_makereport", "shared_clusters"]
