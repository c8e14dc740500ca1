"""Cluster nodes run as an operator would: `dwd init`, `dwd token create`, `dwd join`, `dwd serve` and mounts.

All nodes run on this machine, each with its own loopback port. Processes are signaled only by PID. Errors in their logs
fail the test.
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
from dwd.model.errors import DwError, Unreachable
from dwd.system.host.unix_socket import connect, peer_of
from dwd.wire.admin.protocol import SOCKET_NAME, Failed
from dwd.wire.admin.registry import STATISTICS, STOP, StatisticsRequest, StopRequest
from tests.cluster.disks import SmallDisk
from tests.cluster.networks import Networks
from tests.cluster.own_clock import set_clock
from tests.harness.idleness import wait_until_idle
from tests.harness.ports import free_port
from tests.harness.scheduling import NO_CLUSTER_VARIABLE
from tests.harness.time_limits import HANG_S, time_limit
from tests.mount.volume import (
    dwd,
    environment,
    is_alive,
    mounts_below,
    run,
    run_admin_command,
    umount,
    wait_until,
    wait_until_ended,
)

_ERROR_LINE: Final = re.compile(r"\b(?:ERROR|CRITICAL)\b|^Traceback|^\s+\| *Traceback|Exception ignored")
_MNT_DETACH: Final = 2
_POLL_S: Final = 0.05
_BRICKS: Final = 2  # per node
_STOP_S_MAX: Final = 60.0
_ADMIN_TIMEOUT_S: Final = 2  # for a reply on the daemon's admin socket


@attrs.define(eq=False)
class Machine:
    """One node."""

    root: Path
    name: str
    port: int
    host: str = "127.0.0.1"
    network: str | None = None  # the network namespace of its daemon
    disk: SmallDisk | None = None  # holds its data directory and bricks
    witness: bool = False
    clock: Path | None = None  # the clock offset file of the daemon that serve() starts; see own_clock.py
    module: str = "dwd"  # the module that serve() runs, unless `clock` is set
    daemon: subprocess.Popen[bytes] | None = None
    mount_pid: int | None = None
    killed_pids: list[int] = attrs.field(factory=list)

    @property
    def data(self) -> Path:
        """The node's data directory."""
        return self._storage_root / self.name

    @property
    def _storage_root(self) -> Path:
        return self.root if self.disk is None else self.disk.path

    @property
    def path(self) -> Path:
        """The node's mount point."""
        return self.root / f"mnt-{self.name}"

    @property
    def bricks(self) -> list[Path]:
        """The node's brick directories."""
        return [self._storage_root / f"brick-{self.name}-{number}" for number in range(0 if self.witness else _BRICKS)]

    @property
    def address(self) -> str:
        """The node's listen address."""
        return f"{self.host}:{self.port}"

    @property
    def log(self) -> str:
        """The output and log of the node's daemon."""
        path = self.data / "dwd.log"
        output = self.root / f"{self.name}.log"
        return "".join(p.read_text(encoding="utf-8", errors="replace") for p in (output, path) if p.exists())

    def _brick_options(self) -> Iterator[str]:
        for brick in self.bricks:
            yield "--brick"
            yield str(brick)

    @property
    def _nsenter(self) -> list[str]:
        return [] if self.network is None else ["nsenter", f"--net=/var/run/netns/{self.network}"]

    def init(self, *options: str) -> None:
        """Initialize a new cluster with this node."""
        dwd(
            "init", "--data", self.data, "--name", self.name, "--listen", self.address, *options, *self._brick_options()
        )

    def join(self, token: str, *options: str) -> None:
        """Join an existing cluster."""
        names = ("--name", self.name, "--listen", self.address, "--token", token, *["--witness"] * self.witness)
        run(
            *self._nsenter,
            sys.executable,
            "-m",
            "dwd",
            "join",
            "--data",
            self.data,
            *names,
            *options,
            *self._brick_options(),
        )

    def launch(self, *options: str) -> None:
        """Start the daemon without waiting until it serves."""
        program = [self.module] if self.clock is None else ["tests.cluster.own_clock", str(self.clock)]
        with (self.root / f"{self.name}.log").open("ab") as log:
            argv = [*self._nsenter, sys.executable, "-m", *program, "serve", "--data", str(self.data), *options]
            self.daemon = subprocess.Popen(argv, stdout=log, stderr=log, env=environment(), start_new_session=True)

    def serve(self) -> None:
        """Start the daemon and wait until it serves."""
        self.launch()
        self.wait_until_listening()

    def wait_until_listening(self) -> None:
        """Wait until the daemon that launch() started is listening."""
        wait_until(lambda: self.is_listening or self.daemon_ended, "the daemon listens")
        assert not self.daemon_ended, self.log

    @property
    def is_listening(self) -> bool:
        """Whether the admin socket accepts connections."""
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.data / "dwd.sock")) == 0

    @property
    def daemon_ended(self) -> bool:
        """Whether the daemon that serve() started has exited."""
        return self.daemon is not None and self.daemon.poll() is not None

    def kill(self) -> None:
        """Kill the daemon with SIGKILL."""
        pid = self.pid
        self.killed_pids.append(pid)
        os.kill(pid, signal.SIGKILL)
        if self.daemon is not None and self.daemon.pid == pid:
            self.daemon.wait(HANG_S)
        else:
            wait_until_ended(pid)

    @property
    def pid(self) -> int:
        """The PID of the admin socket's listener. It comes from the kernel, so the daemon need not respond."""
        with connect(self.data, SOCKET_NAME, _ADMIN_TIMEOUT_S) as probe:
            return peer_of(probe).pid

    def values(self) -> dict[str, int | float]:
        """Return the daemon's statistics. Raise DwError or OSError if it does not reply in time."""
        with connect(self.data, SOCKET_NAME, _ADMIN_TIMEOUT_S) as connected:
            report = AdminConnection(self.data, connected).call(STATISTICS, StatisticsRequest(), lambda _: None)
        if isinstance(report, Failed):
            raise Unreachable(report.message)
        return dict(report.values)

    def request(self, command: str, *arguments: str, check: bool = True) -> dict[str, Any]:
        """Run an admin command and return its JSON report."""
        return run_admin_command(self.data, command, *arguments, check=check)

    def health_codes(self) -> set[str]:
        """Return the codes that `dwd health` reports."""
        return {row["code"] for row in self.request("health", check=False)["codes"]}

    def token(self) -> str:
        """Create a join token."""
        token: str = self.request("token create")["token"]
        return token

    def mount(self, *options: str) -> Path:
        """Mount the volume with `dwfs mount`."""
        self.path.mkdir(exist_ok=True)
        argv = (
            *self._nsenter,
            sys.executable,
            "-m",
            "dwfs",
            "mount",
            "--json",
            "--data",
            self.data,
            *options,
            self.path,
        )
        self.mount_pid = json.loads(run(*argv).stdout)["pid"]
        return self.path

    def unmount(self) -> None:
        """Unmount the volume, and wait for the mount process to exit."""
        if self.mount_pid is not None:
            umount(self.path)
            wait_until_ended(self.mount_pid, time_limit(10))
            self.mount_pid = None

    def stop(self) -> None:
        """Stop the daemon as `dwd stop` does. If it does not exit, kill it and fail."""
        with contextlib.suppress(DwError), open_admin(self.data) as connection:
            process = ProcessHandle(connection.pid)
            with contextlib.suppress(DwError):  # it may exit before it replies
                connection.call(STOP, StopRequest(), lambda _: None)
            process.wait_ended(_STOP_S_MAX)
        if self.daemon is not None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.daemon.wait(30)
            if self.daemon.poll() is None:
                self.daemon.kill()
                self.daemon.wait(HANG_S)
                raise AssertionError(f"{self.name}: its daemon did not exit")
        if self.is_listening:
            self.kill()
            raise AssertionError(f"{self.name}: the daemon that its mount started did not exit")

    def logged_errors(self) -> list[str]:
        """Return the error lines of the node's log."""
        return [f"{self.name}: {line}" for line in self.log.splitlines() if _ERROR_LINE.search(line)]


