"""Mounts on three nodes that look at what another has just done: what one did, every other sees at once, each time."""

import os
import time
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.machines import Cluster
from tests.harness.sizes import size

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_ROUNDS: Final = size(3, 10, "DWFS_TEST_PING_PONG")  # of each pair


@pytest.fixture(scope="module")
def pairs(shared_clusters: Callable[[], Cluster]) -> list[tuple[Path, Path]]:
    """Each mount with each other, in both directions; all of them have looked before."""
    cluster = shared_clusters()
    cluster.begin(3)
    paths = [machine.mount() for machine in cluster.machines]
    (paths[0] / "d").mkdir()
    (paths[0] / "d/file").write_bytes(b"")
    for path in paths:
        for _ in range(20):
            (path / "d/file").stat()
    return list(permutations(paths, 2))


def test_names_are_seen_and_missed_at_once(pairs: list[tuple[Path, Path]]) -> None:
    """Made here, seen there, by name and in the listing; removed there, missed here."""
    began = time.monotonic()
    for count in range(_ROUNDS):
        for number, (here, there) in enumerate(pairs):
            name = f"r{count}-{number}"
            assert not (there / "d" / name).exists()
            (here / "d" / name).touch()
            assert (there / "d" / name).exists()
            assert sorted(os.listdir(there / "d")) == ["file", name]
            (there / "d" / name).rename(there / "d" / f"{name}-")
            assert (there / "d" / f"{name}-").exists()
            assert not (here / "d" / name).exists()
            (here / "d" / f"{name}-").unlink()
            assert os.listdir(there / "d") == ["file"]
    _tell("names", len(pairs), began)


def test_bytes_are_seen_at_once(pairs: list[tuple[Path, Path]]) -> None:
    """Written and closed here, read there: size, content, mode."""
    began = time.monotonic()
    for count in range(_ROUNDS):
        for number, (here, there) in enumerate(pairs):
            content = b"%d-%d-" % (count, number) + b"z" * (count % 50)
            (here / "d/file").write_bytes(content)
            assert (there / "d/file").stat().st_size == len(content)
            assert (there / "d/file").read_bytes() == content
            (there / "d/file").chmod(0o600 + number)
            assert (here / "d/file").stat().st_mode & 0o777 == 0o600 + number
    _tell("bytes", len(pairs), began)


def _tell(what: str, pairs: int, began: float) -> None:
    took = time.monotonic() - began
    print(f"{what}: {_ROUNDS * pairs} rounds, {1e3 * took / (_ROUNDS * pairs):.1f} ms each")  # noqa: T201
