"""What every test gets: the same examples from hypothesis in every run, and the blame for what it leaves open.

An object that a test forgot to close warns when it is collected, and a warning is an error here: without a collection
after each test, the one that happens to run then would fail in its place. Only where processes and sockets are used:
among thousands of small tests the collections would cost more than they.
"""

import gc
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

# What a failed assertion compared is told for the modules that tests share, too.
pytest.register_assert_rewrite(*(f"tests.{folder.name}" for folder in Path(__file__).parent.iterdir()))

pytest_plugins = [
    "tests.harness.launching",
    "tests.harness.profiling",
    "tests.harness.scheduling",
    "tests.harness.storage",
]

hypothesis.settings.register_profile("same", derandomize=True, deadline=None, database=None)
hypothesis.settings.load_profile("same")

# Set here so that benchmarks and fault scripts, which share the fixtures, keep the real timers.
os.environ.setdefault("DWFS_TEST_SHORT_TIMERS", "0" if os.environ.get("DWFS_TEST_LONG") == "1" else "1")

_WITH_PROCESSES = {"cluster", "integration", "mount", "peers"}


def pytest_collectstart() -> None:
    """Suspend garbage collection while each worker imports the test modules; it would find almost nothing."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Modules and tests stay to the end: else each collection would look at all of them, for a third of a second."""
    gc.freeze()
    gc.enable()


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """Return a directory on a real disk for tests marked `disk`, and pytest's own for all others."""
    if request.node.get_closest_marker("disk") is None:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="dwt-", ignore_cleanup_errors=True) as directory:
        yield Path(directory)


@pytest.fixture(autouse=True)
def collected(request: pytest.FixtureRequest) -> Iterator[None]:
    """Collect what the test left, before the next begins."""
    yield
    if request.node.path.parent.name in _WITH_PROCESSES:
        gc.collect()
