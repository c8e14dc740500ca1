"""A load on the same few names from every mount, whose history must be one that could have happened in some order.

Each name is a register (tests/simulation/linearizability.py). What is in a file that is replaced by renaming another
over it; what is in a file that is written in place, opened and closed each time; whether a name is there, which link
makes and unlink takes away: each of them is one value that all mounts must see change at one moment. Names are changed
for others after a while: a short history is searched quickly.

A change has ended when it is synced: mounts are killed here, and one that has a lease loses what was not (ADR 21).
"""

import errno
import os
import threading
import time
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

import attrs

from dwd.host.durable_files import sync_directory
from tests.cluster.mounted import InDoubt, Journal, Mounted, Violated
from tests.cluster.worker import Worker
from tests.simulation.linearizability import NEVER, Operation, Verdict, judge
from tests.simulation.registers import Act

_ERA_S: Final = 10.0  # how long a name is used
_OF_A_KIND: Final = 2
_REST_S: Final = 0.01  # between two operations of a client
_DIGITS: Final = 12
_SHARED: Final = "registers"
_HELD: Final = "held"
_FREE, _TAKEN = 0, 1


@attrs.define(eq=False)
class Registers:
    """The names, and what was done with them."""

    history: dict[str, list[Operation]] = attrs.field(factory=dict)
    _numbers: "count[int]" = attrs.field(factory=lambda: count(1))
    _began: float = attrs.field(factory=time.monotonic)
    _lock: threading.Lock = attrs.field(factory=threading.Lock)

    def begin(self, root: Path) -> None:
        """Make room for them, where a volume is mounted at `root`, and the file that names of the third kind get."""
        (root / _SHARED).mkdir()
        (root / _SHARED / _HELD).write_bytes(b"held")
        sync_directory(root / _SHARED)

    def draw(self, random: Random) -> str:
        """One of those in use now. Its first letter is its kind: replaced, in place, held."""
        era = int((time.monotonic() - self._began) / _ERA_S)
        return f"{random.choice('rph')}{era}-{random.randrange(_OF_A_KIND)}"

    def fresh(self) -> int:
        """A value that was never written."""
        with self._lock:
            return next(self._numbers)

    def note(self, name: str, operation: Operation) -> None:
        """One more operation has ended, or will never be known to have."""
        with self._lock:
            self.history.setdefault(name, []).append(operation)

    def judge(self, journal: Journal) -> int:
        """Search all histories; violations are written down. Returns how many could not be decided."""
        undecided = 0
        for name, operations in sorted(self.history.items()):
            verdict = judge(operations)
            undecided += verdict is Verdict.UNDECIDED
            if verdict is Verdict.IMPOSSIBLE:
                journal.violated(f"{name}: its {len(operations)} operations fit into no order: {operations}")
        return undecided


@attrs.define(eq=False)
class Client(Worker):
    """One thread that uses them through one mount."""

    mounted: Mounted
    registers: Registers
    random: Random

    def act(self) -> None:
        """Use one of them, and rest."""
        self._use(self.registers.draw(self.random))
        time.sleep(_REST_S)

    def _use(self, name: str) -> None:
        path = self.mounted.path / _SHARED / name
        if name.startswith("h"):
            act = self.random.choice([self._take, self._give, self._look])
            act(path)
        elif self.random.random() < 1 / 2:
            self.read(path)
        elif name.startswith("r"):
            self._replace(path)
        else:
            self._write(path)

    def read(self, path: Path) -> None:
        """What is in it."""
        began = time.monotonic_ns()
        try:
            with self.journal.doing("see", self.mounted, errno.ENOENT):
                text = path.read_bytes()
        except FileNotFoundError:
            text = b""
        except InDoubt:
            return
        if len(text) not in {0, _DIGITS}:
            raise Violated(f"{path}: {len(text)} bytes were read")
        self._done(path, began, Act.GET, int(text or b"0"))

    def check(self, path: Path) -> None:
        """See what has become of it, of whichever kind it is."""
        if path.name.startswith("h"):
            self._look(path)
        else:
            self.read(path)

    def _replace(self, path: Path) -> None:
        value = self.registers.fresh()
        other = path.with_name(f"{value}.new")
        try:
            with self.journal.doing("write", self.mounted):
                _write_durably(other, value)
        except InDoubt:
            return  # nobody has seen it
        began = time.monotonic_ns()
        try:
            with self.journal.doing("replace", self.mounted):
                other.rename(path)
                sync_directory(path.parent)
        except InDoubt:
            self._doubt(path, began, Act.PUT, value)
            return
        self._done(path, began, Act.PUT, None, value)

    def _write(self, path: Path) -> None:
        value, began = self.registers.fresh(), time.monotonic_ns()
        try:
            with self.journal.doing("write in place", self.mounted):
                _write_durably(path, value)
        except InDoubt:
            self._doubt(path, began, Act.PUT, value)
            return
        self._done(path, began, Act.PUT, None, value)

    def _take(self, path: Path) -> None:
        other = path.with_name(_HELD)
        began = time.monotonic_ns()
        try:
            with self.journal.doing("link", self.mounted, errno.EEXIST):
                path.hardlink_to(other)
                sync_directory(path.parent)
        except FileExistsError:
            self._done(path, began, Act.SWAP, _TAKEN, _TAKEN, _FREE)
        except InDoubt:
            self._doubt(path, began, Act.SWAP, _TAKEN, _FREE)
        else:
            self._done(path, began, Act.SWAP, _FREE, _TAKEN, _FREE)

    def _give(self, path: Path) -> None:
        began = time.monotonic_ns()
        try:
            with self.journal.doing("give", self.mounted, errno.ENOENT):
                path.unlink()
                sync_directory(path.parent)
        except FileNotFoundError:
            self._done(path, began, Act.SWAP, _FREE, _FREE, _TAKEN)
        except InDoubt:
            self._doubt(path, began, Act.SWAP, _FREE, _TAKEN)
        else:
            self._done(path, began, Act.SWAP, _TAKEN, _FREE, _TAKEN)

    def _look(self, path: Path) -> None:
        began = time.monotonic_ns()
        try:
            with self.journal.doing("look", self.mounted, errno.ENOENT):
                path.stat()
        except FileNotFoundError:
            self._done(path, began, Act.GET, _FREE)
        except InDoubt:
            return
        else:
            self._done(path, began, Act.GET, _TAKEN)

    def _done(self, path: Path, began: int, act: Act, outcome: int | None, value: int = 0, expected: int = 0) -> None:
        self.registers.note(path.name, Operation(began, time.monotonic_ns(), act, value, expected, outcome))

    def _doubt(self, path: Path, began: int, act: Act, value: int, expected: int = 0) -> None:
        self.registers.note(path.name, Operation(began, NEVER, act, value, expected, None))


def _write_durably(path: Path, value: int) -> None:
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        os.pwrite(descriptor, _text(value), 0)
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def look_once_more(client: Client) -> None:
    """At all registers through one mount, when nothing changes any more."""
    for name in sorted(client.registers.history):
        try:
            client.check(client.mounted.path / _SHARED / name)
        except Violated as violation:
            client.journal.violated(f"{client.name}, at the end: {violation}")


def _text(value: int) -> bytes:
    return b"%0*d" % (_DIGITS, value)


def clients_of(mounts: Sequence[Mounted], registers: Registers, journal: Journal, seed: int) -> list[Client]:
    """One for each mount."""
    return [
        Client(f"c{number}", journal, mounted, registers, Random(f"{seed} c{number}"))
        for number, mounted in enumerate(mounts, 1)
    ]
