"""Nodes of a cluster as their operator runs them: `dwd init`, `dwd token create`, `dwd join`, `dwd serve`, mounts.

Rules: all on this machine, each with a port of its own on the loopback. Processes are ended by their ids only. What the
logs say is part of the result.
"""

import contextlib
import ctypes
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

import attrs

from dwd.cli.admin_client import AdminConnection, ProcessHandle, open_admin
from dwd.host.unix_socket import connect, peer_of
from dwd.model.errors import DwError, Unreachable
from dwd.wire.admin.protocol import SOCKET_NAME, Failed
from dwd.wire.admin.registry import STATISTICS, STOP, StatisticsRequest, StopRequest
from tests.cluster.disks import SmallDisk
from tests.cluster.networks import Networks
from tests.cluster.own_clock import set_clock
from tests.harness.ports import free_port
from tests.mount.volume import (
    asked,
    dwd,
    environment,
    is_alive,
    mounts_below,
    run,
    umount,
    wait_until,
    wait_until_ended,
)

_WRONG: Final = re.compile(r"\b(?:ERROR|CRITICAL)\b|^Traceback|^\s+\| *Traceback|Exception ignored")
_MNT_DETACH: Final = 2
_POLL_S: Final = 0.05
_FSCK_EVERY_S: Final = 0.3  # a process, and a walk over everything
_BRICKS: Final = 2  # of each node
_STOP_S_MAX: Final = 60.0
_SWEPT_S_MAX: Final = 140.0  # what a killed leader was writing: a minute until the sweep, and a minute of grace
_LOOK_S: Final = 2  # for an answer of a daemon's own socket


