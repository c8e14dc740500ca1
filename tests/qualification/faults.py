"""The faults that any deployment can have. Each function injects one, and returns when it has been undone."""

import itertools
import shutil
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from random import Random

import attrs

from tests.mount.bricks import destroy_brick
from tests.qualification.hosts import Host, require, retry, send_signal
from tests.qualification.records import Record

OUTAGE_S = 25  # long enough for an alert, and for leases and locks to expire
_NODE_ALERTS = ("DWFS_NODE_UNREACHABLE", "DWFS_STANDBY_UNAVAILABLE")
_ALL_ROLES = ("daemon", "group", "mount", "gateway")
_IDS = itertools.count(1)


def fault(*, kills=False, alone=False):
    """Declare a fault. `kills` ends its node's processes; `alone` leaves no host for another fault to act on."""

    def declare(function):
        function.kills, function.alone = kills, alone
        return function

    return declare


@attrs.frozen
class Scene:
    """The circumstances of one fault. All faults of a round damage the same node, which the volume must tolerate."""

    deployment: object
    kind: str
    node: Host | None = None
    random: Random | None = None

    @contextmanager
    def outage(self, hosts, disrupted=(), alerts=(), scope=None, **details):
        """Record the fault. Only the `disrupted` hosts may see errors, and one of the `alerts` must fire."""
        record, number = Record(self.deployment.root / "faults.jsonl"), next(_IDS)
        names = {"hosts": [host.name for host in hosts], "disrupts": [host.name for host in disrupted]}
        record.add("begun", id=number, kind=self.kind, alerts=alerts, scope=scope, **names, **details)
        yield
        record.add("ended", id=number)

    def node_details(self):
        """Return the texts by which an alert can name the node."""
        return {"subjects": [f"({self.node.node_name})", str(self.node.data)]}

    def node_outage(self):
        return self.outage([self.node], [self.node], _NODE_ALERTS, "node", **self.node_details())

    def clients(self, hosts):
        """Choose one of some hosts, or none if each is spared or already has this round's outage."""
        is_only_node = len(self.deployment.nodes) == 1
        hosts = [host for host in hosts if is_only_node or host not in (self.node, *self.deployment.spared)]
        return self.random.sample(hosts, min(1, len(hosts)))


@contextmanager
def crashed(deployment, hosts):
    """Kill all processes of some hosts without notice to their peers, and start them again afterward."""
    with deployment.network.partition(hosts):
        for host in hosts:
            host.kill(*_ALL_ROLES)
        yield
    for host in hosts:
        if host.data.exists():
            host.serve()
        else:
            deployment.replace_node(host)
    for host in hosts:
        if host.mount_arguments:
            retry(host.mount)
        if host.gateway_arguments:
            retry(host.start_gateway)


def _pause(pids, seconds):
    require(pids, "there is no process to pause")
    send_signal(pids, signal.SIGSTOP)
    time.sleep(seconds)
    send_signal(pids, signal.SIGCONT)


@fault(kills=True)
def kill_daemon(scene):
    with scene.node_outage():
        scene.node.kill("daemon", "group")
        time.sleep(OUTAGE_S)
        scene.node.serve()


@fault(kills=True)
def restart_daemon(scene):
    with scene.outage([scene.node]):
        scene.node.kill("daemon")
        scene.node.serve()


@fault(kills=True)
def kill_groups(scene):
    if scene.node.pids("group"):  # otherwise the fault is not counted
        with scene.outage([scene.node]):
            scene.node.kill("group")


@fault(kills=True)
def crash_host(scene):
    with scene.node_outage(), crashed(scene.deployment, [scene.node]):
        time.sleep(OUTAGE_S)


@fault(kills=True, alone=True)
def lose_node(scene):
    node = scene.node
    with scene.node_outage(), crashed(scene.deployment, [node]):
        for log in node.data.glob("*.log*"):
            shutil.copy(log, node.directory / f"lost-{time.strftime('%H%M%S')}-{log.name}")
        time.sleep(OUTAGE_S)
        for path in node.disk.path.iterdir():
            shutil.rmtree(path)


@fault()
def pause_node(scene):
    with scene.node_outage():
        _pause(scene.node.pids("daemon", "group"), OUTAGE_S)


@fault()
def pause_daemon(scene):
    with scene.outage([scene.node]):
        _pause(scene.node.pids("daemon"), scene.random.uniform(1, 6))


