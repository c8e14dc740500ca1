"""Five real nodes under every fault that real nodes can be given, three mounts in use, and what must hold all the same.

Each node has a network of its own; two of them a small disk that can be full; those without a mount a clock that can
jump. The load works through n1, n2 and n3 (ledgers.py, registers.py); what is to go wrong is drawn from the seed
(weather.py) and performed (strikes.py). When it is over, nothing acknowledged may be lost, nothing may have happened
twice, every history must fit into an order, every mount must show every byte, fsck must find nothing, and all five
state stores must hold the same rows.
"""

import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Final

import attrs

from tests.cluster.disks import SmallDisk, can_make_disks
from tests.cluster.loading import Loading, Told
from tests.cluster.machines import Cluster
from tests.cluster.networks import Networks, can_make_networks
from tests.cluster.own_clock import set_clock
from tests.cluster.replicas import first_difference, read_replica, wait_for_quiet
from tests.cluster.strikes import Strikes
from tests.cluster.weather import Site, draw_weather

NODES: Final = 5
MOUNTED: Final = (1, 2, 3)
SMALL_DISKS: Final = (3, 5)
OWN_CLOCKS: Final = (4, 5)
_DISK_MIB: Final = 2048
_PROTECTION: Final = "3+2"  # a shard on each node: what was stored whole can be read while two are away
_CALM_S: Final = 5.0  # of work after the last fault
_RESUMED_S_MAX: Final = 60.0  # for every mount to complete an operation after it, on a busy machine
_HEALED_S_MAX: Final = 60.0
_SWEPT_S_MAX: Final = 180.0
_ROOM: Final = "no space left for the log|not enough free space for a snapshot|No space left|is full"  # with FULL
_EXPECTED: Final = re.compile(_ROOM)


def can_run() -> bool:
    """Whether this user may do all that it takes, on this machine."""
    return can_make_networks() and can_make_disks()


@attrs.define
class Summary:
    """What became of it."""

    seed: int
    seconds: float
    load: str  # of the machine, when it ended
    operations: dict[str, int] = attrs.field(factory=dict)
    failed: dict[str, int] = attrs.field(factory=dict)
    examples: list[str] = attrs.field(factory=list)  # of what failed
    faults: dict[str, int] = attrs.field(factory=dict)
    silence_s: dict[str, float] = attrs.field(factory=dict)  # the longest, by mount
    resumed_s: list[float] = attrs.field(factory=list)  # of the first mount elsewhere, after each leader's kill
    registers: int = 0
    undecided: int = 0
    in_doubt: int = 0
    replicas: dict[str, str] = attrs.field(factory=dict)
    violations: list[str] = attrs.field(factory=list)