@attrs.define(eq=False)
class Machine:
    """One node."""

    root: Path
    name: str
    port: int
    host: str = "127.0.0.1"
    network: str | None = None  # the namespace that its daemon lives in
    disk: SmallDisk | None = None  # that all it has lies on
    witness: bool = False
    clock: Path | None = None  # of the daemon that serve() begins (own_clock.py)
    module: str = "dwd"  # that serve() runs, unless it has a clock
    daemon: subprocess.Popen[bytes] | None = None
    mount_pid: int | None = None
    past: list[int] = attrs.field(factory=list)

    @property
    def data(self) -> Path:
        """Its data folder."""
        return self._home / self.name

    @property
    def _home(self) -> Path:
        return self.root if self.disk is None else self.disk.path

    @property
    def path(self) -> Path:
        """Where it has mounted."""
        return self.root / f"mnt-{self.name}"

    @property
    def bricks(self) -> list[Path]:
        """Its bricks."""
        return [self._home / f"brick-{self.name}-{number}" for number in range(0 if self.witness else _BRICKS)]

    @property
    def address(self) -> str:
        """Where it listens."""
        return f"{self.host}:{self.port}"

    @property
    def log(self) -> str:
        """What its daemon said."""
        path = self.data / "dwd.log"
        serving = self.root / f"{self.name}.log"
        return "".join(p.read_text(encoding="utf-8", errors="replace") for p in (serving, path) if p.exists())

    def _bricks(self) -> Iterator[str]:
        for brick in self.bricks:
            yield "--brick"
            yield str(brick)

    @property
    def _there(self) -> list[str]:
        return [] if self.network is None else ["nsenter", f"--net=/var/run/netns/{self.network}"]

    def init(self, *options: str) -> None:
        """Make it the first node."""
        dwd("init", "--data", self.data, "--name", self.name, "--listen", self.address, *options, *self._bricks())

    def join(self, token: str, *options: str) -> None:
        """Make it one more."""
        names = ("--name", self.name, "--listen", self.address, "--token", token, *["--witness"] * self.witness)
        run(*self._there, sys.executable, "-m", "dwd", "join", "--data", self.data, *names, *options, *self._bricks())

    def launch(self) -> None:
        """Run its daemon, and do not wait until it serves."""
        program = [self.module] if self.clock is None else ["tests.cluster.own_clock", str(self.clock)]
        with (self.root / f"{self.name}.log").open("ab") as log:
            argv = [*self._there, sys.executable, "-m", *program, "serve", "--data", str(self.data)]
            self.daemon = subprocess.Popen(argv, stdout=log, stderr=log, env=environment())

    def serve(self) -> None:
        """Run its daemon."""
        self.launch()
        self.wait_until_there()

    def wait_until_there(self) -> None:
        """Wait until the daemon that launch() began serves."""
        wait_until(lambda: self.is_there or self.daemon_ended, "the daemon listens")
        assert not self.daemon_ended, self.log

    @property
    def is_there(self) -> bool:
        """Whether somebody listens at the admin socket."""
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.data / "dwd.sock")) == 0

    @property
    def daemon_ended(self) -> bool:
        """Whether the daemon that serve() began has ended."""
        return self.daemon is not None and self.daemon.poll() is not None

    def kill(self) -> None:
        """End the daemon as a power cut of its machine would."""
        pid = self.pid
        self.past.append(pid)
        os.kill(pid, signal.SIGKILL)
        if self.daemon is not None and self.daemon.pid == pid:
            self.daemon.wait(10)
        else:
            wait_until_ended(pid, 10)

    @property
    def pid(self) -> int:
        """Of whoever listens at the admin socket, as the kernel knows it: also of one that does not answer."""
        with connect(self.data, SOCKET_NAME, _LOOK_S) as probe:
            return peer_of(probe).pid

    def values(self) -> dict[str, int | float]:
        """What its daemon counts. Raises DwError, OSError: it does not say so soon."""
        with connect(self.data, SOCKET_NAME, _LOOK_S) as connected:
            report = AdminConnection(self.data, connected).call(STATISTICS, StatisticsRequest(), lambda _: None)
        if isinstance(report, Failed):
            raise Unreachable(report.message)
        return dict(report.values)

    def ask(self, verb: str, *arguments: str, check: bool = True) -> dict[str, Any]:
        """The report of a verb."""
        return asked(self.data, verb, *arguments, check=check)

    def health_codes(self) -> set[str]:
        """What `dwd health` finds."""
        return {row["code"] for row in self.ask("health", check=False)["codes"]}

    def token(self) -> str:
        """Let one more node join."""
        token: str = self.ask("token create")["token"]
        return token

    def mount(self, *options: str) -> Path:
        """Mount as `dwfs mount` does it."""
        self.path.mkdir(exist_ok=True)
        argv = (*self._there, sys.executable, "-m", "dwfs", "mount", "--json", "--data", self.data, *options, self.path)
        self.mount_pid = json.loads(run(*argv).stdout)["pid"]
        return self.path

    def unmount(self) -> None:
        """Unmount as `dwfs umount` does it."""
        if self.mount_pid is not None:
            umount(self.path)
            wait_until_ended(self.mount_pid, 10)
            self.mount_pid = None

    def stop(self) -> None:
        """Stop the daemon as `dwd stop` does it; one that does not end is killed, and that is a failure."""
        with contextlib.suppress(DwError), open_admin(self.data) as connection:
            process = ProcessHandle(connection.pid)
            with contextlib.suppress(DwError):  # it may end before it has answered
                connection.call(STOP, StopRequest(), lambda _: None)
            process.wait_ended(_STOP_S_MAX)
        if self.daemon is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.daemon.wait(30)
            if self.daemon.poll() is None:
                self.daemon.kill()
                self.daemon.wait(10)
                raise AssertionError(f"{self.name}: its daemon did not end")
        if self.is_there:
            self.kill()
            raise AssertionError(f"{self.name}: the daemon that its mount began did not end")

    def complaints(self) -> list[str]:
        """Lines of its log that say that something is wrong."""
        return [f"{self.name}: {line}" for line in self.log.splitlines() if _WRONG.search(line)]


