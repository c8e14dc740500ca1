"""The hot paths have not become slower: dwfs beside an empty file system of pyfuse3, in turns.

What is compared is the quickest of many short pieces, each a few milliseconds: whatever else the machine does, some of
them are left alone, on both sides. So a figure is a ratio of two that are near what the code costs. One such ratio
swings by a fifth from run to run, and the mean of them by a twentieth: so all together may lose a quarter of their
speed, and a single path half of it.
"""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import geometric_mean
from typing import Final

import pytest

from tests.mount.empty_file_system import mounted_empty
from tests.mount.volume import Volume

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_FILES: Final = 30
_ROUNDS: Final = 60
_SECONDS_MAX: Final = 40.0  # on a machine that is very busy there are fewer rounds
_BLOCK: Final = bytes(4096)
# Times the time of the empty file system, on 2026-12-26.
_MEASURED: Final = {"create": 2.1, "write": 2.4, "chmod": 4.4, "read": 1.3, "list": 1.8, "rename": 3.0, "unlink": 3.9}
_KEPT_BY_ALL: Final = 0.75  # of that speed
_KEPT_BY_EACH: Final = 0.5


def _create(path: str) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644))


def _write(path: str) -> None:
    descriptor = os.open(path, os.O_WRONLY)
    os.write(descriptor, _BLOCK)
    os.close(descriptor)


def _read(path: str) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    assert len(os.read(descriptor, len(_BLOCK))) == len(_BLOCK)
    os.close(descriptor)


def _list(path: str) -> None:
    with os.scandir(os.path.dirname(path)) as entries:
        assert sum(entry.stat().st_size > 0 for entry in entries) == _FILES


_ACTIONS: Final[dict[str, Callable[[str], None]]] = {
    "create": _create,
    "write": _write,
    "chmod": lambda path: os.chmod(path, 0o600),
    "read": _read,
    "list": _list,
    "rename": lambda path: os.rename(path, f"{path}.renamed"),
    "unlink": lambda path: os.unlink(f"{path}.renamed"),
}


def _round(folder: Path, best: dict[str, float]) -> None:
    """The life of some files."""
    paths = [f"{folder}/file{number}" for number in range(_FILES)]
    for name, action in _ACTIONS.items():
        began = time.perf_counter()
        for path in paths:
            action(path)
        best[name] = min(best.get(name, 1.0), (time.perf_counter() - began) / _FILES)


@pytest.fixture(name="empty")
def mount_empty(tmp_path: Path) -> Iterator[Path]:
    """The file system that dwfs is measured by."""
    with mounted_empty(tmp_path / "empty") as mountpoint:
        yield mountpoint


def test_the_hot_paths_keep_their_speed(volume: Volume, empty: Path) -> None:
    """By how many times the time of the empty one each call may take."""
    ours: dict[str, float] = {}
    least: dict[str, float] = {}
    end = time.monotonic() + _SECONDS_MAX
    for number in range(_ROUNDS):
        if number > 1 and time.monotonic() > end:
            break
        _round(volume.path, ours)
        _round(empty, least)
    ratios = {name: round(ours[name] / least[name], 2) for name in _ACTIONS}
    told = f"times the empty file system's: {ratios}; µs: {_micros(ours)} and {_micros(least)}"
    kept = [_MEASURED[name] / ratio for name, ratio in ratios.items()]
    assert geometric_mean(kept) >= _KEPT_BY_ALL, told
    assert min(kept) >= _KEPT_BY_EACH, told


def _micros(seconds: dict[str, float]) -> dict[str, int]:
    return {name: round(value * 1e6) for name, value in seconds.items()}
