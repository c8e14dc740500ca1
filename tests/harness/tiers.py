"""Pytest plugin that assigns each test to a tier, and leaves the `long` tests out of the default run."""

from typing import Final

import pytest

from tests.harness.sizes import LONG

DETERMINISTIC_AREAS: Final = frozenset(
    {"architecture", "lease_simulation", "properties", "simulation", "system_simulation", "unit"}
)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark a test as `deterministic` if it needs neither a daemon nor a mount, and otherwise as `system`."""
    is_in_area = not DETERMINISTIC_AREAS.isdisjoint(item.nodeid.split("/")[1:2])
    item.add_marker("deterministic" if is_in_area and not item.get_closest_marker("mount") else "system")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not LONG:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]
