"""The faults of a plan. Each method injects one, waits, and undoes it as an operator would.

A fault that destroys data or rolls a node back first waits until the region reports itself protected, and no other
fault begins until it has ended. The product promises nothing beyond that.
"""

import random
import shutil
import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import product
from pathlib import Path

from dwd.model.units import GIB, KIB
from dwd.storage.maintenance import healing
from tests.system_simulation import checks
from tests.system_simulation.deployment import Deployment
from tests.system_simulation.disturbances import Disturbances
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.disks import ROOT, Disk
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import SCHEDULER, Host, now, sleep
from tests.system_simulation.mounts import Mount
from tests.system_simulation.nodes import CommandFailed, Node, Region, wait_until
from tests.system_simulation.plan import Step
from tests.system_simulation.programs import Workload

_DAY_S = 86_400


def _everything(_: Mount) -> bool:
    return True


@contextmanager
def blocked(links: Iterable[tuple[Host, Host]]) -> Iterator[None]:
    """Drop what is sent over these links, each in one direction."""
    links = [link for link in links if link[0] is not link[1] and link not in NETWORK.down]
    for link in links:
        NETWORK.block(*link)
    try:
        yield
    finally:
        for link in links:
            NETWORK.unblock(*link)


def isolated(hosts: Iterable[Host]):
    """Drop all traffic between these hosts and the others."""
    inside = list(hosts)
    links = list(product(inside, (host for host in NETWORK.hosts.values() if host not in inside)))
    return blocked([*links, *(link[::-1] for link in links)])


def hosts_of(region: Region) -> list[Host]:
    return [host for host in NETWORK.hosts.values() if host.site == region.name]


