"""Measure backup and restore against restic (`apt-get install restic`) on the same tree. Run as root.

The tree has large and small files of random data. restic reads it from DIR and restores it there; dwd backs up a
default volume that holds a copy, and restores a default volume. Both write their backups to DIR, and each time
includes a final sync. The second backup follows a rewrite of 1% of the small files and of each large file.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import (
    KIB,
    MIB,
    SCRATCH_HELP,
    comparison_table,
    exit_on_sigterm,
    new_parser,
    positive,
    write_json,
)
from tests.mount.volume import Volume

LARGE_MIB: Final = 64
SMALL_BYTES: Final = 8 * KIB
FILES_PER_DIRECTORY: Final = 500


def small_file(tree: Path, number: int) -> Path:
    """Return the path of a small file."""
    return tree / f"small{number // FILES_PER_DIRECTORY}" / str(number)


def make_tree(tree: Path, args: argparse.Namespace) -> None:
    """Create the files."""
    tree.mkdir()
    for first in range(0, args.mib, LARGE_MIB):
        with (tree / f"large{first}").open("wb") as file:
            for _ in range(min(LARGE_MIB, args.mib - first)):
                file.write(os.urandom(MIB))
    for number in range(args.files):
        small_file(tree, number).parent.mkdir(exist_ok=True)
        small_file(tree, number).write_bytes(os.urandom(SMALL_BYTES))


def change(tree: Path, files: int) -> None:
    """Rewrite 1% of the data."""
    for path in tree.glob("large*"):
        size = path.stat().st_size
        with path.open("r+b") as file:
            file.seek(size // 3)
            file.write(os.urandom(size // 100))
    for number in range(0, files, 100):
        small_file(tree, number).write_bytes(os.urandom(SMALL_BYTES))


def size_of(tree: Path) -> int:
    """Return the total size of the files in a tree."""
    return sum(path.stat().st_size for path in tree.rglob("*") if path.is_file())


def timed(name: str, argv: Sequence[object]) -> dict[str, float]:
    """Run a command, and return its duration and peak memory."""
    os.sync()
    began = time.perf_counter()
    with subprocess.Popen(list(map(str, argv)), stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"bench backup: {argv} ended with status {process.returncode}")
    os.sync()
    return {f"{name}, s": time.perf_counter() - began, f"{name}, MiB RSS": usage.ru_maxrss / KIB}


def measure(
    tree: Path, target: Path, files: int, create: Sequence[object], restore: Sequence[object]
) -> dict[str, float]:
    """Measure a full backup, an incremental one and a restore."""
    results = timed("backup", create)
    change(tree, files)
    before = size_of(target)
    results |= timed("increment", create)
    results["increment, % of data"] = 100 * (size_of(target) - before) / size_of(tree)
    return results | timed("restore", restore)


def measure_dwd(root: Path, tree: Path, files: int) -> dict[str, float]:
    """Measure dwd on a copy of the tree."""
    root.mkdir()
    volume, target, program = Volume(root, root / "data"), root / "target", (sys.executable, "-m", "dwd", "backup")
    try:
        mount = volume.mount()
        shutil.copytree(tree, mount, dirs_exist_ok=True)
        volume.remount()
        create = (*program, "create", target, "--data", volume.data)
        results = measure(mount, target, files, create, (*program, "restore", target, "--data", root / "new"))
        status = Path(f"/proc/{volume.daemon()}/status").read_text(encoding="utf-8")
        return results | {"daemon peak, MiB RSS": int(status.split("VmHWM:")[1].split()[0]) / KIB}
    finally:
        for problem in volume.end():
            print(problem, file=sys.stderr)
        shutil.rmtree(root)


def measure_restic(root: Path, tree: Path, files: int) -> dict[str, float]:
    """Measure restic with its default settings."""
    root.mkdir()
    (root / "password").write_text("benchmark", encoding="utf-8")
    target = root / "target"
    program = ("restic", "--quiet", "-r", target, "--password-file", root / "password", "--cache-dir", root / "cache")
    timed("init", (*program, "init"))
    return measure(tree, target, files, (*program, "backup", tree), (*program, "restore", "latest", "-t", root / "new"))


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("backup", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--mib", metavar="N", type=positive, default=2048, help="total size of the large files")
    parser.add_argument("--files", metavar="N", type=positive, default=50_000, help="number of 8 KiB files")
    args = parser.parse_args(argv)
    if shutil.which("restic") is None:
        parser.error("restic is not installed; run apt-get install restic")
    exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="bench-backup-", dir=args.directory.absolute()) as directory:
        root = Path(directory)
        make_tree(root / "tree", args)
        results = {
            "dwd": measure_dwd(root / "dwd", root / "tree", args.files),
            "restic": measure_restic(root / "restic", root / "tree", args.files),
        }
    print(comparison_table(results))
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
