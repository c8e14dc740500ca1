"""Measure `dwfs warmup`, and warmed reads after a remount beside the same files on the cache's disk. Run as root.

The kernel's caches are dropped before each measurement. Each figure is the median of the rounds. The CPU time is
the mount's.
"""

import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from dwd.wire.mount_counters import MountCounters
from dwfs.cli.diagnostics_client import located, query_mount
from dwfs.diagnostics.reports import MountDiagnostics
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
from tests.mount.volume import Volume, dwfs

SMALL_FILES: Final = 1000
SMALL_BYTES: Final = 128 * KIB
RANDOM_READS: Final = 2000


def populate(top: Path, mib: int) -> None:
    """Write one large file and many small ones."""
    (top / "small").mkdir(parents=True)
    with (top / "large").open("wb") as file:
        file.writelines(os.urandom(MIB) for _ in range(mib))
    for number in range(SMALL_FILES):
        (top / "small" / str(number)).write_bytes(os.urandom(SMALL_BYTES))


def stream(top: Path) -> int:
    """Read the large file, and return its size in MiB."""
    buffer = bytearray(MIB)
    with (top / "large").open("rb", buffering=0) as file:
        return sum(iter(lambda: file.readinto(buffer), 0)) // MIB


def small_files(top: Path) -> int:
    """Read the small files, and return their number."""
    for number in range(SMALL_FILES):
        (top / "small" / str(number)).read_bytes()
    return SMALL_FILES


def random_reads(top: Path) -> int:
    """Read random pages of the large file, and return their number."""
    offsets = range(0, (top / "large").stat().st_size, 4 * KIB)
    with (top / "large").open("rb", buffering=0) as file:
        for offset in random.Random(1).choices(offsets, k=RANDOM_READS):  # noqa: S311  # a workload
            os.pread(file.fileno(), 4 * KIB, offset)
    return RANDOM_READS


ROWS: Final = {"stream, MiB/s": stream, "128 KiB files/s": small_files, "random 4 KiB/s": random_reads}


def cold_rate(workload: Callable[[Path], int], top: Path) -> float:
    """Return a workload's units per second."""
    os.sync()
    Path("/proc/sys/vm/drop_caches").write_text("3", encoding="ascii")
    began = time.perf_counter()
    return workload(top) / (time.perf_counter() - began)


def counters(volume: Volume) -> MountCounters:
    """Return the mount's counters."""
    snapshot = query_mount(located(str(volume.path))[0])
    if not isinstance(snapshot, MountDiagnostics):
        sys.exit("the mount does not respond")
    return snapshot.counters


def measure_round(volume: Volume, local: Path) -> Iterator[tuple[str, str, float]]:
    """Yield the column, row and value of each measurement."""
    volume.remount()
    for row, workload in ROWS.items():
        on_disk, before = cold_rate(workload, local), counters(volume)
        warmed = cold_rate(workload, volume.path)
        if (after := counters(volume)).disk_misses:
            sys.exit(f"{row}: {after.disk_misses} reads missed the disk cache")
        yield "local disk", row, on_disk
        yield "warmed", row, warmed
        yield "% of local", row, 100 * warmed / on_disk
        yield "CPU ms", row, 1e3 * (after.cpu_s - before.cpu_s)


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("warmup", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument("--mib", metavar="N", type=positive, default=1024, help="size of the large file")
    parser.add_argument("--rounds", metavar="N", type=positive, default=5, help="number of measurements")
    args = parser.parse_args(argv)
    exit_on_sigterm()
    samples: defaultdict[str, defaultdict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="bench-warmup-", dir=args.directory) as directory:
        root = Path(directory)
        volume = Volume(root, root / "data")
        try:
            volume.mount("--cache-dir", str(root / "cache"), "--cache-size", f"{2 * args.mib + 256}M")
            for top in (root / "local", volume.path):
                populate(top, args.mib)
            report = json.loads(dwfs("warmup", "--json", volume.remount()).stdout)
            for _ in range(args.rounds):
                for column, row, value in measure_round(volume, root / "local"):
                    samples[column][row].append(value)
        finally:
            for problem in volume.end():
                print(problem, file=sys.stderr)
    results = {column: {row: statistics.median(rows[row]) for row in rows} for column, rows in samples.items()}
    rate = report["fetched_bytes"] / MIB / report["seconds"]
    print(f"Warm-up: {rate:.0f} MiB/s\n{comparison_table(results)}")
    write_json(args.json, results | {"warm-up": {"MiB/s": rate}})
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
