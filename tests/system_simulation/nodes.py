"""Nodes and regions, which are set up and run through the `dwd` command, as an operator would."""

import hashlib
import json
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from dwd.cli.main import REFUSED, main
from dwd.model.units import GIB
from dwd.wire.admin.command import AuditClass
from dwd.wire.admin.registry import COMMANDS_BY_NAME
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.disks import ROOT, Disk
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import SCHEDULER, Host, Process, now, sleep

_PORT = 7420
_RESTART_S = 2.0  # as a service manager waits
_COMMAND_S_MAX = 1800.0
_OUTPUT_CHARACTERS = 300
_NOTE_S = 60.0


class CommandFailed(Exception):
    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{message} [{code}]")
        self.code = code


def wait_until(condition: Callable[[], object], claim: str, seconds: float = 120.0, rule: str = "progress"):
    """Return the first true result of a condition. A failed command counts as false."""
    began, problem, noted = now(), "", None
    while True:
        try:
            if result := condition():
                return result
        except CommandFailed as failure:
            problem = f": {failure}"
        HISTORY.require(now() < began + seconds, rule, f"after {seconds:.0f} s, it is not true that {claim}{problem}")
        if problem != noted and now() > began + _NOTE_S:
            HISTORY.note(f"still waits until {claim}{problem}")
            noted = problem
        sleep(min(max(0.2, (now() - began) / 4), 20.0))


def new_host(name: str, site: str) -> Host:
    host = Host(name, f"10.0.0.{len(NETWORK.hosts) + 1}", site)
    NETWORK.hosts[host.address] = host
    return host


class Node:
    def __init__(self, name: str, region: "Region", disk_sizes: Sequence[int], sync_s: float) -> None:
        self.name, self.region, self.host = name, region, new_host(name, region.name)
        self.address = f"{self.host.address}:{_PORT}"
        self.data_disk = Disk(ROOT / name / "metadata", 4 * GIB, sync_s)
        self.disks = [Disk(ROOT / name / f"disk{index}", size, sync_s) for index, size in enumerate(disk_sizes)]
        self.data = self.data_disk.path / "data"
        self.daemon: Process | None = None
        self.is_wanted = False  # a service manager restarts the daemon if it fails

    def __repr__(self) -> str:
        return self.name

    @property
    def bricks(self) -> list[Path]:
        return [disk.path / "brick" for disk in self.disks]

    @property
    def processes(self) -> list[Process]:
        """The daemon and its group processes, while they run."""
        return [
            process
            for process in SCHEDULER.processes
            if process.is_running and process.name.partition("/")[0] == self.name
        ]

    def dwd(self, command: str, *arguments: object) -> dict:
        """Run an admin command on this node, and return its report. Raises CommandFailed."""
        words = [*command.split(), *map(str, arguments)]
        confirmation = ["--yes"] if COMMANDS_BY_NAME[command].audit is AuditClass.DESTRUCTIVE else []
        options = ["--data", str(self.data), "--json", *confirmation]
        process = Process(self.host, f"dwd@{self.name}", lambda: main([*words, *options]))
        HISTORY.require(process.wait(_COMMAND_S_MAX) is not None, "every call ends", f"dwd {command} has not ended")
        report = json.loads(process.stdout or '{"error": {"code": "killed", "message": "no output"}}')
        text = f"dwd {' '.join(word[:40] for word in words)} -> {process.stdout.strip()[:_OUTPUT_CHARACTERS]}"
        HISTORY.note(text, is_detail=True, source=process.name)
        if "error" in report:
            HISTORY.require(report["error"]["code"] not in {"usage", "bug"}, "no crash", f"{words}: {report}")
            raise CommandFailed(report["error"]["code"], report["error"]["message"])
        return report

    def create(self, command: str, *arguments: object) -> None:
        """Run `dwd init` or `dwd join`."""
        bricks = [word for brick in self.bricks for word in ("--brick", brick)]
        place = ["--name", self.name, "--listen", self.address, "--region", self.region.name]
        self.dwd(command, *place, *bricks, *self.region.key_options, *arguments)
        self.configure()

    def configure(self) -> None:
        self.data.mkdir(exist_ok=True)
        with (self.data / "dwd.toml").open("a", encoding="utf-8") as file:
            file.writelines(f"{name} = {value}\n" for name, value in self.region.settings.items())

    def start(self, *arguments: object) -> None:
        self.is_wanted = True
        if self.daemon is None or not self.daemon.is_running:
            words = ["serve", "--data", str(self.data), "--metrics-listen", "off", *map(str, arguments)]
            self.daemon = daemon = Process(self.host, self.name, lambda: main(words))
            daemon.at_exit.append(lambda: self._exited(daemon))

    def _exited(self, daemon: Process) -> None:
        HISTORY.note(f"exits with {daemon.status} {daemon.stderr.strip()}", source=self.name)
        if self.is_wanted and daemon.status != REFUSED:
            SCHEDULER.after(_RESTART_S, lambda: self.start() if self.is_wanted else None)

    def kill(self, *, with_groups: bool = True) -> None:
        self.is_wanted = False
        for process in self.processes if with_groups else [self.daemon]:
            process.exit(-signal.SIGKILL)

    def stop(self) -> None:
        self.is_wanted = False
        if self.daemon.is_running:
            self.daemon.signal(signal.SIGTERM)
            self.daemon.wait()

    def wait_until_serving(self) -> None:
        wait_until(lambda: self.dwd("status")["state"] != "starting", f"{self} serves")


