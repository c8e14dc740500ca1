"""Finds the usual ways in which the source of a default test depends on the machine's speed."""

import ast
import re
from collections.abc import Iterator
from typing import Final

_REAL_CLOCK: Final = r"\b(monotonic|perf_counter|process_time|thread_time)(_ns)?\(\) - |\btimed\("
_ANY_CLOCK: Final = _REAL_CLOCK + r"|\bcurrent_time\(\) - "
_FAST_CLOCK: Final = r"clock\.rate = (?!0|1\b)"
_REPEATED: Final = r"\bin_some_attempt\("
_HINTS: Final = ("() - ", "timed(", "clock.rate", "in_some_attempt(")  # other modules are not parsed


def speed_dependent_lines(source: str) -> list[int]:
    """Return the lines outside long tests that limit real time, speed up a clock, or repeat a timed attempt."""
    if not any(hint in source for hint in _HINTS):
        return []
    body = ast.parse(source).body
    marks = [ast.unparse(node) for node in body if isinstance(node, ast.Assign)]
    if any(mark.startswith("pytestmark") and "mark.long" in mark for mark in marks):
        return []
    lines, found = source.split("\n"), set[int]()
    for function in body:
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef) and not _is_long(function):
            numbers = range(function.lineno, function.end_lineno + 1)
            found.update(number for number in numbers if re.search(f"{_FAST_CLOCK}|{_REPEATED}", lines[number - 1]))
            if any(re.search(_ANY_CLOCK, lines[number - 1]) for number in numbers):
                found.update(_upper_limits(function))
    return sorted(found)


def _is_long(function) -> bool:
    return "pytest.mark.long" in map(ast.unparse, function.decorator_list)


def _upper_limits(function) -> Iterator[int]:
    # Only a test's own arguments show which clock trio uses.
    is_real = function.name.startswith("test_") and "_clock" not in ast.unparse(function.args)
    elapsed = _ANY_CLOCK if is_real and isinstance(function, ast.AsyncFunctionDef) else _REAL_CLOCK
    for node in ast.walk(function):
        if isinstance(node, ast.Assign) and re.search(elapsed, ast.unparse(node.value)):
            elapsed += "".join(rf"|\b{target.id}\b" for target in node.targets if isinstance(target, ast.Name))
    for node in ast.walk(function):
        if isinstance(node, ast.Compare):
            for smaller, larger in _inequalities(node):
                if re.search(elapsed, smaller) and not re.search(r"\btime_limit\(|\bHANG_S\b", larger):
                    yield node.lineno


def _inequalities(compare: ast.Compare) -> Iterator[tuple[str, str]]:
    operands = [ast.unparse(operand) for operand in (compare.left, *compare.comparators)]
    for left, operator, right in zip(operands, compare.ops, operands[1:], strict=False):
        if isinstance(operator, ast.Lt | ast.LtE):
            yield left, right
        elif isinstance(operator, ast.Gt | ast.GtE):
            yield right, left
