"""Tests whose body runs in the simulation, as the first thread of a world that is still empty."""

import atexit
import functools
import inspect
import os
import pickle
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

_STORY_LINES = 120


@functools.cache
def _server() -> subprocess.Popen:
    server = subprocess.Popen(
        [sys.executable, "-m", "tests.system_simulation.server"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        cwd=Path(__file__).parents[2],
        env=os.environ | {"PYTHONHASHSEED": "0"},
    )
    atexit.register(server.communicate)
    return server


def breaks(rule: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Like `simulated`, for a test that plants a bug. The run must break this rule."""
    return functools.partial(simulated, expected_rule=rule)


def simulated(test: Callable[..., None], expected_rule: str = "") -> Callable[..., None]:
    """Run a test in a new simulation. It can take parameters, but no fixtures, and may patch anything for good.

    DWFS_TEST_SEED chooses another schedule, and DWFS_TEST_TRACE=1 prints every line of the history.
    """

    @functools.wraps(test)
    def run(**arguments: object) -> None:
        server, seed = _server(), int(os.environ.get("DWFS_TEST_SEED", "0"))
        try:
            pickle.dump((inspect.getfile(test), test.__name__, seed, arguments), server.stdin)
            server.stdin.flush()
            outcome = pickle.load(server.stdout)
        except BaseException:
            server.kill()
            _server.cache_clear()
            raise
        if os.environ.get("DWFS_TEST_TRACE"):
            print(outcome.story(with_details=True))
        elif outcome.rule:
            print(*outcome.story().splitlines()[-_STORY_LINES:], sep="\n")
        if outcome.rule != expected_rule:
            pytest.fail(f"{outcome.rule or 'no rule was broken'}: {outcome.violation}", pytrace=False)

    return pytest.mark.slow(run)
