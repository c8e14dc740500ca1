"""Shared by the brick tests: a self-verifying load, brick removal, and waiting for full protection."""

import hashlib
import os
import random
import shutil
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import attrs

from tests.harness.idleness import wait_until_idle
from tests.mount.volume import Volume

BRICKS: Final = 6
_BLOCK: Final = 1 << 16


@attrs.define(eq=False)
class Load:
    """Threads that write, verify and remove files in a directory, and record every error or mismatch."""

    directory: Path
    problems: list[str] = attrs.field(factory=list)
    operations: int = 0
    _stopped: threading.Event = attrs.field(factory=threading.Event)
    _threads: list[threading.Thread] = attrs.field(factory=list)

    def start(self, threads: int = 2) -> None:
        """Start the threads."""
        for number in range(threads):
            self._threads.append(threading.Thread(target=self._run, args=(number,)))
            self._threads[-1].start()

    def has_progressed(self, since: int) -> Callable[[], bool]:
        """Return a predicate that is true once more operations have completed, or a problem has occurred."""
        return lambda: bool(self.problems) or self.operations > since + 10

    def stop(self) -> None:
        """Stop the threads. The caller checks `problems`."""
        self._stopped.set()
        for thread in self._threads:
            thread.join(60)

    def _run(self, number: int) -> None:
        rng = random.Random(number)
        kept: dict[Path, str] = {}
        while not self._stopped.is_set() and not self.problems:
            try:
                self._step(rng, kept, self.directory / f"load{number}-{rng.randrange(12)}")
            except OSError as error:
                self.problems.append(str(error))

    def _step(self, rng: random.Random, kept: dict[Path, str], path: Path) -> None:
        if path in kept and rng.random() < 0.3:
            path.unlink()
            del kept[path]
        elif path in kept:
            found = digest(path)
            if found != kept[path]:
                self.problems.append(f"{path}: its bytes are not those that were written")
        else:
            content = rng.randbytes(rng.choice((100, 30_000, 300_000, 5_000_000)))
            with path.open("wb") as file:
                file.write(content)
                file.flush()
                if rng.random() < 0.5:
                    os.fsync(file.fileno())
            kept[path] = hashlib.sha256(content).hexdigest()
        self.operations += 1


def digest(path: Path) -> str:
    """Return the SHA-256 of a file, bypassing the page cache."""
    with path.open("rb", buffering=0) as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        hashed = hashlib.sha256()
        while block := file.read(_BLOCK):
            hashed.update(block)
    return hashed.hexdigest()


def make_files(directory: Path, seed: int, megabytes: int) -> dict[Path, str]:
    """Create files of various sizes, and return their digests."""
    rng = random.Random(seed)
    left, made = megabytes << 20, dict[Path, str]()
    while left > 0:
        size = min(left, rng.choice((0, 1, 4096, 100_000, 1 << 20, 5 << 20)) + 1)
        path = directory / f"file{len(made)}"
        content = rng.randbytes(size)
        path.write_bytes(content)
        made[path] = hashlib.sha256(content).hexdigest()
        left -= size
    subprocess.run(["sync", *made], check=True)  # with -f, it would not reach the mount
    return made


def mismatched_files(files: dict[Path, str]) -> list[str]:
    """Return the files whose digests differ from the expected ones."""
    return [str(path) for path, expected in files.items() if digest(path) != expected]


def brick(volume: Volume, number: int) -> Path:
    """Return the directory of the brick with this id in an embedded volume."""
    paths = {row["id"]: row["path"] for row in volume.request("status")["bricks"]}
    return Path(paths[number])


def destroy_brick(path: Path) -> None:
    """Remove a brick with its mount point. Renaming it first is atomic while the daemon still writes there."""
    shutil.rmtree(path.rename(path.with_name(f"{path.name}.gone")))


def shard_files(volume: Volume) -> list[Path]:
    """Every shard file of an embedded volume."""
    return sorted(path for path in (volume.data / "bricks").glob("*/shards/*/*") if path.is_file())


def wait_until_protected(volume: Volume) -> dict[str, Any]:
    """Wait for the repair, assert that the volume is serving and fully protected, and return its status."""
    wait_until_idle(volume, ignored=("sweeps",))
    status = volume.request("status")
    assert (status["state"], status["healing"]["state"]) == ("serving", "whole"), status
    return status
