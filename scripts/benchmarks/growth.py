"""Measure how operation cost, restart time and memory grow on volumes of 10,000 to 10,000,000 files.

The files are written straight into the state stores, in eight directories. After a burst of creates through the mount
protocol, the daemon is killed and the restart is timed.

All volumes are mounted and take turns at the same operations on uncached files. Finally, all files are listed
with attributes and peak memory is recorded. The listing is repeated on new mounts, because by then a mount has cached
small directories completely but not large ones. A run takes up to ten minutes, or longer with --shared. Filling
10,000,000 files takes several minutes, so --keep leaves the volumes for later runs.
"""

import math
import os
import random
import re
import shutil
import statistics
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import islice
from pathlib import Path
from typing import Final, TypeAlias

from dwd.model.ids import InodeNumber, VolumeId
from dwd.system.host.data_dir import GROUP_CONTROL_SOCKET, group_directory
from dwd.system.host.unix_socket import connect, peer_of
from scripts.benchmarks.bulk_files import multiply
from scripts.benchmarks.command_line import SCRATCH_HELP, new_parser, write_json
from scripts.benchmarks.create_load import create_many, creator_in
from tests.mount.volume import Volume, dwd, run_admin_command, wait_until

DIRECTORIES: Final = 8
WINDOW: Final = 250
BURST: Final = 48_000  # pipelined creates in new directories, before the kill
ROUNDS: Final = 24
EACH: Final = 100  # operations of each type per round
BLOCK: Final = os.urandom(4096)
LIMITS: Final = {"ratio": 1.3, "start_s": 5.0, "dwd_MiB": 400.0, "dwfs_MiB": 400.0}

Measurements: TypeAlias = dict[str, dict[int, float]]  # by row and number of files


def note(text: str) -> None:
    """Print a progress message."""
    print(f"bench growth: {text}", file=sys.stderr, flush=True)