class Fault:
    def __init__(self, step: Step, workload: Workload, busy: set[object]) -> None:
        self._step, self._seconds, self._draw = step, step.seconds, random.Random(step.seed)
        self._workload, self._busy = workload, busy
        self._deployment: Deployment = workload.deployment
        self._disturbances: Disturbances = workload.disturbances
        self._claimed: list[object] = []

    def inject(self) -> None:
        try:
            getattr(self, self._step.kind.replace(" ", "_"))()
        except _NoTarget:
            HISTORY.note(f"{self._step.kind} has no target", source="fault")
        else:
            HISTORY.reached[self._step.kind] += 1
        self._busy.difference_update(self._claimed)

    def _claim(self, candidates: Iterable):
        """Choose one that no other fault is using."""
        if not (free := [candidate for candidate in candidates if candidate not in self._busy]):
            raise _NoTarget
        self._claimed.append(chosen := self._draw.choice(free))
        self._busy.add(chosen)
        return chosen

    def _node(self, *, in_cluster: bool = False, with_data: bool = False) -> Node:
        """Choose a node, and half of the time a leader."""
        regions = self._deployment.data_regions if with_data else self._deployment.regions
        nodes = [node for region in regions if len(region.nodes) > 1 or not in_cluster for node in region.nodes]
        region = self._draw.choice(nodes).region
        if len(region.nodes) > 1 and self._draw.random() < 0.5 and not self._busy:
            with suppress(CommandFailed):
                return self._claim([region.leader()])
        return self._claim(region.nodes)

    def _disk(self) -> tuple[Node, Disk]:
        node = self._draw.choice([node for region in self._deployment.data_regions for node in region.nodes])
        return node, self._claim(node.disks)

    @contextmanager
    def _during(
        self, target: object, excuses: Callable[[Mount], bool] = lambda _: False, stops: Node | None = None
    ) -> Iterator[None]:
        """`stops` is a node whose processes may end with an error. The operator starts it again afterward."""
        with self._disturbances.during(f"step {self._step.number}, {self._step.kind}: {target}", excuses, stops):
            self._workload.burst()
            sleep(self._draw.uniform(0, self._draw.choice((0.01, 0.05, 0.3))))
            SCHEDULER.after(self._draw.uniform(0, 0.5), self._workload.burst)  # before anything has noticed the fault
            yield
            if stops is not None and stops.is_wanted:
                stops.start()
            self._workload.burst()

    def _without(self, node: Node, *, may_exit: bool = False):
        """A cluster tolerates the loss of one node, except for that node's own mounts."""
        is_alone = len(node.region.nodes) < 3 and not node.region.is_witness
        return self._during(node, lambda mount: is_alone or mount.node is node, node if may_exit else None)

    # Processes

    def kill(self) -> None:
        with self._without(node := self._node()):
            node.kill(with_groups=self._draw.random() < 0.5)
            sleep(self._seconds)
            node.start()

    def stop(self) -> None:
        with self._without(node := self._node()):
            node.stop()
            sleep(self._seconds)
            node.start()

    def pause(self) -> None:
        with self._without(node := self._node()):
            self._pause(node.processes)

    def _pause(self, processes: list) -> None:
        for process in processes:
            process.pause()
        sleep(self._seconds)
        for process in processes:
            process.resume()

    def crash_host(self) -> None:
        """Kill everything on a host, which sends nothing more. Its page cache survives."""
        node = self._node()
        mounts = [self._claim([mount]) for mount in self._deployment.mounts if mount.node is node]
        with self._without(node), isolated([node.host]):
            node.kill()
            for mount in mounts:
                mount.kill()
            sleep(self._seconds)
        node.start()
        for mount in mounts:
            mount.try_to_mount()

    def long_outage(self) -> None:
        self._workload.slowdown *= 20
        self._draw.choice((self.kill, self.crash_host, self.unplugged_disk))()
        self._workload.slowdown /= 20

    def _group(self):
        node = self._claim(node for node in self._deployment.nodes if len(node.processes) > 1)
        process = self._draw.choice(node.processes[1:])
        is_alone = len(node.region.nodes) < 3
        return process, self._during(process.name, lambda mount: is_alone or mount.node is node)

    def pause_group(self) -> None:
        process, disturbance = self._group()
        with disturbance:
            self._pause([process])

    def kill_group(self) -> None:
        process, disturbance = self._group()
        with disturbance:
            process.exit(-signal.SIGKILL)

    def kill_mount(self) -> None:
        mount = self._claim(self._deployment.mounts)
        with self._during(mount, lambda other: other is mount):
            mount.kill()
            sleep(self._seconds)
            mount.try_to_mount()

    def pause_mount(self) -> None:
        mount = self._claim(self._deployment.mounts)
        with self._during(mount, lambda other: other is mount):
            self._pause([mount.process])

    def remount(self) -> None:
        self._remount(self._claim(self._deployment.mounts))

    def _remount(self, mount: Mount) -> None:
        with self._during(mount, lambda other: other is mount):
            mount.unmount()
            mount.try_to_mount()

    # The network

    def reset_connections(self) -> None:
        with self._during(node := self._node()):
            NETWORK.reset(node.host)

    def isolate(self) -> None:
        with self._without(node := self._node(in_cluster=True)), isolated([node.host]):
            sleep(self._seconds)

    def asymmetric_partition(self) -> None:
        node, direction = self._node(in_cluster=True), self._draw.choice((1, -1))
        with self._without(node), blocked((node.host, other)[::direction] for other in self._deployment.hosts):
            sleep(self._seconds)

    def partition(self) -> None:
        """Drop a random third of all directions."""
        links = [link for link in product(self._deployment.hosts, repeat=2) if self._draw.random() < 1 / 3]
        text = ", ".join(f"{source.name}>{target.name}" for source, target in links if source is not target)
        with self._during(text, _everything), blocked(links):
            sleep(self._seconds)

    def slow_network(self) -> None:
        node, delay_s = self._node(), self._draw.choice((0.01, 0.05, 0.2))
        with self._during(f"{node} by {delay_s} s", lambda _: delay_s > 0.1):
            NETWORK.extra_delay_s[node.host] = delay_s
            sleep(self._seconds)
            del NETWORK.extra_delay_s[node.host]

    def isolate_region(self) -> None:
        region = self._claim(self._deployment.regions)
        with self._during(region, lambda _: not region.is_witness), isolated(hosts_of(region)):
            sleep(self._seconds)

    def kill_region(self) -> None:
        region = self._claim(self._deployment.regions)
        nodes = [self._claim([node]) for node in region.nodes]
        with self._during(region, lambda _: not region.is_witness):
            for node in nodes:
                node.kill()
            sleep(self._seconds)
            for node in nodes:
                node.start()

    def clock_jump(self) -> None:
        node = self._node()
        jump_s = self._draw.choice((1, -1)) * self._draw.choice((5, 7200, 40 * _DAY_S, 4000 * _DAY_S))
        with self._during(f"{node} by {jump_s} s", lambda _: abs(jump_s) > 60):
            node.host.wall_offset_ns = jump_s * 10**9
            sleep(self._seconds)
            node.host.wall_offset_ns = 0

    # Disks

    def slow_disk(self) -> None:
        disk = self._claim(disk for node in self._deployment.nodes for disk in (node.data_disk, *node.disks))
        with self._during(disk.path):
            disk.slowdown = self._draw.choice((0.03, 0.3)) / disk.sync_s
            sleep(self._seconds)
            disk.recover()

    def _any_disk(self):
        """Choose a brick, or sometimes the metadata disk, without which the whole node fails."""
        if self._draw.random() < 0.7:
            _, disk = self._disk()
            return disk, self._during(disk.path)
        node = self._node()
        return self._claim([node.data_disk]), self._without(node, may_exit=self._step.kind == "failing disk")

    def hung_disk(self) -> None:
        disk, disturbance = self._any_disk()
        with disturbance:
            disk.is_hung = True
            sleep(self._seconds)
            disk.recover()

    def failing_disk(self) -> None:
        disk, disturbance = self._any_disk()
        with disturbance:
            disk.is_failing = True
            sleep(self._seconds)
            disk.recover()

    def unplugged_disk(self) -> None:
        _, disk = self._disk()
        with self._during(disk.path):
            disk.unplug()
            sleep(self._seconds)
            disk.plug_in()

    def flapping_disk(self) -> None:
        """A disk that is missing and hung in turn has been offline all the time, so its repair must begin."""
        node, disk = self._disk()
        with self._during(disk.path):
            began = now()
            while now() < began + self._seconds:
                disk.unplug()
                disk.recover()
                sleep(self._draw.uniform(5, 20))
                disk.is_hung, disk.is_failing = self._draw.random() < 0.7, True
                disk.plug_in()
                sleep(self._draw.uniform(5, 20))
            if now() > began + healing.GRACE_S + 30 and self._disturbances.faults_since(began) == 1:
                checks.check_repair_has_begun(node.region, disk)
            disk.recover()

    def full_disks(self) -> None:
        region = self._draw.choice(self._deployment.data_regions)
        disks = [disk for node in region.nodes for disk in node.disks if disk not in self._busy]
        disks = [self._claim([disk]) for disk in self._draw.sample(disks, self._draw.randint(0, len(disks)))]
        with self._during(" ".join(str(disk.path) for disk in disks), _everything):
            for disk in disks:
                disk.leave_free(self._draw.choice((0, 100 * KIB, 5000 * KIB)))
            sleep(self._seconds)
            for disk in disks:
                disk.leave_free(None)

    def full_metadata_disk(self) -> None:
        disk = self._claim(node.data_disk for node in self._deployment.nodes)
        with self._during(disk.path, _everything):
            disk.leave_free(self._draw.choice((0, 100 * KIB)))
            sleep(self._seconds)
            disk.leave_free(None)

    # Destructive faults

    def lost_disk(self) -> None:
        node, disk = self._disk()
        path = disk.path / "brick"
        bricks = [brick["id"] for brick in node.dwd("brick ls")["bricks"] if brick["path"] == str(path)]
        with self._during(disk.path):
            disk.replace()
            sleep(self._seconds)
            self._workload.stream(self._draw.choice((0.0, 1.5, 1.5)))
            for brick in bricks:
                wait_until(
                    lambda brick=brick: node.dwd("brick replace", brick, path), f"brick {brick} is replaced", 300
                )

    def damaged_shards(self) -> None:
        """Corrupt or delete some shards of one disk, and scrub. A first repair may lack a node, or lose its leader."""
        node, disk = self._disk()
        region, shards = node.region, sorted(disk.path.glob("brick/shards/*/*"))
        leader = wait_until(region.leader, "a node leads") if len(region.nodes) > 2 else node
        others = [other for other in region.nodes if other not in {node, leader}]
        absent = self._draw.sample(others, bool(others) and self._draw.random() < 0.7)
        with self._during(disk.path, lambda _: bool(absent)):
            for shard in self._draw.sample(shards, min(len(shards), self._draw.choice((1, 5, 50)))):
                HISTORY.note(f"damages {shard}", source="fault")
                self._damage(shard)
            with isolated(other.host for other in absent):
                with suppress(CommandFailed):
                    leader.dwd("scrub start")
                sleep(self._seconds)
            for successor in (self._draw.choice(region.nodes), leader) if others else ():
                sleep(self._draw.uniform(1, 5))
                with suppress(CommandFailed):
                    leader.dwd("node transfer", successor.name)
            wait_until(lambda: region.dwd("scrub start", "--wait"), "a scrub has ended", 600)

    def _damage(self, shard: Path) -> None:
        if not shard.exists():
            return
        content = bytearray(shard.read_bytes())
        if not content or self._draw.random() < 0.3:
            shard.unlink()
        else:
            content[self._draw.choice((0, -1, len(content) // 2))] ^= 0xFF
            shard.write_bytes(content)

    def lost_node(self) -> None:
        node = self._node(in_cluster=True)
        region = node.region
        if any(mount.node is node for mount in self._deployment.mounts):
            raise _NoTarget
        with self._during(node):
            node.kill()
            region.nodes.remove(node)
            sleep(self._seconds)
            replacement = region.new_node([GIB] * len(node.disks), node.data_disk.sync_s)
            wait_until(lambda: region.join(replacement) or True, "a new node has joined")
            wait_until(lambda: region.dwd("node remove", node.name, "--force"), f"{node} is removed", 300)
        for mount in [mount for mount in self._deployment.mounts if mount.node is None and node in mount.servers]:
            if sum(server in region.nodes for server in mount.servers) < 2:  # it uses only the nodes that it lists
                mount.servers = list(region.nodes)
                self._remount(self._claim([mount]))

    def old_copy(self) -> None:
        """Put a node back to a copy of its data directory, in a cluster perhaps with its bricks."""
        node = self._node(with_data=True)
        is_alone = len(node.region.nodes) == 1
        if is_alone and (self._deployment.plan.has_groups or len(self._deployment.regions) > 1):
            raise _NoTarget  # the manual leaves these to the operator
        directories = [node.data, *(node.bricks if not is_alone and self._draw.random() < 0.5 else ())]
        copies = ROOT / f"copy-{self._step.number}"
        for index, directory in enumerate(directories):
            shutil.copytree(
                directory, copies / str(index), symlinks=True, ignore=shutil.ignore_patterns("*.sock", "*-shm")
            )
        sleep(self._seconds)
        with self._without(node):
            node.kill()
            for index, directory in enumerate(directories):
                shutil.rmtree(directory)
                shutil.copytree(copies / str(index), directory, symlinks=True)
            shutil.rmtree(copies)
            node.start()


class _NoTarget(Exception):
    pass
