"""Shared test setup: deterministic Hypothesis examples, and garbage collection after each test.

An object that a test leaves open warns when it is collected, and warnings are errors here. Without a collection after
each test, an unrelated later test would fail instead. Only directories whose tests use processes and sockets are
collected; for thousands of small tests, the collections would take longer than the tests.
"""

import gc
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import hypothesis
import pytest

from dwd.model.database_url import METADATA_VARIABLE

_LONG = os.environ.get("DWFS_TEST_LONG") == "1"

# Rewrite assertions in shared helper modules too, so that failures show the compared values.
pytest.register_assert_rewrite(*(f"tests.{directory.name}" for directory in Path(__file__).parent.iterdir()))

pytest_plugins = [
    "tests.harness.isolation",
    "tests.harness.launching",
    "tests.harness.no_skips",
    "tests.harness.profiling",
    "tests.harness.resuming",
    "tests.harness.scheduling",
    "tests.harness.storage",
    "tests.harness.tiers",
]

hypothesis.settings.register_profile(
    "same",
    derandomize=True,
    deadline=None,
    database=None,
    max_examples=100 if _LONG else 30,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("same")

# Set here so that benchmarks and fault scripts, which share the fixtures, keep the real timers.
os.environ.setdefault("DWFS_TEST_SHORT_TIMERS", "0" if _LONG else "1")

_WITH_PROCESSES = {"cluster", "integration", "mount", "peers"}


def pytest_collectstart() -> None:
    """Suspend garbage collection while each worker imports the test modules; it would find almost nothing."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Freeze modules and test items, or each later collection would spend a third of a second scanning them."""
    gc.freeze()
    gc.set_threshold(10_000)  # the simulators allocate many objects and few cycles
    gc.enable()


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Return a directory on a real disk for tests marked `disk`, and pytest's own for all others."""
    if request.node.get_closest_marker("disk") is None:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="dwt-", ignore_cleanup_errors=True) as directory:
        yield Path(directory)


@pytest.fixture(autouse=True, scope="session")
def keep_core_limit() -> Iterator[None]:
    """Keep a test that unlocks a volume in this process from lowering the hard limit of all later daemons."""
    with patch("dwd.daemon.unlocking.resource"):
        yield


@pytest.fixture(autouse=True)
def collect_garbage(request: pytest.FixtureRequest) -> Iterator[None]:
    """Collect the test's garbage before the next test starts."""
    yield
    os.environ.pop(METADATA_VARIABLE, None)  # a command that ran in this process sets it for its daemon
    if request.node.path.parent.name in _WITH_PROCESSES:
        gc.collect()
