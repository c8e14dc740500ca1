"""The interface of the programs that load a deployment, and the contents that they write."""

import hashlib
import os
import subprocess
from abc import ABC, abstractmethod
from collections import Counter
from pathlib import Path
from random import Random

import attrs

from tests.qualification.records import Record

WORK = "work"  # the directory of the volume in which all programs run


@attrs.define(eq=False)
class Program(ABC):
    """Performs numbered steps. A step that returns is acknowledged; one that fails may or may not take effect."""

    root: Path  # of the run
    host: str

    interval_s = 1.0
    client = "mount"  # the process through which it reaches the volume
    is_shared = False  # its instances on all hosts use one directory
    is_verified_while_running = False
    errors = (OSError, subprocess.SubprocessError)

    @property
    def kind(self):
        return type(self).__name__.lower()

    @property
    def name(self):
        return f"{self.kind}-{self.host}"

    @property
    def record(self):
        return Record(self.root / "programs" / f"{self.name}.jsonl")

    @property
    def scratch(self):
        """A path outside the volume."""
        return self.root / "programs" / self.name

    @property
    def directory(self):
        return self.directory_in(self.root / self.host / "mnt")

    def directory_in(self, mountpoint):
        return mountpoint / WORK / (self.kind if self.is_shared else self.name)

    def interval_at(self, rate):
        """Return the mean seconds between two steps."""
        return self.interval_s / rate

    def prepare(self):
        """Create the initial files."""
        self.directory.mkdir(exist_ok=True)

    @abstractmethod
    def step(self, number):
        """Make one change."""

    def close(self):  # noqa: B027
        """Release what stays open between steps, after a failure and at the end."""

    @abstractmethod
    def verify(self, directory):
        """Compare a view of the program's directory with its record, and yield (check, message) for each violation."""

    def report(self, violations):
        """Record what a step has found in data that it is about to replace."""
        for check, message in violations:
            self.record.add("violation", check=check, message=message)

    def follows_success(self, number):
        return self.record.acknowledged()[-1:] == [number - 1]

    def exactly_once(self, steps, acknowledged):
        """Yield the violations in the list of steps that have taken effect."""
        counts = Counter(steps)
        if missing := [step for step in acknowledged if step not in counts]:
            yield "lost", f"{len(missing)} acknowledged steps are missing: {missing[:10]}"
        if repeated := [step for step, count in counts.items() if count > 1]:
            yield "duplicated", f"{len(repeated)} steps were applied more than once: {repeated[:10]}"


def content(key, large=1_500_000):
    """Return the bytes that belong to a key. One in 16 is up to `large` bytes long."""
    random = Random(key)
    return random.randbytes(random.randint(1, large if random.randrange(16) == 0 else 20_000))


def checksum(data):
    return hashlib.sha256(data).hexdigest()[:16]


def read_or_none(path):
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def difference(actual, expected):
    if actual is None:
        return "is missing"
    return f"has {len(actual)} bytes ({checksum(actual)}) instead of {len(expected)} ({checksum(expected)})"


def write(path, data, mode="xb", offset=0, *, sync=True):
    """Write without a buffer, which close() would write a second time after a failure."""
    with path.open(mode, buffering=0) as file:
        if offset:
            file.seek(offset)
        while data:
            data = data[file.write(data) :]
        if sync:
            os.fsync(file.fileno())


def run(*argv, **options):
    return subprocess.run(argv, check=True, capture_output=True, timeout=900, **options).stdout
