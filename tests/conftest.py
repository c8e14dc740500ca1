"""What every test gets: the same examples from hypothesis in every run, and the blame for what it leaves open.

An object that a test forgot to close warns when it is collected, and a warning is an error here: without a collection
after each test, the one that happens to run then would fail in its place. Only where processes and sockets are used:
among thousands of small tests the collections would cost more than they.
"""

import gc
from collections.abc import Iterator
from pathlib import Path

import hypothesis
import pytest

# What a failed assertion compared is told for the modules that tests share, too.
pytest.register_assert_rewrite(*(f"tests.{folder.name}" for folder in Path(__file__).parent.iterdir()))

hypothesis.settings.register_profile("same", derandomize=True, deadline=None, database=None)
hypothesis.settings.load_profile("same")

_WITH_PROCESSES = {"cluster", "integration", "mount", "peers"}


def pytest_collection_finish() -> None:
    """Modules and tests stay to the end: else each collection would look at all of them, for a third of a second."""
    gc.freeze()


@pytest.fixture(autouse=True)
def collected(request: pytest.FixtureRequest) -> Iterator[None]:
    """Collect what the test left, before the next begins."""
    yield
    if request.node.path.parent.name in _WITH_PROCESSES:
        gc.collect()
