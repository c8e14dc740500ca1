"""The admin commands of a plan, which run during the faults. Any may be refused or fail, but each must end."""

import random
from contextlib import suppress

from dwd.model.units import GIB
from tests.system_simulation.deployment import DIRECTORIES
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.disks import ROOT, Disk
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.plan import Step
from tests.system_simulation.programs import Snapshot, Workload

_REPORTS = ("status", "health detail", "brick ls", "heal status", "snapshot ls", "lock ls", "node ls", "top")


class Command:
    def __init__(self, step: Step, workload: Workload) -> None:
        self._step, self._workload, self._draw = step, workload, random.Random(step.seed)
        self._deployment = workload.deployment
        self._region = self._draw.choice(self._deployment.data_regions)
        self._node = self._draw.choice(self._region.nodes)

    def run(self) -> None:
        text = f"step {self._step.number}, {self._step.kind} on {self._node}"
        is_disruptive = self._step.kind in {"pause region", "promote"}
        with self._workload.disturbances.during(text, lambda _: is_disruptive, is_fault=False):
            try:
                getattr(self, self._step.kind.replace(" ", "_").lower())()
            except CommandFailed as failure:
                HISTORY.note(f"{self._step.kind}: {failure}", source="operator")
                HISTORY.reached["failed commands"] += 1
            else:
                HISTORY.reached[self._step.kind] += 1

    def reports(self) -> None:
        for command in self._draw.sample(_REPORTS, 3):
            self._node.dwd(command)

    def snapshot(self) -> None:
        expected = [file.watch() for file in self._workload.files]
        self._node.dwd("snapshot create", name := f"step{self._step.number}")
        for observation in expected:
            observation.last = len(observation.file.versions)
        snapshot = Snapshot(name, self._region, expected, self._deployment.may_lag(self._region))
        self._workload.snapshots.append(snapshot)
        if self._draw.random() < 0.3:
            sleep(self._draw.uniform(0, 30))
            snapshot.is_removed = True
            self._node.dwd("snapshot rm", name)

    def transfer(self) -> None:
        self._node.dwd("node transfer", self._draw.choice(self._region.nodes).name)

    def scrub(self) -> None:
        self._node.dwd("scrub start")

    def fsck(self) -> None:
        self._node.dwd("fsck")

    def protect(self) -> None:
        self._node.dwd("protect", self._draw.choice(DIRECTORIES), self._draw.choice(("Replica3", "4+2", "2+2")))

    def _brick(self) -> int:
        return self._draw.choice(self._node.dwd("brick ls")["bricks"])["id"]

    def drain(self) -> None:
        brick = self._brick()
        try:
            self._node.dwd("brick drain", brick)
            sleep(self._draw.uniform(0, 20))
        finally:  # a command that has failed may have taken effect
            wait_until(lambda: self._cancel_drain(brick), f"the drain of brick {brick} is cancelled", 1200)

    def _cancel_drain(self, brick: int) -> bool:
        bricks = self._region.dwd("brick ls")["bricks"]
        if any(row["id"] == brick and row["standing"] in {"draining", "drained"} for row in bricks):
            self._region.dwd("brick drain", brick, "--cancel")
        return True

    def drain_node(self) -> None:
        name = self._draw.choice(self._region.nodes).name
        try:
            self._node.dwd("node drain", name)
            sleep(self._draw.uniform(0, 20))
        finally:
            wait_until(lambda: self._undo("node undrain", name), f"the drain of {name} is cancelled", 1200)

    def weigh(self) -> None:
        self._node.dwd("brick weigh", self._brick(), self._draw.choice((0.3, 3)))

    def add_brick(self) -> None:
        node = self._node
        disk = Disk(ROOT / node.name / f"added{self._step.number}", GIB, node.data_disk.sync_s)
        node.disks.append(disk)
        node.dwd("brick add", disk.path / "brick")

    def add_node(self) -> None:
        if len(self._region.nodes) > 1:
            node = self._region.new_node([GIB] * 2, self._node.data_disk.sync_s)
            token = self._node.dwd("token create")["token"]
            wait_until(lambda: self._region.join(node, token) or True, f"{node} has joined", 1200)

    def rotate_ca(self) -> None:
        self._node.dwd("ca rotate")

    def split(self) -> None:
        self._node.dwd("partition split", self._draw.choice(DIRECTORIES))

    def move(self) -> None:
        target = self._draw.choice(self._region.nodes).name
        self._node.dwd("partition move", self._draw.choice(DIRECTORIES), "--to", target)

    def pause_region(self) -> None:
        other = self._draw.choice([region for region in self._deployment.regions if region is not self._region])
        with suppress(CommandFailed):
            self._node.dwd("region pause", other.name_in_group)
        sleep(self._draw.uniform(1, 30))
        wait_until(lambda: self._undo("region resume", other.name_in_group), f"{other} is resumed", 1200)

    def sync_region(self) -> None:
        other = next(region for region in self._deployment.data_regions if region is not self._region)
        self._node.dwd("region sync", other.name_in_group)

    def _undo(self, command: str, name: str) -> bool:
        try:
            self._region.dwd(command, name)
        except CommandFailed as failure:
            if failure.code != "nothing-to-do":
                raise
        return True

    def promote(self) -> None:
        self._node.dwd("region promote", "--planned")
