"""Clocks here run up to a hundred times as fast, and the real disks under them do not."""

import math

import pytest

from dwd.bricks import calls


@pytest.fixture(autouse=True)
def disks_have_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Unless a test says otherwise."""
    monkeypatch.setattr(calls, "_ANSWER_S_MAX", math.inf)
