"""No default test puts an upper limit on real time or CPU time."""

from pathlib import Path

import pytest

from tests.architecture.speed_dependence import speed_dependent_lines

_TESTS = Path(__file__).parents[1]


def test_no_default_test_depends_on_the_speed_of_the_machine():
    found = [
        f"{path.relative_to(_TESTS)}:{line}"
        for path in sorted(_TESTS.rglob("test_*.py"))
        for line in speed_dependent_lines(path.read_text(encoding="utf-8"))
    ]
    assert not found, "assert the cause, use the virtual_clock fixture or time_limit(), or mark the test long"


@pytest.mark.parametrize(
    "statement",
    [
        "assert time.monotonic() - began < 5",
        "assert 5 >= time.process_time() - began",
        "assert 0.3 <= trio.current_time() - began < 0.8",
        "took = timed(work); assert took < LIMIT_S",
        "mock_clock.rate = 100",
        "assert in_some_attempt(attempt)",
    ],
)
def test_a_dependence_is_detected_unless_the_test_is_long(statement):
    source = f"async def test_it():\n    {statement}"
    assert speed_dependent_lines(source) == [2]
    assert speed_dependent_lines(f"@pytest.mark.long\n{source}") == []
    assert speed_dependent_lines(f"pytestmark = [pytest.mark.long]\n{source}") == []


@pytest.mark.parametrize(
    "statement",
    [
        "assert time.monotonic() - began > 5",
        "assert time.monotonic() - began < time_limit(5)",
        "assert trio.current_time() - began < 5",
    ],
)
def test_lower_limits_long_run_limits_and_virtual_time_are_allowed(statement):
    assert speed_dependent_lines(f"async def test_it(virtual_clock):\n    {statement}") == []
