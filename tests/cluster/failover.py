"""Measure how long operations stall when the leader is killed, over many consecutive kills.

A prober on each mount creates and removes directories continuously. A mount has resumed when the first operation that
started after the kill completes. Each kill reports the fastest and the slowest mount. The killed node's own mount,
which must restart its daemon, is reported separately.
"""

import math
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import attrs

from dwd.model.errors import DwError
from tests.cluster.machines import Cluster
from tests.cluster.mounted import Indeterminate, Journal, Mounted
from tests.cluster.networks import Networks
from tests.cluster.worker import Worker
from tests.mount.volume import wait_until

_NODES: Final = 5
_MOUNTED: Final = (1, 2, 3)
_WORK_S: Final = 2.0  # from a healthy cluster until the next kill
_RESUMED_S_MAX: Final = 40.0
_HEALTHY_S_MAX: Final = 90.0
_POLL_S: Final = 0.1
_LAG_ENTRIES_MAX: Final = 1000  # between the nodes of a healthy cluster


@attrs.frozen
class Failover:
    """The stall that one kill caused, in seconds."""

    first: float  # until the first of the other mounts resumed
    last: float  # until all of them resumed
    own: float | None  # until the killed node's mount resumed, if it has one
    load: float  # the machine's load average at that time

    def __str__(self) -> str:
        """Format the result as a progress line."""
        own = "" if self.own is None else f", its own mount after {self.own:.2f} s"
        return f"first after {self.first:.2f} s, all after {self.last:.2f} s{own}, load {self.load:.1f}"


def percentile(times: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile for a fraction between 0 and 1."""
    return sorted(times)[max(0, math.ceil(fraction * len(times)) - 1)]


@attrs.define(eq=False)
class Prober(Worker):
    """A worker that issues operations continuously."""

    mounted: Mounted
    _number: int = attrs.field(default=0, init=False)

    def act(self) -> None:
        """Create and remove a directory."""
        self._number += 1
        directory = self.mounted.path / f"{self.name}-{self._number}"
        try:
            for operation, action in (("mkdir", directory.mkdir), ("rmdir", directory.rmdir)):
                with self.journal.operation(operation, self.mounted):
                    action()
        except Indeterminate:
            return


@attrs.define(eq=False)
class FailoverRun:
    """A cluster whose leader is killed repeatedly."""

    kills: int
    log: Callable[[str], None]
    journal: Journal = attrs.field(factory=Journal)
    mounts: dict[int, Mounted] = attrs.field(factory=dict)
    cluster: Cluster = attrs.field(init=False)

    def run(self) -> list[Failover]:
        """Perform all kills and return their results. Violations are recorded in the journal."""
        with tempfile.TemporaryDirectory(prefix="dwo-", ignore_cleanup_errors=True) as directory:
            self.cluster = Cluster(Path(directory), networks=Networks())
            try:
                self.cluster.networks.begin()
                self.cluster.begin(_NODES)
                self.cluster.machines[0].request("protect", "/", "3+2")  # one shard per node
                return self._kill_leaders()
            finally:
                self.journal.violations += self.cluster.end()

    def _kill_leaders(self) -> list[Failover]:
        for node in _MOUNTED:
            self.mounts[node] = Mounted(self.cluster.machines[node - 1].mount())
        probers = [Prober(f"p{node}", self.journal, mounted) for node, mounted in self.mounts.items()]
        for prober in probers:
            prober.start()
        failovers: list[Failover] = []
        for number in range(self.kills):
            wait_until(self._is_healthy, "all nodes have caught up", _HEALTHY_S_MAX)
            time.sleep(_WORK_S)
            failovers.append(self._kill())
            self.log(f"{number + 1}: {failovers[-1]}")
        for prober in probers:
            prober.stop()
        for prober in probers:
            if not prober.has_ended(_RESUMED_S_MAX):
                self.journal.add_violation(f"{prober.name} hangs")
        return failovers

    def _kill(self) -> Failover:
        node = self._leader()
        machine = self.cluster.machines[node - 1]
        killed_at = time.monotonic()
        machine.kill()
        others = [mounted for number, mounted in self.mounts.items() if number != node]
        own = self.mounts.get(node)
        awaited = [*others, own] if own is not None else others
        wait_until(
            lambda: all(self._resumed(killed_at, mounted) for mounted in awaited), "all mounts resume", _RESUMED_S_MAX
        )
        if own is None:
            machine.launch()
        times = [after for mounted in others if (after := self.journal.resumed_after(killed_at, mounted)) is not None]
        after_own = None if own is None else self.journal.resumed_after(killed_at, own)
        return Failover(min(times), max(times), after_own, os.getloadavg()[0])

    def _resumed(self, since: float, mounted: Mounted) -> bool:
        time.sleep(_POLL_S)
        return self.journal.resumed_after(since, mounted) is not None

    def _leader(self) -> int:
        return int(self.cluster.machines[0].values()["log.leader"])  # _is_healthy() has checked that all nodes agree

    def _is_healthy(self) -> bool:
        time.sleep(_POLL_S)
        try:
            statistics = [machine.values() for machine in self.cluster.machines]
        except (DwError, OSError):
            return False
        applied = [values["log.applied"] for values in statistics]
        leaders = {values["log.leader"] for values in statistics}
        return len(leaders) == 1 and 0 not in leaders and max(applied) - min(applied) < _LAG_ENTRIES_MAX
