"""A short soak run, and checks that the soak detects corruption and leaks."""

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
from tests.soak.load_process import LoadProcess
from tests.soak.soak import Soak

pytestmark = [pytest.mark.mount, pytest.mark.slow]

_SECONDS: Final = size(5.0, 25.0, "DWFS_TEST_SOAK_S")
_SEED: Final = os.environ.get("DWFS_TEST_SOAK_SEED")


class _SoakWithFaults(Soak):
    """A soak that continues until two faults have happened, however long each of them takes."""

    def _run_faults(self, load: LoadProcess, faults: Faults) -> None:
        super()._run_faults(load, faults)
        while sum(faults.counts.values()) < 2:
            faults.inject_fault(steady=False)
        wait_until(
            lambda: (report := load.status()).violations or report.counts.get("create", 0) > 10, "files are made"
        )


@pytest.mark.long
def test_a_short_soak_finds_nothing(tmp_path: Path) -> None:
    """Each run injects faults from a new seed, which is printed. Data stays correct, and nothing is left over."""
    seed = int(_SEED) if _SEED else secrets.randbelow(1 << 32)
    lines: list[str] = [f"seed {seed}"]
    summary = _SoakWithFaults(seed, _SECONDS, tmp_path, every=size(2, 4), pause=0.05, log=lines.append).run()
    assert not summary.violations, "\n".join([*lines, *summary.violations])
    assert summary.operations["create"] > 10
    assert sum(summary.faults.values()) >= 2
    assert not list(tmp_path.iterdir()), "nothing is left"


@pytest.fixture
def loading(volume: Volume) -> Iterator[LoadProcess]:
    """A paused load that has performed every kind of operation."""
    scratch = volume.root / "scratch"
    scratch.mkdir()
    made = LoadProcess(1, volume.path, scratch, 0.01)

    def is_enough() -> bool:
        counts = made.status().counts
        return counts.get("create", 0) > 20 and counts.get("insert rows", 0) > 2 and counts.get("tar", 0) > 0

    wait_until(is_enough, "every kind of operation has run")
    made.stop()
    yield made
    made.end()


@pytest.mark.long
def test_the_soak_detects_unrecoverable_shard_damage(volume: Volume, loading: LoadProcess) -> None:
    """Three of the six shards of each segment are overwritten, one more than 4+2 tolerates."""
    loading.check()
    assert loading.status().violations == []
    volume.announce("shard|segment|brick")
    volume.remount()
    rng = random.Random(3)
    for path in (volume.data / "bricks").glob("[234]/shards/*/*"):
        path.write_bytes(rng.randbytes(path.stat().st_size))
    loading.check()
    assert any("Input/output error" in violation for violation in loading.status().violations)


def test_the_soak_detects_a_single_changed_byte(volume: Volume, loading: LoadProcess) -> None:
    """The byte is changed through the mount, so only the load's own records can reveal it, and no checksum."""
    loading.stop()
    changed = next(path for path in sorted((volume.path / "small0").glob("f*")) if path.stat().st_size)
    with changed.open("r+b") as file:
        byte = file.read(1)[0]
        file.seek(0)
        file.write(bytes([byte ^ 1]))
    loading.check()
    (violation,) = loading.status().violations
    assert f"{changed}: 1 of " in violation


def test_the_soak_detects_leaks(volume: Volume) -> None:
    """It reports the daemon's descriptors and tasks and the temporary files, and nothing else."""
    gauges = Gauges(volume, volume.data)
    directory = Path(f"/proc/{volume.daemon()}/fd")
    with ExitStack() as held:
        for number in range(20):
            for _ in range(2):
                connection = held.enter_context(socket.socket(socket.AF_UNIX))
                connection.connect(str(volume.data / "dwd.sock"))
            (volume.data / f"left{number}.tmp").touch()
            wait_until(partial(_has_connections, directory, 2 * number + 2), "the daemon has accepted them", 20)
            gauges.take_samples(120.0 * number, 0)
    limits = {name: attrs.evolve(limit, warm_up_s=0.0) for name, limit in LIMITS.items()}
    found = leaks(gauges.measured, limits)
    assert [line.partition(":")[0] for line in found] == ["dwd descriptors", "dwd tasks", "temporary files"], found
    assert gauges.last("dwfs tasks") > 0
    for number in range(20):
        (volume.data / f"left{number}.tmp").unlink()


def _has_connections(directory: Path, minimum: int) -> bool:
    """Return whether a process has at least this many sockets, not counting its listener."""
    found = 0
    for descriptor in directory.iterdir():
        with suppress(FileNotFoundError):
            found += os.readlink(descriptor).startswith("socket:")
    return found > minimum