@fault()
def isolate_node(scene):
    with scene.node_outage(), scene.deployment.network.partition([scene.node]):
        time.sleep(OUTAGE_S)


@fault()
def partition_one_direction(scene):
    outgoing = scene.random.random() < 0.5
    with (
        scene.node_outage(),
        scene.deployment.network.partition([scene.node], outgoing=outgoing, incoming=not outgoing),
    ):
        time.sleep(OUTAGE_S)


@fault()
def fill_disk(scene):
    with scene.outage([scene.node], [scene.node], ("DWFS_METADATA_FULL", *_NODE_ALERTS)):
        for _ in range(OUTAGE_S):  # also take the space that the daemon frees
            scene.node.disk.fill()
            time.sleep(1)
        scene.node.disk.free()


@fault()
def delay_and_loss(scene):
    hosts = [scene.random.choice(scene.deployment.nodes)]
    with scene.outage(hosts), scene.deployment.network.delay_and_loss(hosts):
        time.sleep(OUTAGE_S)


@fault()
def lose_brick(scene):
    node, path = scene.node, scene.random.choice(scene.node.bricks())
    replacement = node.disk.path / f"brick-new-{next(_IDS)}"

    def replace():
        numbers = {Path(brick["path"]): brick["id"] for brick in node.dwd("brick ls")["bricks"]}
        if replacement not in numbers:
            node.dwd("brick replace", numbers[path], replacement, "--yes")

    with scene.outage([node], alerts=("DWFS_BRICK_MISSING", "DWFS_BRICK_FAULTED")):
        destroy_brick(path)
        time.sleep(OUTAGE_S)
        retry(replace, 300)


def flip_bits(directory, random):
    """Flip one bit in each of up to 20 files."""
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    for path in random.sample(paths, min(20, len(paths))):
        with suppress(FileNotFoundError), path.open("r+b") as file:  # the daemon has removed it
            offset = file.seek(random.randrange(max(1, path.stat().st_size)))
            flipped = bytes(byte ^ 1 << random.randrange(8) for byte in file.read(1))
            file.seek(offset)
            file.write(flipped)


@fault()
def corrupt_shards(scene):
    bricks = [brick for brick in scene.node.bricks() if any(brick.glob("shards/*/*"))]
    if not bricks:  # a new node may have no shards yet, and the fault is then not counted
        return
    with scene.outage([scene.node]):
        flip_bits(scene.random.choice(bricks) / "shards", scene.random)
        time.sleep(OUTAGE_S + 10)
        retry(lambda: scene.node.dwd("scrub start", "--wait"), 600)  # fails until a scrub finds no damage


@fault()
def kill_mount(scene):
    for host in scene.clients(scene.deployment.mounts):
        with scene.outage([host], [host], client="mount"):
            host.kill("mount")
            time.sleep(scene.random.uniform(0, 10))
            retry(host.mount)


@fault()
def pause_mount(scene):
    for host in scene.clients(scene.deployment.mounts):
        with scene.outage([host], [host], client="mount"):
            _pause(host.pids("mount"), scene.random.uniform(3, OUTAGE_S))


@fault()
def isolate_client(scene):
    deployment = scene.deployment
    hosts = scene.clients([host for host in deployment.mounts if host not in deployment.nodes])
    with scene.outage(hosts, hosts), deployment.network.partition(hosts):
        time.sleep(scene.random.choice((8, OUTAGE_S, 70)))  # a session expires after 60 s


@fault()
def kill_gateway(scene):
    for host in scene.clients(scene.deployment.gateways):
        with scene.outage([host], [host], client="gateway"):
            host.kill("gateway")
            retry(host.start_gateway)


@fault()
def rotate_key(scene):
    with scene.outage(scene.deployment.nodes):
        scene.deployment.rotate_key()


@fault()
def rotate_ca(scene):
    admin = scene.random.choice(scene.deployment.admins)
    with scene.outage([admin]):
        retry(lambda: admin.dwd("ca rotate", "--yes"), 300)
        retry(lambda: require(not admin.dwd("ca status")["under_way"], "the CA rotation has not ended"))


NODE = (kill_daemon, crash_host, lose_node, pause_node, isolate_node, partition_one_direction, fill_disk)
STORAGE = (lose_brick, corrupt_shards)
CLIENT = (kill_mount, pause_mount, isolate_client, kill_gateway)