@attrs.define(eq=False)
class Cluster:
    """Its nodes, the first of which made it."""

    root: Path
    machines: list[Machine] = attrs.field(factory=list)
    networks: Networks | None = None  # None: all of them on the loopback
    own_clocks: bool = False  # each daemon has one, which is right until it is set
    module: str = "dwd"  # that its daemons run
    expected: str | None = None  # part of the error lines that the test provokes

    def machine(self) -> Machine:
        """One more, of which nothing is made yet."""
        made = Machine(self.root, f"n{len(self.machines) + 1}", free_port(), module=self.module)
        if self.networks is not None:
            made.network, made.host = self.networks.add()
        if self.own_clocks:
            made.clock = self.root / f"{made.name}.clock"
            set_clock(made.clock, 0)
        self.machines.append(made)
        return made

    def begin(self, count: int, *options: str) -> None:
        """Make and run so many nodes, and wait until they are voters. `options`: of `dwd init`."""
        first = self.machine()
        first.init(*options)
        first.serve()
        for _ in range(count - 1):
            made = self.machine()
            made.join(first.token())
            made.launch()  # all of them come up side by side
        for made in self.machines[1:]:
            made.wait_until_there()
        self.wait_for_voters(count)

    def grow(self) -> Machine:
        """One more node joins."""
        made = self.machine()
        made.join(self.machines[0].token())
        made.serve()
        return made

    def members(self, by: Machine | None = None) -> list[dict[str, Any]]:
        """As `dwd node ls` tells."""
        nodes: list[dict[str, Any]] = (by or self.machines[0]).ask("node ls")["nodes"]
        return nodes

    def wait_for_voters(self, count: int, by: Machine | None = None, seconds: float = 60.0) -> None:
        """Wait until so many vote."""

        def voters() -> int:
            time.sleep(_POLL_S)
            return sum(node["role"] in {"leader", "voter"} for node in self.members(by))

        wait_until(lambda: voters() == count, f"{count} nodes vote", seconds)

    def leader(self, by: Machine | None = None) -> Machine | None:
        """Who leads, if anybody does."""
        report = (by or self.machines[0]).ask("node ls")
        return None if not report["leader"] else self.machines[report["leader"] - 1]

    def wait_for_soundness(self, seconds: float = 60.0) -> None:
        """Wait until fsck, on the node that leads, finds nothing."""
        report: dict[str, Any] = {}

        def findings() -> int:
            time.sleep(_FSCK_EVERY_S)
            leader = next(filter(None, map(self.leader, self.machines)), None)
            if leader is not None:
                report.update(leader.ask("fsck", check=False))
            found: int = report.get("findings_total", 1)
            return found

        def strays() -> int:
            return sum(finding["code"] == "stray-shard" for finding in report.get("findings", ()))

        try:
            wait_until(lambda: findings() == strays(), "fsck finds no more than stray shards", seconds)
            if strays():
                wait_until(lambda: findings() == 0, "fsck finds nothing", _SWEPT_S_MAX)
        except AssertionError as error:
            raise AssertionError(f"{error}: {report}") from None

    def end(self) -> list[str]:
        """Unmount and stop all; what was wrong."""
        with ThreadPoolExecutor() as side_by_side:
            problems = [found for found in side_by_side.map(_unmounted, self.machines) if found]
            problems += [found for found in side_by_side.map(_stopped, self.machines) if found]
        disks = {str(machine.disk.path) for machine in self.machines if machine.disk is not None}
        for path in set(mounts_below(self.root)) - disks:
            ctypes.CDLL(None).umount2(os.fsencode(path), _MNT_DETACH)
            problems.append(f"{path} was left mounted")
        for machine in self.machines:
            problems += [f"process {pid} was left over" for pid in machine.past if is_alive(pid)]
            problems += [one for one in machine.complaints() if self.expected is None or self.expected not in one]
        for machine in self.machines:
            if machine.disk is not None:
                problems += machine.disk.end()
        if self.networks is not None:
            self.networks.end()
        return problems


def _unmounted(machine: Machine) -> str:
    """What went wrong, if anything did."""
    try:
        machine.unmount()
    except (AssertionError, subprocess.TimeoutExpired) as error:
        return f"umount {machine.path}: {error}"
    return ""


def _stopped(machine: Machine) -> str:
    """The same."""
    try:
        machine.stop()
    except AssertionError as error:
        return str(error)
    return ""


def timed(action: Callable[[], object]) -> float:
    """How many seconds something took."""
    began = time.monotonic()
    action()
    return time.monotonic() - began
