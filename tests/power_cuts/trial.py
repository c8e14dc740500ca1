"""One trial: record a daemon at work, then cut its power at every moment, and judge what a start makes of it."""

import os
import random
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final

import attrs

from dwd.daemon.config import ServeOptions
from dwd.host.key_source import KeySource
from dwd.model.errors import DwError
from dwd.model.invariants import InvariantViolated
from tests.integration.daemon import PROJECT, Daemon
from tests.power_cuts.acts import ACTS, Act
from tests.power_cuts.cutting import Debt, survey, walk
from tests.power_cuts.disk import Choice, VolatileDisk
from tests.power_cuts.driving import Driver
from tests.power_cuts.operations import Expected
from tests.power_cuts.recording import Change, Mark, Recorder, interposer
from tests.power_cuts.restarting import Shown, restart

ENCRYPTED_VARIABLE: Final = "DWFS_TEST_CUTS_ENCRYPTED"
_KEY: Final = KeySource(command=f"echo {'5a' * 32}")
_START_S_MAX: Final = 120.0  # many run side by side, and each is recorded

Work = Callable[[Driver], None]


@attrs.frozen
class Loss:
    """A cut after which the volume was not what it should be."""

    after: str  # the change that came just before
    issued: int  # how many operations
    choice: Choice
    what: str


@attrs.define
class Outcome:
    """Of one trial, or of several together."""

    moments: int = 0
    images: int = 0  # that were looked at; those that are alike are tried once
    restarts: int = 0
    losses: list[Loss] = attrs.Factory(list)
    sequences: int = 0

    def add(self, other: "Outcome") -> None:
        """Count another one's with ours."""
        self.moments += other.moments
        self.images += other.images
        self.restarts += other.restarts
        self.losses += other.losses
        self.sequences += other.sequences


def judge(
    disks: tuple[VolatileDisk, VolatileDisk],
    notes: Sequence[Change | Mark],
    image: Path,
    seed: int,
    restarts_max: int | None,
    judged: Callable[[Debt], str | None],
    *,
    every: int = 1,
) -> Outcome:
    """Make an image of every cut of a recording, and let each be judged, until one has lost something.

    Both disks are as the recording found them.
    """
    cuts = survey(disks[0], notes, seed, every)
    if restarts_max is not None:
        cuts.keep(restarts_max, seed)
    outcome = Outcome(cuts.moments, cuts.images)
    laid: dict[str, int] = {}
    for step in walk(disks[1], notes, seed, every):
        debt = cuts.debts.pop(step.digest, None)
        if debt is None:
            continue
        disks[1].lay_out(step.choice, image, laid)
        outcome.restarts += 1
        what = judged(debt)
        if what is not None:
            outcome.losses.append(Loss(step.after, debt.issued, step.choice, what))
            break
    return outcome


class _Recorded(Daemon):
    """What it prints is no part of its disk."""

    @property
    def log_path(self) -> Path:
        return self.data.parents[1] / "log"


