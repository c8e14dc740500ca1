"""Measure the time to snapshot a large volume, and the rate of writes just after a snapshot. Run as root.

Two equal volumes are written to in turn. One takes a snapshot before each round, so that every overwrite is the first
since a snapshot.
"""

import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import MIB, SCRATCH_HELP, exit_on_sigterm, new_parser, positive, write_json
from scripts.benchmarks.growth import BLOCK, EACH, ROUNDS, PopulatedVolume, new_volume
from tests.mount.volume import dwd

_STREAM: Final = os.urandom(32 * MIB)


def _stream(volume: PopulatedVolume, _: int) -> None:
    with (volume.volume.path / "stream").open("r+b", buffering=0) as file:
        file.write(_STREAM)
        os.fsync(file.fileno())


def _overwrite(volume: PopulatedVolume, turn: int) -> None:
    for number in range(turn * EACH, (turn + 1) * EACH):
        with (volume.volume.path / "t/0/readable" / str(number)).open("r+b", buffering=0) as file:
            file.write(BLOCK)


def _durable_s(work: Callable[[PopulatedVolume, int], None], volume: PopulatedVolume, turn: int) -> float:
    began = time.perf_counter()
    work(volume, turn)
    with (volume.volume.path / "sync").open("wb", buffering=0) as file:
        file.write(b"x")
        os.fsync(file.fileno())
    return time.perf_counter() - began


def measure(plain: PopulatedVolume, snapshotted: PopulatedVolume) -> dict[str, float]:
    """Return the median seconds per snapshot command, and the median rate of each workload relative to `plain`."""
    works = {"create": PopulatedVolume.create, "overwrite 4 KiB": _overwrite, "overwrite 32 MiB": _stream}
    works["append with fsync"] = PopulatedVolume.fsync
    samples: dict[str, list[float]] = {name: [] for name in ("snapshot_s", *works)}
    for turn in range(ROUNDS):
        began = time.perf_counter()
        dwd("snapshot", "create", "--data", snapshotted.volume.data, f"round-{turn}")
        samples["snapshot_s"].append(time.perf_counter() - began)
        for name, work in works.items():
            order = (plain, snapshotted) if turn % 2 else (snapshotted, plain)
            seconds = {volume: _durable_s(work, volume, turn) for volume in order}
            samples[name].append(seconds[plain] / seconds[snapshotted])
    return {name: statistics.median(values) for name, values in samples.items()}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("snapshots", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--files", metavar="N", type=positive, default=1_000_000, help="files in each volume")
    args = parser.parse_args(argv)
    if args.files < ROUNDS * EACH:
        parser.error(f"--files must be at least {ROUNDS * EACH}")
    exit_on_sigterm()
    with ExitStack() as stack:
        volumes = [PopulatedVolume(stack.enter_context(new_volume(args.directory)), args.files) for _ in range(2)]
        for volume in volumes:
            volume.fill()
            volume.mount()
            (volume.volume.path / "stream").write_bytes(_STREAM)
        results = measure(*volumes)
    for name, value in results.items():
        print(f"{name:20} {value:.2f}")
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
