"""A disk that fails under a mount is detected by latency or errors and ejected with evidence; data stays intact.

The daemon sees a real disk (tests/mount/bad_disk.py). In production, ejection takes one to ten minutes so that a
transient fault does not cause it; here the daemon runs with shorter time limits. The test controls when latency counts
and when ejection may happen, because on a busy machine the FUSE disk is slow without any fault, and a poll can miss a
state.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from tests.harness.sizes import size
from tests.harness.time_limits import time_limit
from tests.mount.bricks import digest, mismatched_files
from tests.mount.volume import ROOT, Volume, environment, wait_until

pytestmark = pytest.mark.mount
BAD: Final = 7
_DAEMON_WITH_SHORT_LIMITS: Final = """
import sys
from pathlib import Path
from dwd.placement import health
from dwd.storage.bricks import bricks
health.SLOW_HOLD_S, bricks._PERIOD_S = 1.0, 0.25
fault = Path(sys.argv.pop(1))
def peer_medians(latencies):
    if fault.with_name("eject").exists():
        health.SUSPECT_S_MAX = 3.0
    is_slow = fault.exists() and fault.read_text() == "slow"
    return health.peer_medians(latencies) if is_slow else dict.fromkeys(latencies)
bricks.peer_medians = peer_medians
from dwd.cli.main import main
sys.exit(main())
"""


@pytest.fixture(params=["0"])
def faulty_volume(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume], request: pytest.FixtureRequest
) -> tuple[Volume, Path]:
    """A mounted volume on six healthy disks and one faulty disk, and the file that selects the fault.

    The parameter is the number of metadata mirrors. The faulty disk is a separate device, so it becomes the first
    mirror.
    """
    volume = volumes()
    fault = volume.root / "fault"
    volume.data.mkdir()
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    # relative paths, so that the check for leftover processes ignores it
    command = [
        sys.executable,
        "-m",
        "tests.mount.bad_disk",
        "folder",
        "disk",
        "fault",
    ]
    processes.append(subprocess.Popen(command, cwd=volume.root, env=environment()))
    wait_until(lambda: os.path.ismount(volume.root / "disk"), "the disk is mounted", time_limit(20))
    volume.devices.append(volume.root / "disk")
    bricks = [volume.root / f"brick{number}" for number in range(1, BAD)] + [volume.root / "disk" / "brick"]
    brick_options = [argument for brick in bricks for argument in ("--brick", str(brick))]
    options = ["--protection", "4+2", "--metadata-mirrors", request.param, *brick_options]
    with (volume.data / "dwd.log").open("ab") as log:
        command = [
            sys.executable,
            "-c",
            _DAEMON_WITH_SHORT_LIMITS,
            str(fault),
            "serve",
            "--data",
            str(volume.data),
            *options,
        ]
        processes.append(subprocess.Popen(command, cwd=ROOT, env=environment(), stdout=log, stderr=log))
    wait_until(volume.find_daemon, "the daemon serves", time_limit(40))
    volume.mount()
    return volume, fault


def _bad_brick_row(volume: Volume) -> dict[str, Any]:
    """Return the `brick ls` row of the faulty brick."""
    rows = volume.request("brick ls")["bricks"]
    row: dict[str, Any] = next(row for row in rows if row["id"] == BAD)
    return row


def _make_files(directory: Path) -> dict[Path, str]:
    """Create files with one segment each, so that they are spread over all bricks."""
    rng, made = random.Random(7), dict[Path, str]()
    for number in range(size(20, 40)):
        path = directory / f"file{number}"
        with path.open("wb") as file:
            file.write(rng.randbytes(150_000))
            file.flush()
            os.fsync(file.fileno())
        made[path] = digest(path)
    return made


@pytest.mark.slow
@pytest.mark.parametrize(("fault_kind", "evidence"), [("slow", "ms per operation for"), ("eio", "3 errors within")])
@pytest.mark.long
def test_a_slow_or_failing_disk_is_ejected(fault_kind: str, evidence: str, faulty_volume: tuple[Volume, Path]) -> None:
    """It is first suspected and then ejected, with evidence. Reads stay correct while its shards are migrated."""
    volume, fault = faulty_volume
    files = _make_files(volume.path)
    assert _bad_brick_row(volume)["shards"] > 10
    fault.write_text(fault_kind)
    seen: list[tuple[str, str, str]] = []

    def is_ejected() -> bool:
        assert mismatched_files(files) == []
        row = _bad_brick_row(volume)
        seen.append((row["state"], row["standing"], row["evidence"]))
        if row["state"] == "suspected":
            fault.with_name("eject").touch()
        return bool(row["standing"] == "ejected")

    wait_until(is_ejected, "the disk is ejected", 60)
    suspected = [text for state, admin_state, text in seen if (state, admin_state) == ("suspected", "active")]
    assert suspected, seen
    assert all(evidence in text for text in (*suspected, seen[-1][2]))
    assert any(f"brick {BAD} " in problem and evidence in problem for problem in volume.request("status")["problems"])
    wait_until(lambda: _bad_brick_row(volume)["shards"] == 0, "its shards are migrated", 120)
    new = volume.path / "new"
    new.write_bytes(b"life goes on" * 100_000)
    files[new] = digest(new)
    volume.remount()
    assert mismatched_files(files) == []
    volume.assert_fsck_clean()


@pytest.mark.slow
@pytest.mark.parametrize("faulty_volume", [pytest.param("0", marks=pytest.mark.long), "1"], indirect=True)
@pytest.mark.long
def test_a_hung_disk_does_not_stall_the_daemon(
    faulty_volume: tuple[Volume, Path], processes: list[subprocess.Popen[bytes]], request: pytest.FixtureRequest
) -> None:
    """Admin commands, reads and writes continue, and the brick is online again when the disk recovers."""
    volume, _ = faulty_volume
    files = _make_files(volume.path)
    wait_until(lambda: not volume.request("status")["problems"], "the metadata is mirrored", 60)
    volume.announce("lost the metadata mirror on brick 7; the log continues without it")
    disk = processes[0]
    request.addfinalizer(lambda: os.kill(disk.pid, signal.SIGCONT))
    os.kill(disk.pid, signal.SIGSTOP)
    began = time.monotonic()
    poll_times = []
    while _bad_brick_row(volume)["state"] != "faulted":
        poll_times.append(time.monotonic() - began)
        assert poll_times[-1] < 60
        (volume.path / "changed").write_text(str(poll_times[-1]))  # forces a write to the mirror
        assert volume.request("status")["pid"] == volume.daemon()
        assert time.monotonic() - began - poll_times[-1] < size(20, 5)
        time.sleep(0.1)
    assert mismatched_files(files) == []
    new = volume.path / "new"
    new.write_bytes(b"life goes on" * 100_000)
    files[new] = digest(new)
    assert "has not responded for" in _bad_brick_row(volume)["evidence"]
    os.kill(disk.pid, signal.SIGCONT)
    wait_until(lambda: _bad_brick_row(volume)["state"] == "online", "the disk is back", 60)
    assert mismatched_files(files) == []
