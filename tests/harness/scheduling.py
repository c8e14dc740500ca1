"""Pytest plugin that divides the tests among the workers, so that at most one cluster runs for every two cores.

The tests that start clusters or regions form that many queues, and a worker runs each queue serially. The other workers
take whole files, the longest first.
"""

import os
from collections import Counter
from pathlib import Path
from typing import Final

import pytest

from tests.harness.sizes import LONG

NO_CLUSTER_VARIABLE: Final = "DWFS_TEST_NO_CLUSTER"  # set while a test runs that is in no cluster queue

_CLUSTER_FIXTURES: Final = frozenset({"clusters", "shared_clusters", "sites"})
_CORES_PER_CLUSTER: Final = 2
_CORES_MAX: Final = 8  # more workers would mostly repeat the collection, and need more memory


def _cores() -> int:
    return min(int(os.environ.get("DWFS_TEST_CORES") or len(os.sched_getaffinity(0))), _CORES_MAX)


def _queue_count() -> int:
    return max(1, _cores() // _CORES_PER_CLUSTER)


def pytest_xdist_auto_num_workers() -> int:
    """Use a worker for each core and each cluster queue. The long run checks time limits, so it is serial."""
    return 1 if LONG else _cores() + _queue_count()


def _starts_cluster(item: pytest.Item) -> bool:
    return bool(item.get_closest_marker("cluster") or _CLUSTER_FIXTURES.intersection(item.fixturenames))


def _estimated_seconds(item: pytest.Item) -> float:
    if _starts_cluster(item):
        return 15.0
    if {"volumes", "daemon"}.intersection(item.fixturenames):
        return 4.0
    return 1.0 if item.get_closest_marker("slow") else 0.05


def _seconds_by_file(items: list[pytest.Item]) -> Counter[Path]:
    seconds = Counter[Path]()
    for item in items:
        declared = item.get_closest_marker("duration")
        seconds[item.path] = declared.args[0] if declared else seconds[item.path] + _estimated_seconds(item)
    return seconds


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Group and order the tests of a parallel run. Within a group, a file's tests keep their order."""
    if getattr(config, "workerinput", {}).get("workercount", 1) == 1:
        return
    cluster_items = [item for item in items if _starts_cluster(item)]
    other_items = [item for item in items if not _starts_cluster(item)]
    queue_seconds, queue_by_file = [0.0] * _queue_count(), {}
    for path, seconds in _seconds_by_file(cluster_items).most_common():
        queue_by_file[path] = queue_seconds.index(min(queue_seconds))
        queue_seconds[queue_by_file[path]] += seconds
    for item in cluster_items:
        item.add_marker(pytest.mark.xdist_group(f"clusters-{queue_by_file[item.path]}"))
    for item in other_items:
        item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))
    file_seconds = _seconds_by_file(other_items)
    items[:] = cluster_items + sorted(other_items, key=lambda item: (-file_seconds[item.path], item.path))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Make a test fail if it starts a cluster outside the queues."""
    os.environ[NO_CLUSTER_VARIABLE] = "" if LONG or _starts_cluster(item) else "1"
