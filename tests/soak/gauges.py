"""What is measured under a soak: memory, descriptors, threads and tasks of processes, room on the disk, tmp files."""

import contextlib
import os
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.buffer_pool import GIVE_BACK_S
from dwd.model.errors import DwError
from dwd.model.units import MIB
from dwfs.cli.diagnostics_client import ask_mount, located
from dwfs.diagnostics.reports import MountDiagnostics
from tests.mount.volume import Volume, rss_bytes
from tests.soak.leaks import Limit, Sample

_WARM_UP_S: Final = 240.0  # caches of a process fill
_BREATH_S: Final = 2 * GIVE_BACK_S  # what a process frees it gives back so often; between, it is no more than a burst
_BLOCK: Final = 512
LIMITS: Final = {
    "dwd rss": Limit(64 * MIB, 24 * MIB, _WARM_UP_S, _BREATH_S),
    "dwd descriptors": Limit(20, 8, _WARM_UP_S),
    "dwd threads": Limit(20, 8, _WARM_UP_S),
    "dwd tasks": Limit(20, 8, _WARM_UP_S),
    "dwfs rss": Limit(64 * MIB, 24 * MIB, _WARM_UP_S, _BREATH_S),
    "dwfs descriptors": Limit(20, 8, _WARM_UP_S),
    "dwfs threads": Limit(20, 8, _WARM_UP_S),
    "dwfs tasks": Limit(20, 8, _WARM_UP_S),
    "disk beyond twice the live bytes": Limit(1024 * MIB, 512 * MIB),
    "temporary files": Limit(20, 8),
}
_LIVE_TIMES: Final = 2.0  # 4+2 stores one and a half bytes for each, and what is half dead waits to be repacked


@attrs.define(eq=False)
class Gauges:
    """All samples, by name."""

    volume: Volume
    home: Path  # everything of the volume is below it
    measured: dict[str, list[Sample]] = attrs.field(factory=dict)

    def look(self, at: float, live_bytes: int) -> None:
        """Measure all that can be measured now: a daemon that is being started again has nothing to show."""
        pids = {"dwd": self.volume.find_daemon()} | ({"dwfs": self.volume.pid} if self.volume.mounts else {})
        for program, pid in pids.items():
            if pid is None:
                continue
            with contextlib.suppress(OSError, AssertionError, DwError):  # it has just ended
                self._add(f"{program} rss", at, rss_bytes(pid), pid)
                self._add(f"{program} descriptors", at, _descriptors(pid), pid)
                self._add(f"{program} threads", at, len(os.listdir(f"/proc/{pid}/task")), pid)
                self._add(f"{program} tasks", at, self._tasks(program), pid)
        used, temporary = footprint(self.home)
        self._add("disk beyond twice the live bytes", at, max(0.0, used - _LIVE_TIMES * live_bytes))
        self._add("temporary files", at, temporary)

    def last(self, name: str) -> float:
        """The newest value; 0 where nothing could be measured yet."""
        found = self.measured.get(name)
        return found[-1].value if found else 0.0

    def _tasks(self, program: str) -> int:
        """Those of trio, which only the process itself can count."""
        if program == "dwd":
            return int(self.volume.ask("statistics")["values"]["process.tasks"])
        look = ask_mount(located(str(self.volume.path))[0])
        assert isinstance(look, MountDiagnostics), "the mount does not answer"
        return look.tasks

    def _add(self, name: str, at: float, value: float, life: int = 0) -> None:
        self.measured.setdefault(name, []).append(Sample(at, value, life))


def _descriptors(pid: int) -> int:
    """How many a process has, but for shards: those that were read are kept open, 128 of a brick at most."""
    found = 0
    for entry in os.scandir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            found += "/shards/" not in os.readlink(entry.path)
    return found


def footprint(folder: Path) -> tuple[int, int]:
    """Bytes on the disk below a folder, and files that were made to be renamed or removed soon."""
    used = temporary = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                used += os.lstat(os.path.join(parent, name)).st_blocks * _BLOCK
            temporary += name.endswith((".tmp", ".new", ".part"))
    return used, temporary
