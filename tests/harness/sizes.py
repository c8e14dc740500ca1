"""Select between the short sizes of the default run and the full sizes of `scripts/test --long`."""

import os
from collections.abc import Iterable
from typing import Final, TypeVar

LONG: Final = os.environ.get("DWFS_TEST_LONG") == "1"

_Size = TypeVar("_Size", int, float)


def size(short: _Size, full: _Size, variable: str | None = None) -> _Size:
    """Return the size for this run. The environment variable, if named and set, overrides both sizes."""
    if variable is not None and variable in os.environ:
        return type(full)(os.environ[variable])
    return full if LONG else short


def sampled(values: Iterable[object], every: int) -> list[object]:
    """Return test parameters of which the default run takes one in `every`; the others are marked `long`."""
    import pytest  # noqa: PLC0415 - workload processes import this module, and must start quickly

    return [
        pytest.param(value, marks=[pytest.mark.long] if index % every else []) for index, value in enumerate(values)
    ]
