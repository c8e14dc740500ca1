"""The soak in brief, and that it can fail: damage is seen, and what leaks is."""

import os
import random
import secrets
import socket
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import pytest

from tests.harness.sizes import size
from tests.mount.volume import Volume, wait_until
from tests.soak.faults import Faults
from tests.soak.gauges import LIMITS, Gauges
from tests.soak.leaks import leaks
from tests.soak.loading import Loading
from tests.soak.soak import Soak

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_SECONDS: Final = size(5.0, 25.0, "DWFS_TEST_SOAK_S")
_SEED: Final = os.environ.get("DWFS_TEST_SOAK_SEED")


class _SoakWithFaults(Soak):
    """A soak that continues until two faults have happened, however long each of them takes."""

    def _suffer(self, loading: Loading, faults: Faults) -> None:
        super()._suffer(loading, faults)
        while sum(faults.counts.values()) < 2:
            faults.strike(steady=False)
        wait_until(lambda: (told := loading.tell()).violations or told.counts.get("create", 0) > 10, "files are made")


def test_a_short_soak_finds_nothing(tmp_path: Path) -> None:
    """Faults drawn by a new seed each time, and printed; all bytes right, nothing left when all is removed."""
    seed = int(_SEED) if _SEED else secrets.randbelow(1 << 32)
    said: list[str] = [f"seed {seed}"]
    summary = _SoakWithFaults(seed, _SECONDS, tmp_path, every=size(2, 4), pause=0.05, say=said.append).run()
    assert not summary.violations, "\n".join([*said, *summary.violations])
    assert summary.operations["create"] > 10
    assert sum(summary.faults.values()) >= 2
    assert not list(tmp_path.iterdir()), "nothing is left"


@pytest.fixture
def loading(volume: Volume) -> Iterator[Loading]:
    """A load that has done something of everything, and stands still."""
    scratch = volume.root / "scratch"
    scratch.mkdir()
    made = Loading(1, volume.path, scratch, 0.01)

    def is_enough() -> bool:
        counts = made.tell().counts
        return counts.get("create", 0) > 20 and counts.get("insert rows", 0) > 2 and counts.get("tar", 0) > 0

    wait_until(is_enough, "a bit of everything is done")
    made.stop()
    yield made
    made.end()


@pytest.mark.long
def test_damage_below_the_mount_is_seen(volume: Volume, loading: Loading) -> None:
    """Nothing is wrong; then three of six shards of each segment are garbage, one more than may be lost."""
    loading.check()
    assert loading.tell().violations == []
    volume.announce("shard|segment|brick")
    volume.remount()
    chance = random.Random(3)
    for path in (volume.data / "bricks").glob("[123]/shards/*/*"):
        path.write_bytes(chance.randbytes(path.stat().st_size))
    loading.check()
    assert any("Input/output error" in violation for violation in loading.tell().violations)


def test_one_byte_that_differs_is_seen(volume: Volume, loading: Loading) -> None:
    """Somebody else changes it, through the mount, so that no checksum knows better than the books."""
    loading.stop()
    changed = next(path for path in sorted((volume.path / "small0").glob("f*")) if path.stat().st_size)
    with changed.open("r+b") as file:
        byte = file.read(1)[0]
        file.seek(0)
        file.write(bytes([byte ^ 1]))
    loading.check()
    (violation,) = loading.tell().violations
    assert f"{changed}: 1 of " in violation


def test_what_leaks_is_seen(volume: Volume) -> None:
    """Descriptors and tasks of the daemon, and temporary files; nobody else is accused."""
    gauges = Gauges(volume, volume.data)
    folder = Path(f"/proc/{volume.daemon()}/fd")
    with ExitStack() as held:
        for number in range(20):
            for _ in range(2):
                connection = held.enter_context(socket.socket(socket.AF_UNIX))
                connection.connect(str(volume.data / "dwd.sock"))
            (volume.data / f"left{number}.tmp").touch()
            wait_until(partial(_has_connections, folder, 2 * number + 2), "the daemon has accepted them", 20)
            gauges.look(120.0 * number, 0)
    limits = {name: attrs.evolve(limit, warm_up_s=0.0) for name, limit in LIMITS.items()}
    found = leaks(gauges.measured, limits)
    assert [line.partition(":")[0] for line in found] == ["dwd descriptors", "dwd tasks", "temporary files"], found
    assert gauges.last("dwfs tasks") > 0
    for number in range(20):
        (volume.data / f"left{number}.tmp").unlink()


def _has_connections(folder: Path, least: int) -> bool:
    """Sockets among a process's descriptors, the one that listens left out."""
    found = 0
    for descriptor in folder.iterdir():
        with suppress(FileNotFoundError):
            found += os.readlink(descriptor).startswith("socket:")
    return found > least
