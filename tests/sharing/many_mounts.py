"""A workload for many mounts: each writes in its own directory, and all read one tree."""

import os
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

_FILES = 10  # in each directory of the tree
KEPT = 20  # the newest files of each mount
OPERATIONS_PER_ROUND = _FILES + 2


def contents(*names):
    return repr(names).encode().ljust(4096)


def prepare(root: Path, mounts: int, directories: int) -> None:
    for number in range(mounts):
        (root / f"own{number}").mkdir(parents=True)
    for directory in range(directories):
        (root / f"tree/{directory}").mkdir(parents=True)
        for file in range(_FILES):
            (root / f"tree/{directory}/{file}").write_bytes(contents(directory, file))


def _work(directories, counted_from, deadline, number, root):
    rounds = counted = 0
    while time.monotonic() < deadline:
        directory = (number + rounds) % directories
        for name in os.listdir(root / f"tree/{directory}"):
            assert (root / f"tree/{directory}/{name}").read_bytes() == contents(directory, int(name))
        (root / f"own{number}/{rounds}").write_bytes(contents(number, rounds))
        if rounds >= KEPT:
            (root / f"own{number}/{rounds - KEPT}").unlink()
        rounds += 1
        counted += counted_from <= time.monotonic() < deadline
    return rounds, counted


def work(roots: list[Path], directories: int, warmup_s: float, seconds: float) -> list[tuple[int, int]]:
    """Run one process per mount. Return the rounds of each: in total, and in the `seconds` after the warm-up."""
    began = time.monotonic() + warmup_s
    with ProcessPoolExecutor(len(roots), get_context("fork")) as pool:
        return list(pool.map(partial(_work, directories, began, began + seconds), range(len(roots)), roots))