@attrs.define
class Trial:
    """A volume in FOLDER/disk, and what cuts leave of it in FOLDER/image, one after the other."""

    folder: Path
    seed: int = 0
    bricks: int = 1
    protection: str = "None"
    mirrors: int | None = None
    restarts_max: int | None = None  # of all images so many, from every kind of moment
    every: int = 1  # one moment in so many is cut
    somebody_makes_it: bool = False  # the data folder, and does not sync its name
    unsynced: str = ""  # syncs of paths that match this pattern are as if they had never been asked for
    encrypted: bool = attrs.Factory(lambda: os.environ.get(ENCRYPTED_VARIABLE) == "1")  # and compressed
    expected: Expected = attrs.Factory(Expected)
    _owed: Debt = attrs.field(factory=lambda: Debt(0, 0), init=False)

    def prepare(self, work: Work) -> None:
        """Let a daemon live that nobody records, and end it."""
        with self._daemon(()) as daemon:
            work(self._driver(daemon, lambda _, __: None))
            daemon.stop()
        self._owed = Debt(self._done, self._done)

    def outcome(self, work: Work, *, from_the_start: bool = False) -> Outcome:
        """Record a daemon at work, from its start or once it serves, and try every cut."""
        before = VolatileDisk(self._disk), VolatileDisk(self._disk)
        notes = self._record(work, from_the_start=from_the_start)
        return judge(before, notes, self.folder / "image", self.seed, self.restarts_max, self._judged, every=self.every)

    def copied(self, folder: Path, seed: int) -> "Trial":
        """Another one that begins where this one stands."""
        other = attrs.evolve(self, folder=folder, seed=seed, expected=deepcopy(self.expected))
        other._owed = self._owed
        shutil.copytree(self._disk, other._disk, dirs_exist_ok=True)
        return other

    def cut(self, work: Work, folder: Path) -> "Trial":
        """Record a daemon at work, and cut its power at one drawn moment; the trial of what goes on from there."""
        before = VolatileDisk(self._disk), VolatileDisk(self._disk)
        notes = self._record(work, from_the_start=False)
        steps = survey(before[0], notes, self.seed).images
        drawn = random.Random(self.seed).randrange(steps)
        step = next(islice(walk(before[1], notes, self.seed), drawn, None))
        after = attrs.evolve(self, folder=folder)
        before[1].lay_out(step.choice, after._disk, {})
        after._owed = Debt(step.durable, step.issued)
        return after

    @property
    def _disk(self) -> Path:
        path = self.folder / "disk"
        path.mkdir(parents=True, exist_ok=True)
        return path

    @property
    def _done(self) -> int:
        return len(self.expected.history) - 1

    def _record(self, work: Work, *, from_the_start: bool) -> list[Change | Mark]:
        recorder = Recorder(interposer(self.folder.parent), self.folder / "notes", self._disk)
        recorder.mark("quiet", not from_the_start)
        recorder.mark("issued", self._owed.issued)
        recorder.mark("durable", self._owed.durable)
        made = ("sh", "-c", 'mkdir "$0" && exec "$@"', str(self._disk / "data")) if self.somebody_makes_it else ()
        with self._daemon((*recorder.wrapper(), *made)) as daemon:
            recorder.mark("quiet", 0)
            work(self._driver(daemon, recorder.mark))
            daemon.kill()
        notes = list(recorder.read())
        assert any(isinstance(note, Change) for note in notes), "nothing was recorded"
        return [note for note in notes if not self._is_left_out(note)]

    def _is_left_out(self, note: Change | Mark) -> bool:
        if not self.unsynced or isinstance(note, Mark) or note.kind not in "be":
            return False
        return re.search(self.unsynced, note.path) is not None

    def _judged(self, debt: Debt) -> str | None:
        """What is wrong with the image, if anything is."""
        data = self.folder / "image" / "data"
        options = ServeOptions(data, self.bricks, (), self.protection, self.mirrors, strict=False)
        if self.encrypted and not (data / "identity").exists():  # otherwise the remembered source must work
            options = attrs.evolve(options, key=_KEY, compresses=True)
        try:
            found = restart(options)
        except (DwError, InvariantViolated, OSError, AssertionError, BaseExceptionGroup) as failure:
            return f"it does not start: {failure!r}"
        if found.findings:
            return f"fsck: {'; '.join(found.findings)}"
        owed = range(debt.durable, debt.issued + 1)
        if any(self.expected.history[number] == found.paths for number in owed):
            return None
        as_after = [number for number, shown in enumerate(self.expected.history) if shown == found.paths]
        if as_after:
            return f"what operation {as_after} left is there, but {debt.durable} was durable and {debt.issued} issued"
        return f"it is as after no operation: {_difference(self.expected.history[debt.durable], found.paths)}"

    def _driver(self, daemon: Daemon, mark: Callable[[str, int], None]) -> Driver:
        return Driver(daemon.client(), mark, self.seed, self.expected)

    @contextmanager
    def _daemon(self, wrapper: tuple[str, ...]) -> Iterator[Daemon]:
        options = ["--bricks", str(self.bricks), "--protection", self.protection]
        if self.mirrors is not None:
            options += ["--metadata-mirrors", str(self.mirrors)]
        if self.encrypted:
            options += [_KEY.argument, "--compression=zstd"]
        daemon = _Recorded(self._disk / "data", tuple(options), wrapper, start_s_max=_START_S_MAX)
        try:
            yield daemon.start()
        finally:
            daemon.end()


def _difference(wanted: Mapping[bytes, Shown], found: Mapping[bytes, Shown]) -> str:
    names = sorted(name for name in {*wanted, *found} if wanted.get(name) != found.get(name))
    return ", ".join(
        f"{name.decode()}: {_brief(wanted.get(name))} became {_brief(found.get(name))}" for name in names[:5]
    )


def _brief(shown: Shown | None) -> str:
    return "nothing" if shown is None else f"{shown.kind} of {len(shown.content)} bytes, {shown.links} links"


def act_outcome(name: str, folder: Path, seed: int, restarts_max: int | None, every: int = 1) -> Outcome:
    """Record one of the acts, and do it again after every cut. Images are made in its own place: it knows its paths."""
    disk, notes = folder / "disk", folder / "notes"
    disk.mkdir(parents=True)
    ACTS[name].prepare(disk)
    before = VolatileDisk(disk), VolatileDisk(disk)
    recorder = Recorder(interposer(folder), notes, disk)
    command = [*recorder.wrapper(), sys.executable, "-m", "tests.power_cuts.acts", name, str(disk), str(notes)]
    subprocess.run(command, check=True, timeout=120, cwd=PROJECT)
    shutil.rmtree(disk)
    judged = partial(_act_judged, ACTS[name], disk)
    return judge(before, list(recorder.read()), disk, seed, restarts_max, judged, every=every)


def _act_judged(act: Act, disk: Path, debt: Debt) -> str | None:
    try:
        act.judge(disk, debt.durable)
    except (DwError, OSError, AssertionError) as failure:
        return repr(failure)
    return None