class PopulatedVolume:
    """A volume with a given number of files."""

    def __init__(self, volume: Volume, files: int, *, has_groups: bool = False) -> None:
        self._groups = range(1, DIRECTORIES + 1) if has_groups else range(0)
        self._run = time.time_ns()  # in the names of new files
        self.volume = volume
        self.files = files
        self._random = random.Random(files)  # noqa: S311 - not used for security
        self._directories: Sequence[Path] = ()
        self._unseen: Iterator[int] = iter(self._random.sample(range(files), ROUNDS * EACH))

    def fill(self) -> None:
        """Create the files, and keep the empty ones of an earlier run."""
        if not (mark := self.volume.root / "filled").exists():
            self._create_empty_files()
            mark.touch()
        (readable := self.volume.mount() / "t/0/readable").mkdir(exist_ok=True)
        for number in range(ROUNDS * EACH):
            (readable / str(number)).write_bytes(BLOCK)
        self.volume.unmount()

    def _create_empty_files(self) -> None:
        volume = self.volume
        (top := volume.mount() / "t").mkdir()
        if self._groups:
            dwd("partition", "enable", "/t", "--yes", "--data", volume.data)
        for number in range(DIRECTORIES):
            (top / str(number)).mkdir()
            if self._groups:
                dwd("partition", "split", f"/t/{number}", "--data", volume.data)
        directories = [top / f"{number}/load" for number in range(DIRECTORIES)]
        for directory in directories:
            directory.mkdir()
            (directory / "file-000000001").touch()
        numbers = [InodeNumber(directory.stat().st_ino) for directory in directories]
        identity = VolumeId(bytes.fromhex(run_admin_command(volume.data, "volume show")["id"]))
        volume.unmount()
        dwd("stop", "--data", volume.data)
        for data, inode in zip(self._data_directories(), numbers, strict=True):
            multiply(next((data / "store").glob("*.db")), identity, inode, self.files // DIRECTORIES)

    def _data_directories(self) -> Sequence[Path]:
        return [group_directory(self.volume.data, group) for group in self._groups] or [self.volume.data] * DIRECTORIES

    def load(self, files: int) -> float:
        """Create files in eight new directories, one after another, and return the creates per second."""
        seconds = 0.0
        for number, data in enumerate(self._data_directories()):
            (directory := self.volume.path / f"t/{number}").stat()  # waits for its group
            with ExitStack() as stack:
                seconds += create_many([creator_in(stack, data, directory)], files // DIRECTORIES, WINDOW)
        return files / seconds

    def stored_bytes(self) -> int:
        """Return the size of the state stores."""
        return sum(path.stat().st_size for data in set(self._data_directories()) for path in (data / "store").iterdir())

    def daemon_mib(self) -> float:
        """Return the peak memory of the largest process of the daemon."""
        pids = [self.volume.daemon()]
        for group in self._groups:
            with connect(group_directory(self.volume.data, group), GROUP_CONTROL_SOCKET, 10) as probe:
                pids.append(peer_of(probe).pid)
        return max(map(peak_mib, pids))

    def restart(self) -> float:
        """Kill the daemon, and return the seconds until it serves all groups again."""
        self.volume.unmount()
        self.volume.kill_daemon()
        began = time.perf_counter()
        dwd("serve", "--background", "--data", self.volume.data)
        if self._groups:
            wait_until(
                lambda: "locks" in run_admin_command(self.volume.data, "lock ls", check=False), "the groups", 300
            )
        return time.perf_counter() - began

    def mount(self, *, shared: bool = False) -> None:
        """Mount the volume and look up its directories. With `shared`, add a second mount that stays idle."""
        self.volume.mount()
        if shared:
            self.volume.mount(at="idle")
        self._directories = sorted(self.volume.path.glob("t/*/load"))

    def remount(self) -> None:
        """Replace the mounts with new ones, which have nothing cached."""
        shared = len(self.volume.mounts) > 1
        while self.volume.mounts:
            self.volume.unmount()
        self.mount(shared=shared)

    def create(self, turn: int) -> None:
        """Create empty files in the existing directories."""
        for number in range(EACH):
            os.close(
                os.open(
                    self._random.choice(self._directories) / f"new-{self._run}-{turn}-{number}", os.O_CREAT | os.O_EXCL
                )
            )

    def stat(self, _: int) -> None:
        """Stat randomly chosen files."""
        for index in islice(self._unseen, EACH):
            number, directory = divmod(index, DIRECTORIES)
            (self._directories[directory] / f"file-{number + 1:09}").stat()

    def read(self, turn: int) -> None:
        """Read 4 KiB files."""
        for number in range(turn * EACH, (turn + 1) * EACH):
            if (self.volume.path / "t/0/readable" / str(number)).read_bytes() != BLOCK:
                raise SystemExit(f"bench growth: file {number} does not contain the data that was written")

    def fsync(self, turn: int) -> None:
        """Append blocks to a file, with an fsync after each."""
        with (self._directories[0] / f"log-{self._run}-{turn}").open("wb", buffering=0) as file:
            for _ in range(EACH):
                file.write(BLOCK)
                os.fsync(file.fileno())

    def list(self, turn: int) -> None:
        """List one directory with attributes."""
        with os.scandir(self._directories[turn]) as entries:
            seen = sum(entry.name.startswith("file-") and not entry.stat().st_size for entry in entries)
        if seen != self.files // DIRECTORIES:
            raise SystemExit(f"bench growth: {seen} of {self.files // DIRECTORIES} files were listed")


@contextmanager
def new_volume(directory: Path, kept_name: str = "") -> Iterator[Volume]:
    """Yield a new volume; stop its processes on exit, and remove it unless it has a name."""
    root = directory / kept_name if kept_name else Path(tempfile.mkdtemp(prefix="growth-", dir=directory))
    root.mkdir(exist_ok=True)
    volume = Volume(root, root / "data")
    try:
        yield volume
    finally:
        for problem in volume.end():
            note(problem)
        if not kept_name:
            shutil.rmtree(root)


def peak_mib(pid: int) -> float:
    """Return the peak resident set size of a process."""
    (kib,) = re.findall(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text(encoding="ascii"))
    return int(kib) / 1024


def cost_ratios(
    volumes: Sequence[PopulatedVolume], work: Callable[[PopulatedVolume, int], None], rounds: int
) -> list[float]:
    """Return each volume's time relative to the first volume, as the median of interleaved rounds."""
    note(work.__name__)
    ratios: list[list[float]] = [[] for _ in volumes]
    for turn in range(rounds):
        taken = []
        for volume in volumes:
            began = time.perf_counter()
            work(volume, turn)
            taken.append(time.perf_counter() - began)
        for volume_ratios, seconds in zip(ratios, taken, strict=True):
            volume_ratios.append(seconds / taken[0])
    return list(map(statistics.median, ratios))


def entry_ratios(volumes: Sequence[PopulatedVolume]) -> dict[int, float]:
    """Return the relative cost of listing one entry, by number of files."""
    ratios = cost_ratios(volumes, PopulatedVolume.list, DIRECTORIES)
    return {
        populated.files: ratio * volumes[0].files / populated.files
        for populated, ratio in zip(volumes, ratios, strict=True)
    }


def measure(
    directory: Path,
    sizes: Sequence[int],
    *,
    shared: bool = False,
    lists: bool = True,
    has_groups: bool = False,
    keeps: bool = False,
) -> Measurements:
    """Run all measurements on volumes of the given sizes."""
    measurements: Measurements = defaultdict(dict)
    label = "growth-groups" if has_groups else "growth"
    with ExitStack() as stack:
        volumes = [
            PopulatedVolume(
                stack.enter_context(new_volume(directory, f"{label}-{files}" if keeps else "")),
                files,
                has_groups=has_groups,
            )
            for files in sizes
        ]
        for populated in volumes:
            note(f"creating {populated.files:,} files")
            populated.fill()
        for populated in volumes:
            populated.volume.mount()
            measurements["bytes_per_file"][populated.files] = populated.stored_bytes() / populated.files
            measurements["creates_per_s"][populated.files] = populated.load(min(BURST, sizes[0] // 10))
            measurements["loaded dwd_MiB"][populated.files] = populated.daemon_mib()
            measurements["start_s"][populated.files] = populated.restart()
            populated.mount(shared=shared)
        for work in (PopulatedVolume.stat, PopulatedVolume.read, PopulatedVolume.create, PopulatedVolume.fsync):
            measurements[f"{work.__name__} ratio"] = dict(zip(sizes, cost_ratios(volumes, work, ROUNDS), strict=True))
        if lists:
            measurements["list ratio"] = entry_ratios(volumes)
        for populated in volumes:
            measurements["dwd_MiB"][populated.files] = populated.daemon_mib()
            measurements["dwfs_MiB"][populated.files] = peak_mib(populated.volume.pid)
            populated.remount()
        if lists:
            measurements["cold list ratio"] = entry_ratios(volumes)
    return measurements


def main(argv: Sequence[str]) -> int:
    """Run the benchmark and report the results."""
    parser = new_parser("growth", __doc__)
    parser.add_argument("directory", metavar="DIR", type=Path, help=SCRATCH_HELP)
    parser.add_argument(
        "--most", metavar="POWER", type=int, choices=(5, 6, 7), default=6, help="largest volume: 10^POWER files"
    )
    parser.add_argument(
        "--least",
        metavar="POWER",
        type=int,
        choices=(4, 5, 6),
        default=4,
        help="smallest volume, to which the ratios refer: 10^POWER files",
    )
    parser.add_argument("--shared", action="store_true", help="give each volume a second mount, which stays idle")
    parser.add_argument("--no-list", action="store_true", help="omit the listings, which take longest with --shared")
    parser.add_argument("--groups", action="store_true", help="put each of the eight directories in its own group")
    parser.add_argument("--keep", action="store_true", help="keep the volumes in DIR, and use those that are there")
    args = parser.parse_args(argv)
    if args.least >= args.most:
        parser.error("--least must be less than --most")
    sizes = [10**power for power in range(args.least, args.most + 1)]
    measurements = measure(
        args.directory, sizes, shared=args.shared, lists=not args.no_list, has_groups=args.groups, keeps=args.keep
    )
    print(f"{'files':16}{''.join(f'{files:12,}' for files in sizes)}{'limit':>10}")
    for name, row in measurements.items():
        wanted = LIMITS.get(name.split()[-1], math.inf)
        verdict = "" if max(row.values()) <= wanted else "  MISSED"
        print(f"{name:16}{''.join(f'{value:12.2f}' for value in row.values())}{wanted:10.1f}{verdict}")
    write_json(args.json, measurements)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
