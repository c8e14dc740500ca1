"""Run five real nodes and three busy mounts under every kind of fault, and check the invariants.

Each node has its own network namespace. Two have a small disk that can fill up, and those without a mount have a clock
that can jump. The workload runs on n1, n2 and n3 (ledgers.py, registers.py). Faults are generated from the seed
(fault_schedule.py) and then injected (fault_injector.py).

Afterward, no acknowledged operation may be lost or applied twice, every history must be linearizable, every mount must
return every byte, fsck must have no findings, and all five state stores must hold the same rows.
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
from tests.cluster.fault_injector import FaultInjector
from tests.cluster.fault_schedule import Topology, generate_schedule
from tests.cluster.load_process import LoadProcess, LoadReport
from tests.cluster.machines import Cluster
from tests.cluster.networks import Networks, can_make_networks
from tests.cluster.own_clock import set_clock
from tests.cluster.replicas import first_difference, read_replica, wait_for_quiet
from tests.harness.idleness import wait_until_idle

NODES: Final = 5
MOUNTED: Final = (1, 2, 3)
SMALL_DISKS: Final = (3, 5)
OWN_CLOCKS: Final = (4, 5)
_DISK_MIB: Final = 2048
_PROTECTION: Final = "3+2"  # one shard per node, so complete segments stay readable with two nodes down
_COOLDOWN_S: Final = 5.0  # of load after the last fault
_RESUMED_S_MAX: Final = 60.0  # for every mount to complete an operation after it, on a busy machine
_HEALED_S_MAX: Final = 60.0
_SWEPT_S_MAX: Final = 180.0
_DISK_FULL_PATTERN: Final = (
    "no space left for the log|not enough free space for a snapshot|No space left|is full"  # logged during FULL
)
_EXPECTED: Final = re.compile(_DISK_FULL_PATTERN)


def can_run() -> bool:
    """Return whether this user can create network namespaces and loop devices on this machine."""
    return can_make_networks() and can_make_disks()


@attrs.define
class Summary:
    """The results of a fault run."""

    seed: int
    seconds: float
    load: str  # the machine's load average at the end
    operations: dict[str, int] = attrs.field(factory=dict)
    failed: dict[str, int] = attrs.field(factory=dict)
    examples: list[str] = attrs.field(factory=list)  # of failed operations
    faults: dict[str, int] = attrs.field(factory=dict)
    silence_s: dict[str, float] = attrs.field(factory=dict)  # the longest stall, by mount
    resumed_s: list[float] = attrs.field(factory=list)  # until the first other mount resumed, for each leader kill
    registers: int = 0
    undecided: int = 0
    uncertain: int = 0
    replicas: dict[str, str] = attrs.field(factory=dict)
    violations: list[str] = attrs.field(factory=list)


@attrs.define(eq=False)
class FaultRun:
    """One run of the workload under a seeded fault schedule."""

    seed: int
    seconds: float
    log: Callable[[str], None]
    cluster: Cluster = attrs.field(init=False)
    violations: list[str] = attrs.field(factory=list)

    def run(self) -> Summary:
        """Create the cluster, inject the faults, check it and tear it down. A violation keeps its directory."""
        began = time.monotonic()
        self.cluster = Cluster(Path(tempfile.mkdtemp(prefix="dwo-")), networks=Networks())
        summary = Summary(self.seed, self.seconds, "")
        try:
            start_in_namespaces(self.cluster, SMALL_DISKS, OWN_CLOCKS)
            mounts = {node: self.cluster.machines[node - 1].mount() for node in MOUNTED}
            self.log(f"{time.monotonic() - began:.0f} s: {NODES} nodes vote, {len(mounts)} mounts")
            load_process = LoadProcess(self.seed, mounts)
            try:
                self._inject_faults(load_process, summary)
            finally:
                load_process.end()
            self._check(summary)
        finally:
            self.violations += [problem for problem in self.cluster.end() if not _EXPECTED.search(problem)]
        summary.violations = self.violations
        summary.load = " ".join(f"{load:.1f}" for load in os.getloadavg())
        if not summary.violations:
            shutil.rmtree(self.cluster.root)
        else:
            self.log(f"the files are kept in {self.cluster.root}")
        return summary

    # ---- fault injection ----

    def _inject_faults(self, load_process: LoadProcess, summary: Summary) -> None:
        injector = FaultInjector(self.cluster, MOUNTED, load_process, self.log)
        site = Topology(NODES, MOUNTED, SMALL_DISKS, OWN_CLOCKS)
        injector.perform(generate_schedule(self.seed, self.seconds, site), self.seconds)
        self.violations += injector.violations
        faults_ended = time.monotonic()
        time.sleep(_COOLDOWN_S)
        while (stalled := load_process.silent_since(faults_ended)) and time.monotonic() < faults_ended + _RESUMED_S_MAX:
            time.sleep(1)
        for node in stalled:
            self.violations.append(
                f"n{node}: no operation completed in the {_RESUMED_S_MAX:.0f} s after the last fault"
            )
        load_process.stop()
        self.log(f"checking; violations so far: {self.violations or 'nothing'}")  # a hung mount would block the check
        report = load_process.check()
        self.violations += report.violations
        _summarize(summary, report, injector)

    # ---- final checks ----

    def _check(self, summary: Summary) -> None:
        try:
            self.cluster.wait_for_voters(NODES)
            self._wait_for_clean_fsck()
            for machine in self.cluster.machines:
                machine.unmount()
        except AssertionError as failure:
            self.violations.append(str(failure))
            return
        self._check_replicas(summary)

    def _wait_for_clean_fsck(self) -> None:
        """Wait until healing is complete and no unreferenced shard remains.

        A node whose request got no reply may have left a shard that only a leader may remove. A new leader sweeps at
        once, and otherwise the sweep runs within an hour. Uncertain shards are rechecked every minute.
        """
        wait_until_idle(*self.cluster.machines, seconds=_HEALED_S_MAX + _SWEPT_S_MAX)
        (self.cluster.leader() or self.cluster.machines[0]).request("node transfer")
        self.cluster.wait_for_clean_fsck()

    def _check_replicas(self, summary: Summary) -> None:
        if not wait_for_quiet(self.cluster):
            self.violations.append("the replicas do not converge on one log index")
        for machine in self.cluster.machines:
            machine.kill()
        replicas = {machine.name: read_replica(machine.data) for machine in self.cluster.machines}
        summary.replicas = {
            name: f"{replica.applied}: {replica.rows} rows, {replica.digest}" for name, replica in replicas.items()
        }
        if len(set(replicas.values())) != 1:
            first = self.cluster.machines[0]
            for machine in self.cluster.machines[1:]:
                if replicas[machine.name] != replicas[first.name]:
                    where = first_difference(first.data, machine.data)
                    self.violations.append(f"{first.name} and {machine.name} differ: {summary.replicas}; {where}")


def _summarize(summary: Summary, report: LoadReport, injector: FaultInjector) -> None:
    summary.operations, summary.failed = dict(report.counts), dict(report.failed)
    summary.examples, summary.faults = report.examples, dict(injector.counts)
    summary.registers, summary.undecided, summary.uncertain = report.registers, report.undecided, report.uncertain
    for node, times in report.ended.items():
        ends = sorted(ended for _, ended in times)
        summary.silence_s[f"n{node}"] = max((after - before for before, after in pairwise(ends)), default=0.0)
    for kill in injector.kills:
        after = [report.resumed_after(kill.at, node) for node in report.ended if node != kill.node]
        if kill.was_leader:
            summary.resumed_s.append(min((delay for delay in after if delay is not None), default=float("inf")))


def start_in_namespaces(cluster: Cluster, small_disks: tuple[int, ...], own_clocks: tuple[int, ...]) -> None:
    """Start a cluster of voters, each in its own network namespace."""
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
    cluster.machines[0].request("protect", "/", _PROTECTION)