@attrs.define(eq=False)
class Cluster:
    """A test cluster. The first of its nodes is the one that initialized it."""

    root: Path
    machines: list[Machine] = attrs.field(factory=list)
    networks: Networks | None = None  # None puts all nodes on loopback
    own_clocks: bool = False  # gives each daemon an adjustable clock, initially correct
    module: str = "dwd"  # the module that the daemons run
    expected: str | None = None  # part of the error lines that the test provokes

    def machine(self) -> Machine:
        """Add a machine that has not been initialized or joined yet."""
        assert not os.environ.get(NO_CLUSTER_VARIABLE), "this test needs a cluster fixture or the marker `cluster`"
        machine = Machine(self.root, f"n{len(self.machines) + 1}", free_port(), module=self.module)
        if self.networks is not None:
            machine.network, machine.host = self.networks.add()
        if self.own_clocks:
            machine.clock = self.root / f"{machine.name}.clock"
            set_clock(machine.clock, 0)
        self.machines.append(machine)
        return machine

    def begin(self, count: int, *options: str, joining: tuple[object, ...] = ()) -> None:
        """Start `count` nodes and wait until all are voters. `options` are passed to `dwd init`."""
        first = self.machine()
        first.init(*options)
        first.serve()
        for _ in range(count - 1):
            machine = self.machine()
            machine.join(first.token(), *joining)
            machine.launch()  # start them in parallel
        for machine in self.machines[1:]:
            machine.wait_until_listening()
        self.wait_for_voters(count)
        if count > 1:  # a node can become a voter before it has registered its bricks
            wait_until(
                lambda: len(first.request("brick ls", check=False).get("bricks", ())) >= count * _BRICKS,
                "all bricks are registered",
            )

    def grow(self) -> Machine:
        """Join and start one more node."""
        machine = self.machine()
        machine.join(self.machines[0].token())
        machine.serve()
        return machine

    def members(self, via: Machine | None = None) -> list[dict[str, Any]]:
        """Return the rows of `dwd node ls`."""
        nodes: list[dict[str, Any]] = (via or self.machines[0]).request("node ls")["nodes"]
        return nodes

    def wait_for_voters(self, count: int, via: Machine | None = None, seconds: float = 60.0) -> None:
        """Wait until the cluster has `count` voters."""

        def voters() -> int:
            time.sleep(_POLL_S)
            return sum(node["role"] in {"leader", "voter"} for node in self.members(via))

        wait_until(lambda: voters() == count, f"{count} nodes vote", seconds)

    def leader(self, via: Machine | None = None) -> Machine | None:
        """Return the leader, or None if there is none."""
        report = (via or self.machines[0]).request("node ls")
        return None if not report["leader"] else self.machines[report["leader"] - 1]

    def wait_for_clean_fsck(self, *, wait_for_sweep: bool = True) -> None:
        """Wait for the background work, and check the volume. Without `wait_for_sweep`, stray shards may remain."""
        running = [machine for machine in self.machines if machine.is_listening and not machine.witness]
        wait_until_idle(*running, ignored=() if wait_for_sweep else ("sweeps",))
        report = (self.leader(running[0]) or running[0]).request("fsck", check=False)
        unreferenced = sum(finding["code"] == "stray-shard" for finding in report.get("findings", ()))
        assert report.get("findings_total") == (0 if wait_for_sweep else unreferenced), report

    def end(self) -> list[str]:
        """Unmount and stop all nodes, and return any problems."""
        with ThreadPoolExecutor() as pool:
            problems = [found for found in pool.map(_try_unmount, self.machines) if found]
            problems += [found for found in pool.map(_try_stop, self.machines) if found]
        disks = {str(machine.disk.path) for machine in self.machines if machine.disk is not None}
        for path in set(mounts_below(self.root)) - disks:
            ctypes.CDLL(None).umount2(os.fsencode(path), _MNT_DETACH)
            problems.append(f"{path} was left mounted")
        for machine in self.machines:
            problems += [f"process {pid} was left over" for pid in machine.killed_pids if is_alive(pid)]
            problems += [line for line in machine.logged_errors() if self.expected is None or self.expected not in line]
        for machine in self.machines:
            if machine.disk is not None:
                problems += machine.disk.end()
        if self.networks is not None:
            self.networks.end()
        return problems


def _try_unmount(machine: Machine) -> str:
    """Unmount a node, and return an error message or an empty string."""
    try:
        machine.unmount()
    except (AssertionError, subprocess.TimeoutExpired) as error:
        return f"umount {machine.path}: {error}"
    return ""


def _try_stop(machine: Machine) -> str:
    """Stop a node, and return an error message or an empty string."""
    try:
        machine.stop()
    except AssertionError as error:
        return str(error)
    return ""


def timed(action: Callable[[], object]) -> float:
    """Run an action and return the elapsed seconds."""
    began = time.monotonic()
    action()
    return time.monotonic() - began
