"""Measure what the trash adds to `rm -r`, and the time to restore one file from a backup. Run as root."""

import os
import statistics
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import SCRATCH_HELP, exit_on_sigterm, new_parser, positive, write_json
from scripts.benchmarks.growth import new_volume
from tests.mount.volume import Volume, durably, dwd, run, wait_until

_ROUNDS: Final = 7
_DIRECTORY_FILES: Final = 100


def _fill(top: Path, files: int) -> None:
    for number in range(files):
        directory = top / str(number // _DIRECTORY_FILES)
        if not number % _DIRECTORY_FILES:
            directory.mkdir(parents=True)
        (directory / str(number)).write_bytes(os.urandom(4096))
    durably(top.parent / "sync")


def _removal_s(volume: Volume, files: int, days: int) -> float:
    """Return the time until the removal of a new tree is durable."""
    volume.request("trash set", "--days", str(days))
    _fill(volume.path / "tree", files)
    time.sleep(1)
    began = time.perf_counter()
    run("rm", "-r", volume.path / "tree")
    durably(volume.path / "sync")
    return time.perf_counter() - began


def _trash(volume: Volume, files: int) -> dict[str, float]:
    seconds: dict[int, list[float]] = {0: [], 1: []}
    for turn in range(_ROUNDS):
        for days in (turn % 2, 1 - turn % 2):
            seconds[days].append(_removal_s(volume, files, days))
            wait_until(lambda: volume.request("status")["inodes"] < _DIRECTORY_FILES, "the orphans are released")
    began = time.perf_counter()
    restored = volume.request("trash restore", "/tree")["files"]
    return {
        "restored_files_per_s": restored / (time.perf_counter() - began),
        "rm_s": statistics.median(seconds[0]),
        "rm_ratio": statistics.median(on / off for off, on in zip(*seconds.values(), strict=True)),
    }


def _one_file(volume: Volume, files: int) -> dict[str, float]:
    _fill(volume.path / "tree", files)
    volume.request("backup create", str(volume.root / "backups"))
    path = Path(f"tree/{files // 2 // _DIRECTORY_FILES}/{files // 2}")
    began = time.perf_counter()
    dwd("backup", "restore", volume.root / "backups", "--path", path, "--to", volume.root, "--data", volume.data)
    seconds = time.perf_counter() - began
    run("cmp", volume.path / path, volume.root / path.name)
    return {"one_file_s": seconds}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("undo", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--files", metavar="N", type=positive, default=100_000, help="files in the backup")
    parser.add_argument("--removed", metavar="N", type=positive, default=10_000, help="files in each removed tree")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    results: dict[str, float] = {}
    for measure, files in ((_trash, args.removed), (_one_file, args.files)):
        with new_volume(args.directory) as volume:
            volume.mount()
            results |= measure(volume, files)
    for name, value in results.items():
        print(f"{name:24} {value:.2f}")
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
