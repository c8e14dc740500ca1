"""The workloads of `bench jobs`. A job that changes files ends when the second mount shows the result.

The steps run in order, and later ones use what earlier ones of the same group have written.
"""

import importlib.util
import os
import random
import shutil
import sys
import time
import zipfile
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final, TypeVar

from scripts.benchmarks import process_usage, timed_rows
from scripts.benchmarks.command_line import MIB
from scripts.benchmarks.mount import NEEDS_ROOT, Row, Skipped, SmallFiles, drop_caches
from scripts.benchmarks.systems import wait_for
from scripts.benchmarks.timed_rows import BLOCK, GIT, Setting, Size, Step, command, timed

T = TypeVar("T")

PACKAGES: Final = ("botocore", "pandas")  # the tree consists of the first `Size.trees` of these
FULL: Final = Size(seconds=15, files=0, trees=2, stream_mib=256, random_mib=2048)
QUICK: Final = Size(seconds=2, files=0, trees=1, stream_mib=64, random_mib=512)
CPU: Final = ":cpu_us"  # the suffix of a row's processor time for each unit of work
STEAL: Final = ":steal_percent"  # likewise, of the time that a hypervisor gave to other machines
THREADS: Final = 8
STREAMS: Final = 4
WHEEL: Final = "tree-1-py3-none-any.whl"