class Region:
    """A single node or a cluster, at one site."""

    def __init__(self, name: str, *, is_encrypted: bool = False, settings: dict[str, object] | None = None) -> None:
        self.name, self.settings = name, settings or {}
        self.nodes: list[Node] = []
        self.is_witness = False
        self.name_in_group = ""  # a standalone volume has no name until it becomes a region
        self.key_options: list[object] = []
        self._created = 0
        if is_encrypted:
            (key := ROOT / f"{name}.key").write_text(hashlib.sha256(name.encode()).hexdigest(), encoding="ascii")
            key.chmod(0o600)
            self.key_options = ["--key-file", key]

    def __repr__(self) -> str:
        return self.name

    def new_node(self, disk_sizes: Sequence[int], sync_s: float = 0.002) -> Node:
        self._created += 1
        return Node(f"{self.name}{self._created}", self, disk_sizes, sync_s)

    def found(self, node: Node, *arguments: object) -> None:
        node.create("init", *arguments)
        self._admit(node)

    def serve_alone(self, node: Node, *arguments: object) -> None:
        """Create a standalone volume, which does not listen."""
        node.configure()
        node.start(*(word for brick in node.bricks for word in ("--brick", brick)), *self.key_options, *arguments)
        self._admit(node)

    def join(self, node: Node, token: str = "") -> None:
        """Raises CommandFailed."""
        node.create("join", "--token", token or self.dwd("token create")["token"])
        self._admit(node)

    def _admit(self, node: Node) -> None:
        self.nodes.append(node)
        node.start()

    def dwd(self, command: str, *arguments: object) -> dict:
        """Run a command on the first node that runs."""
        running = (node for node in self.nodes if node.daemon.is_running and not node.daemon.is_paused)
        return next(running, self.nodes[0]).dwd(command, *arguments)

    @property
    def listen_options(self) -> list[str]:
        """The address for a standalone node that has to begin listening."""
        node = self.nodes[0]
        return [] if (node.data / "cluster").exists() else ["--listen", node.address]

    def voters(self) -> int:
        return sum(node["role"] in {"leader", "voter"} for node in self.dwd("node ls")["nodes"])

    def is_replicating(self, count: int) -> bool:
        """Return whether this region knows `count` regions. Raises CommandFailed unless it is level with them."""
        rows = self.dwd("region ls")["regions"]
        self.name_in_group = next((row["name"] for row in rows if row["here"]), "")
        if behind := [row for row in rows if row["problem"] or row["lag_commands"]]:
            raise CommandFailed(
                "behind", "; ".join(f"{row['name']} by {row['lag_commands']} {row['problem']}" for row in behind)
            )
        return len(rows) == count

    def leader(self) -> Node:
        """Raises CommandFailed."""
        report = self.dwd("node ls")
        names = [node["name"] for node in report["nodes"] if node["id"] == report["leader"]]
        return next((node for node in self.nodes if node.name in names), self.nodes[0])
