"""These tests run the clock up to a hundred times faster, but use real disks."""

import math

import pytest

from dwd.model.cluster_version import BRICK_INDEX
from dwd.storage.bricks import calls
from tests.unit.fixtures.storage_node import StorageNode


@pytest.fixture(autouse=True)
def disable_disk_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the disk reply timeout. Tests that need it set it themselves."""
    monkeypatch.setattr(calls, "_REPLY_TIMEOUT_S", math.inf)


@pytest.fixture(params=[BRICK_INDEX - 1, BRICK_INDEX], ids=["scanned", "indexed"])
def both_versions(request, monkeypatch):
    """Run a test on a volume that has not been finalized, and on one with the brick index."""
    monkeypatch.setattr(StorageNode, "version", request.param)
