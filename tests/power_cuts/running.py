"""Many trials, side by side in processes of their own, each in a folder that is gone afterwards."""

import multiprocessing
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ProcessPoolExecutor, wait
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Final

import attrs

from tests.power_cuts.driving import Driver
from tests.power_cuts.lives import few, live
from tests.power_cuts.operations import Operation
from tests.power_cuts.sequences import SETUP, Sequence_, bounded
from tests.power_cuts.trial import Loss, Outcome, Trial, act_outcome

BATCH: Final = 12  # sequences that one recording has
_RESTARTS_EACH: Final = 25  # at most: seven are usual, and ten times as many where a flush of the state comes between
_PROCESSES: Final = 2
_MEMORY: Final = Path("/dev/shm")  # a disk would take its time for every sync, and proves nothing more

Job = Callable[[Path], Outcome]  # given a folder that all of them share


@contextmanager
def scratch(home: Path | None = None) -> Iterator[Path]:
    """A folder that is gone afterwards, in memory where that can be had."""
    path = Path(tempfile.mkdtemp(prefix="power-cuts-", dir=home or (_MEMORY if _MEMORY.is_dir() else None)))
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


@cache
def _set_up(count: int, home: Path) -> Trial:
    """A volume with so many folders, each as a sequence finds it: made once by each process, which copies it."""

    def work(driver: Driver) -> None:
        for number in range(count):
            folder = _folder(number)
            driver.perform([Operation("mkdir", folder), *(one.below(folder + b"/") for one in SETUP)])

    folder = Path(tempfile.mkdtemp(prefix="set-up-", dir=home)) / "trial"
    trial = Trial(folder, restarts_max=_RESTARTS_EACH * count)
    trial.prepare(work)
    return trial


def _folder(number: int) -> bytes:
    return b"s%d" % number


def sequences_outcome(sequences: Sequence[tuple[Sequence_, int]], seed: int, home: Path) -> Outcome:
    """Of one recording: each sequence in a folder of its own, one after the other.

    With each goes how many operations it begins with as an earlier one did: there was a cut at each moment of those.
    """

    def work(driver: Driver) -> None:
        for number, (sequence, known) in enumerate(sequences):
            operations = [one.below(_folder(number) + b"/") for one in sequence]
            driver.repeat(operations[:known])
            driver.perform(operations[known:])

    with scratch(home) as path:
        trial = _set_up(len(sequences), home).copied(path, seed)
        before = len(trial.expected.history)
        outcome = trial.outcome(work)
    outcome.sequences = len(sequences)
    outcome.losses = [_named(loss, [sequence for sequence, _ in sequences], before) for loss in outcome.losses]
    return outcome


def _named(loss: Loss, sequences: Sequence[Sequence_], before: int) -> Loss:
    """With the sequence during which it came about."""
    flat = [sequence for sequence in sequences for _ in sequence]
    sequence = flat[min(max(0, loss.issued - before), len(flat) - 1)]
    return attrs.evolve(loss, what=f"[{'; '.join(map(str, sequence))}] {loss.what}")


def life_outcome(
    name: str, seed: int, restarts_max: int | None, home: Path | None = None, *, every: int = 1
) -> Outcome:
    """Of one life."""
    with scratch(home) as path:
        return live(name, path, seed, restarts_max, every)


def performed_outcome(
    name: str, seed: int, restarts_max: int | None, home: Path | None = None, *, every: int = 1
) -> Outcome:
    """Of one act."""
    with scratch(home) as path:
        return act_outcome(name, path, seed, restarts_max, every)


def left_out_outcome(unsynced: str, *, from_the_start: bool, restarts_max: int | None) -> Outcome:
    """Of a disk on which some syncs do nothing, or of a daemon that forgot them: there must be losses."""
    with scratch() as path:
        trial = Trial(path / "trial", restarts_max=restarts_max, unsynced=unsynced)
        if not from_the_start:
            trial.prepare(lambda _: None)
        return trial.outcome(few, from_the_start=from_the_start)


def pairs(seed: int, count: int | None = None) -> Iterator[Job]:
    """So many pairs, drawn by the seed; None: all."""
    return _jobs(list(bounded(2)), seed, count)


def triples(seed: int, count: int | None = None) -> Iterator[Job]:
    """So many triples, drawn by the seed; None: all."""
    return _jobs(list(bounded(3)), seed, count)


def _jobs(sequences: list[Sequence_], seed: int, count: int | None = None) -> Iterator[Job]:
    drawn = list(with_known(random.Random(seed).sample(sequences, count or len(sequences))))
    for first in range(0, len(drawn), BATCH):
        yield partial(sequences_outcome, drawn[first : first + BATCH], seed)


def with_known(sequences: Iterable[Sequence_]) -> Iterator[tuple[Sequence_, int]]:
    """Each with how many operations it begins with as one before it did."""
    known: set[Sequence_] = {()}
    for sequence in sequences:
        beginnings = [sequence[:length] for length in range(len(sequence))]
        yield sequence, len(max((one for one in beginnings if one in known), key=len))
        known.update(beginnings)


def together(jobs: Iterable[Job], deadline: float | None = None) -> Outcome:
    """Do them, two at a time; none is begun after the deadline."""
    total = Outcome()
    under_way: set[Future[Outcome]] = set()
    with scratch() as home, ProcessPoolExecutor(_PROCESSES, multiprocessing.get_context("spawn")) as pool:
        for job in jobs:
            if deadline is not None and time.monotonic() > deadline:
                break
            under_way.add(pool.submit(job, home))
            if len(under_way) >= _PROCESSES:
                under_way = _gather(under_way, total)
        while under_way:
            under_way = _gather(under_way, total)
    return total


def _gather(under_way: set[Future[Outcome]], total: Outcome) -> set[Future[Outcome]]:
    done, left = wait(under_way, return_when=FIRST_COMPLETED)
    for one in done:
        total.add(one.result())
    return left