def make_inputs(local: Path, size: Size, groups: Sequence[str]) -> None:
    """Create the tree, a Git repository and a wheel of it, and the database."""
    tree = local / "tree"
    for package in PACKAGES[: size.trees]:
        spec = importlib.util.find_spec(package)
        if spec is None or spec.origin is None:
            raise SystemExit(f"bench jobs: {package} is not installed; run scripts/setup --dev")
        shutil.copytree(Path(spec.origin).parent, tree / package, ignore=shutil.ignore_patterns("__pycache__"))
    if "git" in groups:
        git = (*GIT, "-C", tree, f"--git-dir={local}/tree.git", "--work-tree=.")
        for arguments in ("init --template=", "add --force .", "commit --message=tree", "gc"):
            command(*git, "-c", "user.name=bench", "-c", "user.email=bench@localhost", *arguments.split())
    if "install" in groups:
        with zipfile.ZipFile(local / WHEEL, "w") as wheel:
            for name in _files(local):
                wheel.write(tree / name, name)
            wheel.writestr("tree-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: tree\nVersion: 1\n")
            wheel.writestr("tree-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
            wheel.writestr("tree-1.dist-info/RECORD", "")
    if "pgbench" in groups:
        timed_rows.make_database(local)


def prepare(setting: Setting, groups: Sequence[str]) -> Iterator[Row]:
    """Write the files that every round uses."""
    needs = {"random": "fio", "pgbench": "pgbench"}
    return timed_rows.prepare(setting, [needs[group] for group in groups if group in needs])


def _files(local: Path) -> list[Path]:
    return sorted(path.relative_to(local / "tree") for path in (local / "tree").rglob("*") if path.is_file())


def _machine_seconds() -> tuple[float, float]:
    """Return the busy time and the steal time of all processors."""
    ticks = Path("/proc/stat").read_text(encoding="ascii").split()[1:9]
    user, nice, system, _, _, irq, softirq, steal = (int(value) / os.sysconf("SC_CLK_TCK") for value in ticks)
    return user + nice + system + irq + softirq, steal


def measured(name: str, job: Callable[[], float]) -> Iterator[Row]:
    """Run a job that returns its units of work, and yield its rate, processor time, steal time and memory."""
    usages = process_usage.sample()
    before, began = _machine_seconds(), time.perf_counter()
    units = job()
    seconds, after = time.perf_counter() - began, _machine_seconds()
    metrics = process_usage.metrics(usages, process_usage.sample(), units)
    yield name, units / seconds
    yield name + CPU, 1e6 * (after[0] - before[0]) / units
    yield name + STEAL, 100 * (after[1] - before[1]) / seconds / (os.cpu_count() or 1)
    yield from ((name + suffix, value) for suffix, value in metrics.items())


def _cold(setting: Setting, name: str, job: Callable[[], float]) -> Iterator[Row]:
    return measured(name, job) if drop_caches(setting.scale) else iter([(name, Skipped(NEEDS_ROOT))])


def _in_parallel(action: Callable[[T], float], items: Sequence[T]) -> float:
    with ThreadPoolExecutor(THREADS) as pool:
        return sum(pool.map(action, items))


def _on_other_mount(setting: Setting, path: Path) -> Path:
    first, second = setting.mounts if path.is_relative_to(setting.mounts[0]) else reversed(setting.mounts)
    return second / path.relative_to(first)


def _wait_until_visible(setting: Setting, last_file: Path) -> None:
    other, size = _on_other_mount(setting, last_file), last_file.stat().st_size

    def is_complete() -> bool:  # an open makes each system validate its cached attributes
        with suppress(FileNotFoundError), other.open("rb", buffering=0) as file:
            return bool(os.pread(file.fileno(), 1, size - 1))
        return False

    wait_for(is_complete, f"{other} to have {size} bytes")


def _program(setting: Setting, name: str, directory: Path, *argv: object) -> Iterator[Row]:
    """Measure a program that writes the tree into a directory. A file written after it marks the end."""
    files = len(_files(setting.local))

    def job() -> float:
        command(*argv)
        (directory / "end").write_bytes(b"end")
        _wait_until_visible(setting, directory / "end")
        return files

    return measured(name, job)


def _tree(setting: Setting, mount: int) -> Path:
    return setting.mounts[mount] / f"tree-{setting.round}"


def rsync(setting: Setting) -> Iterator[Row]:
    """Copy the tree in."""
    target = _tree(setting, 0)
    return _program(setting, "rsync_files_s", target, "rsync", "-a", f"{setting.local}/tree/", target)


def du(setting: Setting) -> Iterator[Row]:
    """Walk the tree on the other mount."""
    files = len(_files(setting.local))

    def job() -> float:
        command("du", "-s", _tree(setting, 1))
        return files

    return measured("du_files_s", job)


def shuffled_read(setting: Setting) -> Iterator[Row]:
    """Read and verify the tree on the other mount, in random order. Its metadata may still be cached."""
    contents = [(name, (setting.local / "tree" / name).read_bytes()) for name in _files(setting.local)]
    random.Random(setting.round).shuffle(contents)  # noqa: S311 - not used for security
    tree = _tree(setting, 1)

    def read(file: tuple[Path, bytes]) -> float:
        if (tree / file[0]).read_bytes() != file[1]:
            raise SystemExit(f"{tree / file[0]} differs from its source")
        return 1

    return _cold(setting, "shuffled_read_files_s", partial(_in_parallel, read, contents))


def remove(setting: Setting) -> Iterator[Row]:
    """Remove the tree after both mounts have walked it."""
    files, other = len(_files(setting.local)), _tree(setting, 1)
    command("du", "-s", _tree(setting, 0))

    def job() -> float:
        command("rm", "-r", _tree(setting, 0))
        wait_for(lambda: other.name not in os.listdir(other.parent), f"{other} to disappear")
        return files

    return measured("remove_files_s", job)


def clone(setting: Setting) -> Iterator[Row]:
    """Clone a repository of the tree, and check it out."""
    target = setting.new_directory("clone")
    return _program(setting, "git_clone_files_s", target, *GIT, "clone", f"file://{setting.local}/tree.git", target)


def install(setting: Setting) -> Iterator[Row]:
    """Install a wheel of the tree with pip."""
    target = setting.new_directory("install")
    pip = (sys.executable, "-m", "pip", "--isolated", "install", "--no-index", "--no-deps", "--no-compile")
    return _program(setting, "pip_install_files_s", target, *pip, "--prefix", target, setting.local / WHEEL)


def _fill(setting: Setting, prefix: Path, create: Callable[[str], object]) -> float:
    _, files = timed(setting.size.seconds, create, (f"{prefix}{number}" for number in count()))
    _wait_until_visible(setting, Path(f"{prefix}{files - 1}"))
    return files


def durable_files(setting: Setting) -> Iterator[Row]:
    """Write 4 KiB, fsync and rename."""
    directory, block = setting.new_directory("durable"), os.urandom(BLOCK)

    def create(path: str) -> None:
        with (directory / "temporary").open("wb", buffering=0) as file:
            file.write(block)
            os.fsync(file.fileno())
        (directory / "temporary").rename(path)

    return measured("durable_files_s", partial(_fill, setting, directory / "f", create))


def one_directory(setting: Setting) -> Iterator[Row]:
    """Create 4 KiB files in one directory."""
    files = SmallFiles(setting.new_directory("flat"), 0)
    return measured("one_directory_files_s", partial(_fill, setting, files.directory / "f", files.create_and_write))


def contended_directory(setting: Setting) -> Iterator[Row]:
    """Create 4 KiB files in one directory through both mounts."""
    files = SmallFiles(setting.new_directory("contended"), 0)
    other = _on_other_mount(setting, files.directory)
    wait_for(other.exists, str(other))
    fill = partial(_fill, setting, create=files.create_and_write)
    return measured("contended_files_s", partial(_in_parallel, fill, (files.directory / "a", other / "b")))


def streams(setting: Setting) -> Iterator[Row]:
    """Write and sync several large files at once, and read them on the other mount."""
    directory, mib = setting.new_directory("streams"), setting.size.stream_mib
    paths = [directory / str(number) for number in range(STREAMS)]

    def write(path: Path) -> float:
        timed_rows.write_stream(path, mib)
        _wait_until_visible(setting, path)
        return mib * MIB / 1e6

    def read(path: Path) -> float:
        timed_rows.read_stream(_on_other_mount(setting, path), mib)
        return mib * MIB / 1e6

    yield from measured("write_streams_MBs", partial(_in_parallel, write, paths))
    yield from _cold(setting, "read_streams_MBs", partial(_in_parallel, read, paths))
    shutil.rmtree(directory)


def random_reads(setting: Setting) -> Iterator[Row]:
    """Read random blocks of a large file in several threads."""

    def read(thread: int) -> float:
        offsets = timed_rows.random_offsets(setting.size.random_mib, setting.round * THREADS + thread)
        with (setting.kept / "random").open("rb", buffering=0) as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_RANDOM)
            return timed(setting.size.seconds / 3, partial(os.pread, file.fileno(), BLOCK), offsets)[1]

    return _cold(setting, "random_reads_iops", partial(_in_parallel, read, range(THREADS)))


def pgbench(setting: Setting) -> Iterator[Row]:
    """Start PostgreSQL, run pgbench for twice the time limit, and stop the server."""
    if timed_rows.postgresql_programs() is None:
        return iter([("pgbench_tx_s", Skipped(timed_rows.NEEDS_POSTGRESQL))])
    longer = replace(setting, size=replace(setting.size, seconds=2 * setting.size.seconds))

    def job() -> float:
        ((_, rate),) = timed_rows.pgbench(longer)
        assert not isinstance(rate, Skipped)
        return rate * longer.size.seconds

    return measured("pgbench_tx_s", job)


STEPS: Final[Sequence[tuple[str, Step]]] = (
    ("random", random_reads),
    ("tree", rsync),
    ("tree", du),
    ("tree", shuffled_read),
    ("tree", remove),
    ("git", clone),
    ("install", install),
    ("durable", durable_files),
    ("flat", one_directory),
    ("contended", contended_directory),
    ("pgbench", pgbench),
    ("streams", streams),
)
GROUPS: Final = tuple(dict.fromkeys(group for group, _ in STEPS))
