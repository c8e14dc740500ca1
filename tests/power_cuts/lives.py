"""What a volume lives through besides the sequences: the moments at which more than the log is written."""

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import attrs

from dwd.model.units import MIB
from tests.integration.daemon import dwd
from tests.power_cuts.driving import Driver
from tests.power_cuts.operations import Operation
from tests.power_cuts.trial import Outcome, Trial

_BACKGROUND_S: Final = 2.5  # flushes, garbage and mirrors have their turn
_FILES: Final = 30
_ROUNDS: Final = 12


def few(driver: Driver) -> None:
    """A little of everything."""
    driver.perform(
        [
            Operation("create", b"a"),
            Operation("inline", b"a", length=3000, sync=True),
            Operation("mkdir", b"d"),
            Operation("create", b"d/b"),
            Operation("write", b"d/b", length=200_000),
            Operation("rename", b"a", b"d/a"),
            Operation("rename", b"d/b", b"b", sync=True),
            Operation("unlink", b"b"),
            Operation("mkdir", b"e", sync=True),
        ]
    )


def _large(driver: Driver) -> None:
    """Segments that go around the page cache; one that nothing needs any more is removed, and written over."""
    driver.perform(
        [
            Operation("create", b"q"),
            Operation("write", b"q", length=3 * MIB, sync=True),
            Operation("write", b"q", length=3 * MIB),
            Operation("create", b"r", sync=True),
        ]
    )
    time.sleep(_BACKGROUND_S)
    driver.perform([Operation("create", b"s"), Operation("write", b"s", length=3 * MIB, sync=True)])


def _much(driver: Driver) -> None:
    """More than one file of the log; the state store is flushed, and the log forgets."""
    names = [b"q%d" % number for number in range(_FILES)]
    driver.perform([Operation("create", name) for name in names])
    for _ in range(_ROUNDS):
        driver.perform([Operation("inline", name, length=64_000) for name in names])
        driver.barrier()


def _little(driver: Driver) -> None:
    driver.perform([Operation("create", b"x"), Operation("inline", b"x", length=3000, sync=True)])
    time.sleep(_BACKGROUND_S)
    driver.perform([Operation("create", b"y", sync=True)])


def _nothing(_: Driver) -> None:
    """It starts, and that is all."""


def _making(trial: Trial) -> Outcome:
    return attrs.evolve(trial, bricks=2, protection="Replica2").outcome(few, from_the_start=True)


def _making_in_a_new_folder(trial: Trial) -> Outcome:
    """The folder is as new as the volume: `dwfs mount` makes it, for its log, or an operator does."""
    return attrs.evolve(trial, somebody_makes_it=True).outcome(few, from_the_start=True)


def _starting(trial: Trial) -> Outcome:
    trial = attrs.evolve(trial, bricks=2, protection="Replica2")
    trial.prepare(few)
    return trial.outcome(_nothing, from_the_start=True)


def _starting_after_a_cut(trial: Trial) -> Outcome:
    before = attrs.evolve(trial, folder=trial.folder / "before")
    before.prepare(_nothing)
    return before.cut(few, trial.folder / "after").outcome(_nothing, from_the_start=True)


def _mirroring(trial: Trial) -> Outcome:
    trial = attrs.evolve(trial, bricks=3, protection="Replica2", mirrors=2)
    trial.prepare(few)
    return trial.outcome(_little, from_the_start=True)


def _making_with_mirrors(trial: Trial) -> Outcome:
    return attrs.evolve(trial, mirrors=1).outcome(few, from_the_start=True)


def _erasure_code(trial: Trial) -> Outcome:
    trial = attrs.evolve(trial, bricks=6, protection="4+2")
    trial.prepare(few)
    return trial.outcome(_large)


def _change_bricks(driver: Driver) -> None:
    """A second brick, to which all moves from the first, which goes."""
    data = driver.client.data
    for words in (["add", str(data / "bricks" / "more")], ["drain", "1", "--yes", "--wait"], ["remove", "1", "--yes"]):
        done = dwd("brick", *words, "--data", data)
        assert done.code == 0, done
    driver.perform([Operation("create", b"z", sync=True)])


def _bricks(trial: Trial) -> Outcome:
    trial.prepare(few)
    return trial.outcome(_change_bricks)


def _rotate_key(driver: Driver) -> None:
    done = dwd("key", "rotate", "--key-command", f"echo {'c3' * 32}", "--data", driver.client.data)
    assert done.code == 0, done
    driver.perform([Operation("create", b"z", sync=True)])


def _rotating(trial: Trial) -> Outcome:
    trial = attrs.evolve(trial, encrypted=True, mirrors=1)
    trial.prepare(few)
    return trial.outcome(_rotate_key)


def _making_encrypted(trial: Trial) -> Outcome:
    return _making_with_mirrors(attrs.evolve(trial, encrypted=True))


def _log_files(trial: Trial) -> Outcome:
    return trial.outcome(_much)


LIVES: Final[Mapping[str, Callable[[Trial], Outcome]]] = {
    "a volume is made": _making,
    "a volume is made in a folder that somebody has just made": _making_in_a_new_folder,
    "a volume is made, with a mirror of the metadata": _making_with_mirrors,
    "a start": _starting,
    "a start after a power cut": _starting_after_a_cut,
    "a start, and mirrors of the metadata on two bricks": _mirroring,
    "large segments on 4+2, garbage, a flush of the state": _erasure_code,
    "a brick is added, another drained and removed": _bricks,
    "an encrypted volume is created": _making_encrypted,
    "the root key is rotated": _rotating,
    "a second file of the log": _log_files,
}


def live(name: str, folder: Path, seed: int, restarts_max: int | None, every: int = 1) -> Outcome:
    """One of them, below a folder."""
    return LIVES[name](Trial(folder / "life", seed, restarts_max=restarts_max, every=every))
