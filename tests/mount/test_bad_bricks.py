"""A disk that turns bad under a mount: found by its latency or its errors, given up with evidence; bytes stay right.

The disk is real to the daemon (tests/mount/bad_disk.py). What takes a minute or ten by the clock, so that a bad moment
ejects nobody, takes seconds here: the daemon is started with shorter time limits. The test decides when latency counts
and when ejection may happen: on a busy machine the FUSE disk is slow without any fault, and a poll can miss a state.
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
from tests.mount.bricks import digest, wrong
from tests.mount.volume import ROOT, Volume, environment, wait_until

pytestmark = pytest.mark.mount
BAD: Final = 7
_QUICK: Final = """
import sys
from pathlib import Path
from dwd.placement import health
from dwd.bricks import bricks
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
def turn(
    processes: list[subprocess.Popen[bytes]], volumes: Callable[[], Volume], request: pytest.FixtureRequest
) -> tuple[Volume, Path]:
    """A mounted volume on six disks and one that can go bad, and the file that says how bad it is.

    The parameter is how many mirrors of the metadata there are; the bad disk, which is another device, is the first.
    """
    volume = volumes()
    fault = volume.root / "fault"
    volume.data.mkdir()
    for name in ("folder", "disk"):
        (volume.root / name).mkdir()
    command = [sys.executable, "-m", "tests.mount.bad_disk", "folder", "disk", "fault"]  # no name of ours in them
    processes.append(subprocess.Popen(command, cwd=volume.root, env=environment()))
    wait_until(lambda: os.path.ismount(volume.root / "disk"), "the disk is mounted", 20)
    volume.devices.append(volume.root / "disk")
    bricks = [volume.root / f"brick{number}" for number in range(1, BAD)] + [volume.root / "disk" / "brick"]
    words = [word for brick in bricks for word in ("--brick", str(brick))]
    options = ["--protection", "4+2", "--metadata-mirrors", request.param, *words]
    with (volume.data / "dwd.log").open("ab") as log:
        command = [sys.executable, "-c", _QUICK, str(fault), "serve", "--data", str(volume.data), *options]
        processes.append(subprocess.Popen(command, cwd=ROOT, env=environment(), stdout=log, stderr=log))
    wait_until(volume.find_daemon, "the daemon serves", 40)
    volume.mount()
    return volume, fault


def _bad(volume: Volume) -> dict[str, Any]:
    """The row of the bad brick."""
    rows = volume.ask("brick ls")["bricks"]
    row: dict[str, Any] = next(row for row in rows if row["id"] == BAD)
    return row


def _make_files(folder: Path) -> dict[Path, str]:
    """Each in a segment of its own, and so spread over all bricks."""
    chance, made = random.Random(7), dict[Path, str]()
    for number in range(size(20, 40)):
        path = folder / f"file{number}"
        with path.open("wb") as file:
            file.write(chance.randbytes(150_000))
            file.flush()
            os.fsync(file.fileno())
        made[path] = digest(path)
    return made


@pytest.mark.slow
@pytest.mark.parametrize(("how", "evidence"), [("slow", "ms per operation for"), ("eio", "3 errors within")])
def test_a_disk_that_turns_bad_is_given_up(how: str, evidence: str, turn: tuple[Volume, Path]) -> None:
    """Suspected, then ejected, each with the evidence; every byte reads right all the while, and moves elsewhere."""
    volume, fault = turn
    files = _make_files(volume.path)
    assert _bad(volume)["shards"] > 10
    fault.write_text(how)
    seen: list[tuple[str, str, str]] = []

    def is_ejected() -> bool:
        assert wrong(files) == []
        row = _bad(volume)
        seen.append((row["state"], row["standing"], row["evidence"]))
        if row["state"] == "suspected":
            fault.with_name("eject").touch()
        return bool(row["standing"] == "ejected")

    wait_until(is_ejected, "the disk is ejected", 60)
    suspected = [text for state, standing, text in seen if (state, standing) == ("suspected", "active")]
    assert suspected, seen
    assert all(evidence in text for text in (*suspected, seen[-1][2]))
    assert any(f"brick {BAD} " in problem and evidence in problem for problem in volume.ask("status")["problems"])
    wait_until(lambda: _bad(volume)["shards"] == 0, "its shards are elsewhere", 120)
    new = volume.path / "new"
    new.write_bytes(b"life goes on" * 100_000)
    files[new] = digest(new)
    volume.remount()
    assert wrong(files) == []
    volume.assert_sound()


@pytest.mark.slow
@pytest.mark.parametrize("turn", [pytest.param("0", marks=pytest.mark.long), "1"], indirect=True)
def test_a_disk_that_hangs_stalls_nobody(
    turn: tuple[Volume, Path], processes: list[subprocess.Popen[bytes]], request: pytest.FixtureRequest
) -> None:
    """No call to it returns any more: the daemon answers, files are read and written; it is back when the disk is."""
    volume, _ = turn
    files = _make_files(volume.path)
    wait_until(lambda: not volume.ask("status")["problems"], "the metadata is mirrored", 60)
    volume.announce("lost the metadata mirror on brick 7; the log continues without it")
    disk = processes[0]
    request.addfinalizer(lambda: os.kill(disk.pid, signal.SIGCONT))
    os.kill(disk.pid, signal.SIGSTOP)
    began = time.monotonic()
    asked = []
    while _bad(volume)["state"] != "faulted":
        asked.append(time.monotonic() - began)
        assert asked[-1] < 60
        (volume.path / "changed").write_text(str(asked[-1]))  # which the mirror has to hear of
        assert volume.ask("status")["pid"] == volume.daemon()
        assert time.monotonic() - began - asked[-1] < size(20, 5)
        time.sleep(0.1)
    assert wrong(files) == []
    new = volume.path / "new"
    new.write_bytes(b"life goes on" * 100_000)
    files[new] = digest(new)
    assert "has not responded for" in _bad(volume)["evidence"]
    os.kill(disk.pid, signal.SIGCONT)
    wait_until(lambda: _bad(volume)["state"] == "online", "the disk is back", 60)
    assert wrong(files) == []
