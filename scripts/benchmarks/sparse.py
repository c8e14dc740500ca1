"""Measure `cp` of a sparse 8 GiB file and of a 1 GiB file, and cloning compared with copying. Run as root.

Each layout is measured in turn: one exclusive mount, two mounts of one node, and two mounts of a three-node cluster.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from scripts.benchmarks.command_line import (
    KIB,
    MIB,
    SCRATCH_HELP,
    comparison_table,
    exit_on_sigterm,
    name_list,
    new_parser,
    positive,
    write_json,
)
from scripts.benchmarks.leases import Rows, mounts_of
from tests.mount.volume import Volume

LAYOUTS: Final = {"exclusive": (1, 1), "shared": (1, 2), "cluster": (3, 2)}  # nodes and mounts
SPARSE_BYTES: Final = 8192 * MIB
SPARSE_RUNS: Final = 16  # of 1 MiB each
SMALL_SIZES: Final = (4 * KIB, 256 * KIB, MIB)
SMALL_FILES: Final = 100


def write_file(path: Path, size: int, offsets: Sequence[int]) -> None:
    """Create a durable file of `size` bytes with up to 1 MiB of data at each offset."""
    data = os.urandom(min(size, MIB))
    with path.open("wb", buffering=0) as file:
        file.truncate(size)
        for offset in offsets:
            os.pwrite(file.fileno(), data, offset)
        os.fsync(file.fileno())


def cp_ms(source: Path) -> float:
    """Return the milliseconds that `cp` takes to copy a file."""
    began = time.perf_counter()
    subprocess.run(("cp", source, source.with_suffix(".copy")), check=True)
    return 1e3 * (time.perf_counter() - began)


def small_copy_ms(source: Path, name: str, copy: Callable[[int, int, int], int]) -> float:
    """Return the mean milliseconds to create a file and copy `source` into it with `copy(source, target, length)`."""
    size, began = source.stat().st_size, time.perf_counter()
    for number in range(SMALL_FILES):
        with source.open("rb") as reading, source.with_suffix(f".{name}{number}").open("wb") as writing:
            left = size
            while left:
                left -= copy(reading.fileno(), writing.fileno(), left)
    return 1e3 * (time.perf_counter() - began) / SMALL_FILES


def measure(mount: Path, dense_bytes: int) -> Rows:
    """Yield the measurements of one mount, in milliseconds."""
    write_file(mount / "sparse", SPARSE_BYTES, range(0, SPARSE_BYTES, SPARSE_BYTES // SPARSE_RUNS))
    yield "cp sparse 8 GiB", cp_ms(mount / "sparse")
    write_file(mount / "dense", dense_bytes, range(0, dense_bytes, MIB))
    yield f"cp dense {dense_bytes // MIB} MiB", cp_ms(mount / "dense")
    for size in SMALL_SIZES:
        source = mount / f"small{size}"
        write_file(source, size, (0,))
        yield f"copy_range {size // KIB} KiB", small_copy_ms(source, "range", os.copy_file_range)
        yield f"sendfile {size // KIB} KiB", small_copy_ms(source, "send", lambda a, b, n: os.sendfile(b, a, None, n))


def measure_layout(directory: Path, layout: str, args: argparse.Namespace) -> dict[str, float]:
    """Start the daemons and mounts of a layout, and measure its first mount."""
    nodes, mounts = LAYOUTS[layout]
    if nodes > 1:
        with mounts_of(directory, nodes, mounts) as (paths, _):
            return dict(measure(paths[0], args.mib * MIB))
    root = Path(tempfile.mkdtemp(dir=directory))
    volume = Volume(root, root / "data")
    try:
        paths = [volume.mount(at=f"mount{number}") for number in range(mounts)]
        return dict(measure(paths[0], args.mib * MIB))
    finally:
        for problem in volume.end():
            print(problem, file=sys.stderr)
        shutil.rmtree(root)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("sparse", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument(
        "--only", type=name_list("layout", LAYOUTS), default=list(LAYOUTS), help="layouts to measure (default: all)"
    )
    parser.add_argument("--mib", metavar="N", type=positive, default=1024, help="size of the dense file")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="bench-sparse-", dir=args.directory) as directory:
        results = {layout: measure_layout(Path(directory), layout, args) for layout in args.only}
    print(f"Milliseconds per copy:\n{comparison_table(results)}")
    write_json(args.json, results)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
