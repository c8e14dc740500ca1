"""Mounts on three nodes take turns making changes, and every other mount sees each change immediately."""

import os
import time
from collections.abc import Callable
from itertools import permutations
from pathlib import Path
from typing import Final

import pytest

from tests.cluster.machines import Cluster
from tests.harness.sizes import size

pytestmark = [pytest.mark.long, pytest.mark.mount, pytest.mark.slow]

_ROUNDS: Final = size(3, 10, "DWFS_TEST_PING_PONG")  # per pair


@pytest.fixture(scope="module")
def pairs(shared_clusters: Callable[[], Cluster]) -> list[tuple[Path, Path]]:
    """All ordered pairs of three mounts, each with a warm cache."""
    cluster = shared_clusters()
    cluster.begin(3)
    paths = [machine.mount() for machine in cluster.machines]
    (paths[0] / "d").mkdir()
    (paths[0] / "d/file").write_bytes(b"")
    for path in paths:
        for _ in range(20):
            (path / "d/file").stat()
    return list(permutations(paths, 2))


def test_namespace_changes_are_visible_on_other_mounts_immediately(pairs: list[tuple[Path, Path]]) -> None:
    """Creations, renames and removals show in both lookups and listings."""
    began = time.monotonic()
    for count in range(_ROUNDS):
        for number, (first, second) in enumerate(pairs):
            name = f"r{count}-{number}"
            assert not (second / "d" / name).exists()
            (first / "d" / name).touch()
            assert (second / "d" / name).exists()
            assert sorted(os.listdir(second / "d")) == ["file", name]
            (second / "d" / name).rename(second / "d" / f"{name}-")
            assert (second / "d" / f"{name}-").exists()
            assert not (first / "d" / name).exists()
            (first / "d" / f"{name}-").unlink()
            assert os.listdir(second / "d") == ["file"]
    _print_timing("names", len(pairs), began)


def test_data_is_visible_on_other_mounts_immediately_after_close(pairs: list[tuple[Path, Path]]) -> None:
    """Covers the size, the contents and the mode."""
    began = time.monotonic()
    for count in range(_ROUNDS):
        for number, (first, second) in enumerate(pairs):
            content = b"%d-%d-" % (count, number) + b"z" * (count % 50)
            (first / "d/file").write_bytes(content)
            assert (second / "d/file").stat().st_size == len(content)
            assert (second / "d/file").read_bytes() == content
            (second / "d/file").chmod(0o600 + number)
            assert (first / "d/file").stat().st_mode & 0o777 == 0o600 + number
    _print_timing("bytes", len(pairs), began)


def _print_timing(label: str, pairs: int, began: float) -> None:
    took = time.monotonic() - began
    print(f"{label}: {_ROUNDS * pairs} rounds, {1e3 * took / (_ROUNDS * pairs):.1f} ms each")  # noqa: T201
