"""Processes that run the crash load on a mount."""

import subprocess
import sys
from pathlib import Path

import attrs

from tests.mount import crash_load
from tests.mount.crash_load import Board, Verdict
from tests.mount.volume import Volume, environment, wait_until

_WORKERS = 4


@attrs.define(eq=False)
class Load:
    """Crash load workers on one mount, with their journals outside it."""

    volume: Volume
    board: Board
    processes: list[subprocess.Popen[bytes]] = attrs.field(factory=list)

    def start(self, seed: int) -> None:
        """Start all workers."""
        for slot in range(_WORKERS):
            argv = [
                sys.executable,
                crash_load.__file__,
                self.directory(slot),
                self.journal(slot),
                self.volume.root / "board",
            ]
            self.processes.append(subprocess.Popen([*map(str, argv), str(slot), str(seed + slot)], env=environment()))

    def directory(self, slot: int) -> Path:
        """Return a worker's directory on the mount."""
        return self.volume.root / "mnt" / f"w{slot}"

    def journal(self, slot: int) -> Path:
        """Return the path of a worker's journal, which is outside the mount."""
        return self.volume.root / f"journal{slot}"

    @property
    def in_flight(self) -> int:
        """The number of operations that have started and not returned."""
        return sum(started - ended for started, ended, _, _ in map(self.board.slot, range(_WORKERS)))

    @property
    def done(self) -> int:
        """The number of operations that have returned."""
        return sum(self.board.slot(number)[1] for number in range(_WORKERS))

    @property
    def promises(self) -> int:
        """The number of fsyncs and O_SYNC writes that have returned."""
        return sum(self.board.slot(number)[2] for number in range(_WORKERS))

    def wait_until_busy(self, *, since_done: int, since_promises: int) -> None:
        """Wait until the workers have progressed and fsynced beyond these counts, and an operation is in flight."""
        slots = range(_WORKERS)
        wait_until(lambda: all(self.board.slot(number)[1] for number in slots), "every worker has begun", 60)
        wait_until(lambda: self.done > since_done + 20, "the workers make progress", 30)
        wait_until(lambda: self.promises > since_promises, "something more has been fsynced", 30)
        wait_until(lambda: self.in_flight > 0, "an operation is in flight", 30)

    def finish(self) -> None:
        """Let each worker finish its operation and exit. A worker that hangs fails the test."""
        self.board.stop()
        codes = [process.wait(60) for process in self.processes]
        assert codes == [0] * _WORKERS

    def check(self, *, everything: bool) -> list[Verdict]:
        """Check each worker's files against its journal."""
        return [
            crash_load.check(self.directory(slot), self.journal(slot), slot, everything=everything)
            for slot in range(_WORKERS)
        ]