@attrs.define(eq=False)
class Ordeal:
    """One of them; run() is all of it."""

    seed: int
    seconds: float
    say: Callable[[str], None]
    cluster: Cluster = attrs.field(init=False)
    violations: list[str] = attrs.field(factory=list)

    def run(self) -> Summary:
        """Make the cluster, let all happen, check, and take it away; after a violation its folder stays."""
        began = time.monotonic()
        self.cluster = Cluster(Path(tempfile.mkdtemp(prefix="dwo-")), networks=Networks())
        summary = Summary(self.seed, self.seconds, "")
        try:
            begin_apart(self.cluster, SMALL_DISKS, OWN_CLOCKS)
            mounts = {node: self.cluster.machines[node - 1].mount() for node in MOUNTED}
            self.say(f"{time.monotonic() - began:.0f} s: {NODES} nodes vote, {len(mounts)} mounts")
            loading = Loading(self.seed, mounts)
            try:
                self._suffer(loading, summary)
            finally:
                loading.end()
            self._check(summary)
        finally:
            self.violations += [problem for problem in self.cluster.end() if not _EXPECTED.search(problem)]
        summary.violations = self.violations
        summary.load = " ".join(f"{load:.1f}" for load in os.getloadavg())
        if not summary.violations:
            shutil.rmtree(self.cluster.root)
        else:
            self.say(f"all is left in {self.cluster.root}")
        return summary

    # ---- meanwhile ----

    def _suffer(self, loading: Loading, summary: Summary) -> None:
        strikes = Strikes(self.cluster, MOUNTED, loading, self.say)
        site = Site(NODES, MOUNTED, SMALL_DISKS, OWN_CLOCKS)
        strikes.perform(draw_weather(self.seed, self.seconds, site), self.seconds)
        self.violations += strikes.violations
        calm = time.monotonic()
        time.sleep(_CALM_S)
        while (silent := loading.silent_since(calm)) and time.monotonic() < calm + _RESUMED_S_MAX:
            time.sleep(1)
        for node in silent:
            self.violations.append(f"n{node}: nothing has ended in the {_RESUMED_S_MAX:.0f} s after the last fault")
        loading.stop()
        self.say(f"checking; wrong so far: {self.violations or 'nothing'}")  # for a mount that hangs holds that up
        told = loading.check()
        self.violations += told.violations
        _sum_up(summary, told, strikes)

    # ---- after ----

    def _check(self, summary: Summary) -> None:
        try:
            self.cluster.wait_for_voters(NODES)
            self._wait_for_soundness()
            for machine in self.cluster.machines:
                machine.unmount()
        except AssertionError as failure:
            self.violations.append(str(failure))
            return
        self._check_replicas(summary)

    def _wait_for_soundness(self) -> None:
        """All is healed, and no shard lies where no record names it.

        A node that was not answered may have left one that only a leader may judge: whoever leads next sweeps at once,
        others within the hour. What it doubts it looks at again after a minute, and so on.
        """
        try:
            self.cluster.wait_for_soundness(_HEALED_S_MAX)
        except AssertionError as failure:
            self.say(f"another is to lead, and sweep: {failure}")
            leader = self.cluster.leader()
            (leader or self.cluster.machines[0]).ask("node transfer")
            self.cluster.wait_for_soundness(_SWEPT_S_MAX)

    def _check_replicas(self, summary: Summary) -> None:
        if not wait_for_quiet(self.cluster):
            self.violations.append("the replicas do not come to rest at one index")
        for machine in self.cluster.machines:
            machine.kill()
        found = {machine.name: read_replica(machine.data) for machine in self.cluster.machines}
        summary.replicas = {name: f"{one.applied}: {one.rows} rows, {one.digest}" for name, one in found.items()}
        if len(set(found.values())) != 1:
            first = self.cluster.machines[0]
            for machine in self.cluster.machines[1:]:
                if found[machine.name] != found[first.name]:
                    where = first_difference(first.data, machine.data)
                    self.violations.append(f"{first.name} and {machine.name} differ: {summary.replicas}; {where}")


def _sum_up(summary: Summary, told: Told, strikes: Strikes) -> None:
    summary.operations, summary.failed = dict(told.counts), dict(told.failed)
    summary.examples, summary.faults = told.examples, dict(strikes.counts)
    summary.registers, summary.undecided, summary.in_doubt = told.registers, told.undecided, told.in_doubt
    for node, times in told.ended.items():
        ends = sorted(ended for _, ended in times)
        summary.silence_s[f"n{node}"] = max((after - before for before, after in pairwise(ends)), default=0.0)
    for kill in strikes.kills:
        after = [told.resumed_after(kill.at, node) for node in told.ended if node != kill.node]
        if kill.led:
            summary.resumed_s.append(min((one for one in after if one is not None), default=float("inf")))


def begin_apart(cluster: Cluster, small_disks: tuple[int, ...], own_clocks: tuple[int, ...]) -> None:
    """Make and run nodes that vote, each in a network of its own."""
    assert cluster.networks is not None
    cluster.networks.begin()
    for node in range(1, NODES + 1):
        machine = cluster.machine()
        if node in small_disks:
            machine.disk = SmallDisk(cluster.root / f"disk-{machine.name}")
            machine.disk.begin(_DISK_MIB)
        if node in own_clocks:
            machine.clock = cluster.root / f"clock-{machine.name}"
            set_clock(machine.clock, 0)
        if node == 1:
            machine.init()
        else:
            machine.join(cluster.machines[0].token())
        machine.serve()
    cluster.wait_for_voters(NODES)
    cluster.machines[0].ask("protect", "/", _PROTECTION)
