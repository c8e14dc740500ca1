"""The power goes under a mount, its daemon and a load: what was fsynced is there afterwards, and the volume is sound.

The disk is tests/power_cuts/volatile_disk.py: the data folder and all bricks lie on it. tests/power_cuts tries every
cut of what it records; this one tries some cuts of everything together.
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator

import pytest

from tests.harness.sizes import size
from tests.mount import crash_load
from tests.mount.crash_load import Board
from tests.mount.test_killed_daemon import Load
from tests.mount.volume import Volume, dwfs, environment, run, wait_until, wait_until_ended

pytestmark = [pytest.mark.mount, pytest.mark.slow]
_CUTS = size(1, 3, "DWFS_TEST_CUTS")
_NOTHING_IS_KEPT = 2  # the seed of a disk that holds nothing but what was synced


class PoweredVolume:
    """A volume on a disk whose power can go, and come back."""

    def __init__(self, volume: Volume, seed: int, *, lying: bool = False) -> None:
        self.volume = volume
        self.disk = volume.root / "disk"
        self.disk.mkdir()
        volume.data = self.disk / "data"
        volume.devices.append(self.disk)
        self._words = [str(seed), *(["lying"] if lying else [])]
        self._lives = 0
        (volume.root / "left0").mkdir()
        self._process = self._power_on()

    def _power_on(self) -> "subprocess.Popen[bytes]":
        words = [f"left{self._lives}", "disk", f"left{self._lives + 1}", *self._words]
        command = [sys.executable, "-m", "tests.power_cuts.volatile_disk", *words]
        process = subprocess.Popen(command, cwd=self.volume.root, env=environment())
        wait_until(lambda: os.path.ismount(self.disk), "the disk is mounted", 20)
        return process

    def cut(self) -> None:
        """The power goes, and nothing of ours outlives it."""
        mount, daemon = self.volume.mounts.pop(0), self.volume.daemon()
        self._process.send_signal(signal.SIGUSR1)
        left = self.volume.root / f"left{self._lives + 1}"
        wait_until(left.exists, "the disk has lost its power", 60)
        for pid in (mount.pid, daemon):
            os.kill(pid, signal.SIGKILL)
            wait_until_ended(pid)
        dwfs("umount", mount.path)

    def power_on(self) -> None:
        """What is left of the disk is there again."""
        run("umount", self.disk)
        self._process.wait(20)
        self._lives += 1
        self._process = self._power_on()
        self.volume.mount()

    def wait(self) -> None:
        """Until the last disk has been unmounted."""
        self._process.wait(20)


@pytest.fixture
def ended() -> Iterator[list[PoweredVolume]]:
    """Those whose disk must have ended after its volume."""
    made: list[PoweredVolume] = []
    yield made
    for one in made:
        one.wait()


@pytest.mark.parametrize("seed", range(_CUTS))
def test_power_goes_under_a_load(seed: int, ended: list[PoweredVolume], volumes: Callable[[], Volume]) -> None:
    """Four processes create, write, rename, remove and fsync; then nothing that is not on the disk is left."""
    volume = volumes()
    powered = PoweredVolume(volume, seed)
    ended.append(powered)
    problems = _lose_power(powered, seed)
    assert not problems, "\n".join(problems[:20])
    volume.assert_sound()


@pytest.mark.long
def test_a_disk_that_lies_is_seen(ended: list[PoweredVolume], volumes: Callable[[], Volume]) -> None:
    """The same load finds what is lost on a disk that does nothing when it is asked to sync."""
    powered = PoweredVolume(volumes(), _NOTHING_IS_KEPT, lying=True)
    ended.append(powered)
    assert _lose_power(powered, 1)


def _lose_power(powered: PoweredVolume, seed: int) -> list[str]:
    """Under a load that has been promised something; what of it is not there afterwards."""
    volume = powered.volume
    for pattern in ("Input/output error", "there is no power", "Traceback", "ERROR"):
        volume.announce(pattern)
    volume.mount("--bricks", "2", "--protection", "Replica2")
    board = volume.root / "board"
    board.write_bytes(bytes(crash_load.BOARD_BYTES))
    load = Load(volume, Board(board))
    try:
        load.start(1000 * seed)
        time.sleep(random.Random(seed).uniform(1, 3))
        load.wait_until_busy(since_done=0, since_promises=10)
        powered.cut()
        load.finish()
    finally:
        for process in load.processes:
            process.kill()
            process.wait(60)
        load.board.close()
    powered.power_on()
    gone = [f"{load.folder(slot)} is gone" for slot in range(len(load.processes)) if not load.folder(slot).is_dir()]
    if gone:
        return gone
    verdicts = load.check(everything=False)
    assert sum(verdict.promises for verdict in verdicts) > 10
    return [problem for verdict in verdicts for problem in verdict.problems]
