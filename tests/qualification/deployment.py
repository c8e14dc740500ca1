"""What all deployments share: their hosts, and the commands of the guides that build and repair them."""

import json
from abc import ABC, abstractmethod

from tests.gateway.harness import self_signed
from tests.qualification.alerts import RECEIVER_URL, receive_alerts
from tests.qualification.applications import Git, Postgresql, Rclone, Rsync, Sqlite
from tests.qualification.hosts import Host, require, retry
from tests.qualification.installations import CURRENT, PREVIOUS
from tests.qualification.network import Network
from tests.qualification.program import WORK
from tests.qualification.records import Record
from tests.qualification.writers import Appender, Closer, Maildir, Probe, Writer


class Deployment(ABC):
    node_names = ()
    other_names = ()
    lanes = ()  # each round takes one fault from every lane
    is_encrypted = True
    exists_in_previous_release = False

    def __init__(self, root, installations, *, upgrade):
        self.root, self.installations = root, installations
        self.needs_upgrade = upgrade and self.exists_in_previous_release
        names = (*self.node_names, *self.other_names, "restore")
        self.network = Network(len(names))
        self.hosts = {}
        for number, name in enumerate(names, 1):
            installation = installations / (PREVIOUS if self.needs_upgrade else CURRENT)
            self.hosts[name] = Host(name, number, *self.network.ports[number], root / name, installation)
            (root / name).mkdir()
        self.nodes = [self.hosts[name] for name in self.node_names]
        self.alerts = Record(root / "alerts.jsonl")
        for node in self.nodes:
            node.add_disk()
            receive_alerts(node, self.alerts)
        self.key_options = ()
        if self.is_encrypted:
            self.generate_key()

    @abstractmethod
    def build(self):
        """Create, configure and mount the volume."""

    def enable_new_features(self):
        """Configure what the previous release lacks."""
        self.admin.dwd("trash set", "--days", 1)

    @property
    def admin(self):
        """The node that runs admin commands and scheduled backups."""
        return self.nodes[0]

    @property
    def admins(self):
        """One such node for each region that stores data."""
        return [self.admin]

    @property
    def serving_nodes(self):
        """The nodes that answer admin commands."""
        return self.nodes

    @property
    def spared(self):
        """The hosts whose processes no fault kills, so that a leak has time to show."""
        return [self.nodes[0]]

    @property
    def mounts(self):
        return [host for host in self.hosts.values() if host.mount_arguments and host.name != "restore"]

    @property
    def primary_mounts(self):
        """The mounts that share locks and see each other's changes at once."""
        return [host for host in self.mounts if host.region == self.nodes[0].region]

    @property
    def gateways(self):
        return [node for node in self.nodes if node.gateway_arguments]

    @property
    def backup_target(self):
        return self.root / "backups"

    def victim(self, planned):
        """Return the node that a round damages."""
        return planned.node

    def programs(self):
        """Yield the class and host of each program."""
        mounts = self.primary_mounts
        yield from ((kind, host) for host in self.mounts for kind in (Probe, Writer))
        yield from ((kind, host) for host in mounts for kind in (Closer, Appender, Maildir, Sqlite))
        yield from ((kind, mounts[index % len(mounts)]) for index, kind in enumerate((Rsync, Git, Postgresql)))
        yield from ((Rclone, host) for host in self.gateways)

    def data_directories(self):
        """Return the directories that hold file data."""
        return [path / "shards" for node in self.nodes for path in node.bricks()]

    def generate_key(self):
        path, node = self.root / f"root-{len(list(self.root.glob('root-*.key')))}.key", self.nodes[0]
        node.run(self.installations / CURRENT / "bin/dwd", "key", "generate", path)
        self.key_options = ("--key-file", path)

    def form_cluster(self, first, *others):
        first.dwd("init", *self._node_options(first, 2 if others else 6))
        first.serve()
        for node in others:
            self.join(node, first)

    def join(self, node, member):
        token = retry(lambda: member.dwd("token create"))["token"]
        retry(lambda: node.dwd("join", *self._node_options(node, 2), "--token", token))
        node.serve()

    def _node_options(self, node, count):
        bricks = [f"--brick={node.disk.path}/brick-{index}" for index in range(count)]
        return (
            "--name",
            node.node_name,
            "--listen",
            node.endpoint,
            "--region",
            node.region,
            *bricks,
            *self.key_options,
        )

    def add_user(self):
        """Create the user of the gateways and client-only mounts."""
        user = self.admin.dwd("user add", "load", "--uid", 0, "--role", "mount")
        (self.root / "user.json").write_text(json.dumps(user))
        (self.root / "token").touch(0o600)
        (self.root / "token").write_text(user["token"])

    def mount(self, *hosts):
        for host in hosts:
            if host in self.nodes:
                host.mount("--data", host.data, "-o", "noautostart,nocreate")
            else:
                servers = ",".join(node.endpoint for node in self.nodes if node.region == host.region)
                host.mount("--server", servers, "--token-file", self.root / "token")
        (hosts[0].mountpoint / WORK).mkdir(exist_ok=True)

    def start_gateways(self, *nodes):
        certificate, key = self_signed(self.root)
        for node in nodes:
            node.start_gateway("--no-autostart", "--tls-cert", certificate, "--tls-key", key)

    def add_schedules_and_receivers(self):
        for admin in self.admins:
            admin.dwd("alert receiver add", "test", RECEIVER_URL)
            admin.dwd("schedule add", "snapshots", "--every=2m", "--", "snapshot", "create", "periodic", "--keep=3")
        self.admin.dwd("schedule add", "backups", "--every=5m", "--", "backup", "create", self.backup_target)

    def make_leader(self, node):
        """Transfer leadership to a node that is one of several in its cluster."""

        def transfer():
            members = node.dwd("node ls")["nodes"]
            if any(member["name"] == node.node_name and member["role"] == "voter" for member in members):
                node.dwd("node transfer", node.node_name)

        if node in self.serving_nodes:
            retry(transfer)

    def replace_node(self, node):
        """Follow the runbook for a node whose disk is lost."""
        member = next(other for other in self.nodes if other.region == node.region and other is not node)
        lost = node.node_name
        node.generation += 1
        retry(lambda: member.dwd("node remove", lost, "--force", "--yes"))
        self.join(node, member)

    def rotate_key(self):
        self.generate_key()
        for node in self.nodes:
            retry(lambda node=node: node.dwd("key rotate", *self.key_options), 300)

    def recover(self):
        """Wait until the volume can tolerate the next round of faults."""
        for node in self.nodes:
            require(node.pids("daemon"), f"the daemon of {node.name} has exited")
        for admin in self.admins:
            retry(lambda admin=admin: _require_protection(admin), 600)

    def check_features(self):
        """Yield (check, message) for each violation that is specific to this deployment."""
        return ()


def _require_protection(node):
    status = node.dwd("status")
    is_online = all(brick["state"] == "online" for brick in status["bricks"])
    require(is_online and status["healing"]["state"] == "whole", f"{status['problems']} {status['healing']}")
