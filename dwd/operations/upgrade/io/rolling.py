"""The rolling upgrade and its rollback (ADR 44).

Every step is journaled before it begins and can be repeated, so running either again after a crash converges.
"""

import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import attrs
from msgspec.structs import replace

from dwd.model.errors import DwError, Fault, NotSafe, StoreFailed, Unreachable
from dwd.operations.upgrade.core import checks
from dwd.operations.upgrade.core.journal import Build, Journal, NodePlan
from dwd.operations.upgrade.io import journal_files, processes, switch
from dwd.operations.upgrade.io.node_client import Ask, NodeClient
from dwd.wire.admin.protocol import Progress

_POLL_S: Final = 0.2
_ATTEMPTS: Final = 12  # to take the data directory before a daemon that a mount starts
_REFUSED: Final = 3  # the exit code of a daemon that finds the directory locked
_TURN_S: Final = 4.0  # hosts take turns by the clock, and stop a node only in the first half of its turn


class _Displaced(Fault):
    """Another daemon took the data directory first."""


@attrs.define(kw_only=True)
class Rollout:
    """Carries out a run. The caller holds the lock of each of its nodes."""

    journal: Journal
    request: Ask
    show: Callable[[Progress], None]
    timeout_s: float
    settle_s: float
    force: bool
    _started: list[subprocess.Popen[bytes]] = attrs.field(factory=list)  # they outlive this process

    def upgrade(self) -> None:
        """Switch every node to the target, or roll all back. The outcome is in `journal`. Raises StoreFailed."""
        self._record(replace(self.journal, state="running", problem=""))
        for node in self._in_order():
            try:
                self._upgrade(node)
            except DwError as failure:
                self.journal = replace(self.journal, problem=f"node {node.name}: {failure}")
                self.roll_back(automatic=True)
                return
        self._record(replace(self.journal, state="done"))

    def _upgrade(self, node: NodePlan) -> None:
        target = self.journal.target
        pid = self._serving(node, target)
        if pid is not None and node.step == "upgraded":
            return
        if pid is None or (node.restart_command and not node.previous.is_at(target)):
            self._switch(node, target, node.previous, gated=node.step != "switching" or self._is_healthy(node))
        else:
            switch.select(node, target)
            self._verify(node, target, None)
        self._record(self.journal.with_step(node, "upgraded"))

    def check_reversible(self) -> None:
        """Raise NotSafe if the upgrade has been finalized."""
        for node in self.journal.nodes:
            version = self._client(node).identity()[2]
            if version > min(self.journal.cluster_version, node.previous.supports):
                raise NotSafe(
                    f"cannot roll back: `dwd upgrade finalize` has raised node {node.name} to cluster version "
                    f"{version}; keep this release, or restore a backup from before the upgrade"
                )

    def roll_back(self, *, automatic: bool) -> None:
        """Return every node to its previous build. The outcome is in `journal`. Raises StoreFailed."""
        try:
            self.check_reversible()
            self._record(replace(self.journal, state="rolling-back"))
            for node in self._in_order():
                self._restore(node, has_failed=automatic and node.step == "switching")
        except DwError as failure:
            problem = "; ".join(filter(None, (self.journal.problem, f"the rollback stopped: {failure}")))
            self._record(replace(self.journal, problem=problem))
        else:
            self._record(replace(self.journal, state="failed" if automatic else "rolled-back"))

    def _restore(self, node: NodePlan, *, has_failed: bool) -> None:
        if node.step == "pending" and not (node.link and processes.daemons(Path(node.data))):
            return  # with a shared link, a supervisor may have restarted an untouched node in the new build
        is_untouched = node.step in {"pending", "restored"} or not node.restart_command
        if is_untouched and self._serving(node, node.previous) is not None:
            if node.step in {"pending", "restored"}:
                return
            switch.select(node, node.previous)
            self._verify(node, node.previous, None)
        else:
            gated = not has_failed and self._is_healthy(node)
            self._switch(node, node.previous, self.journal.target, gated=gated)
        self._record(self.journal.with_step(node, "restored"))

    def _in_order(self) -> list[NodePlan]:
        """Return the nodes: first any in the middle of a switch, and the leader last."""
        leader = None
        with suppress(Unreachable):  # the order of the others is then arbitrary
            members = self._client(self.journal.nodes[0]).members()
            leader = None if members is None else members.leader
        return sorted(
            self.journal.nodes, key=lambda plan: (plan.step not in {"switching", "restoring"}, plan.id == leader)
        )

    # ---- one node ----

    def _switch(self, node: NodePlan, build: Build, leaving: Build, *, gated: bool) -> None:
        """Restart a node in a build and verify it. If `gated`, first wait until the cluster can spare the node."""
        for attempt in range(1, _ATTEMPTS + 1):
            gate = partial(self._begin_switch, node, build, gated=gated and attempt == 1)
            self._show_progress(node, f"starting version {build.version}")
            try:
                if node.restart_command:
                    gate()
                    self._restart(node, build, after_loss=attempt > 1)
                else:
                    self._started.append(switch.take_over(node, build, leaving, gate))
                self._verify(node, build, None if node.restart_command else self._started[-1])
            except _Displaced:
                if attempt == _ATTEMPTS:
                    raise
            else:
                return

    def _begin_switch(self, node: NodePlan, build: Build, *, gated: bool) -> None:
        if gated and not self.force and processes.daemons(Path(node.data)):
            self._wait_until_spare(node)
        is_back = self.journal.state == "rolling-back"
        self._record(self.journal.with_step(node, "restoring" if is_back else "switching"))
        self._show_progress(node, f"switching to version {build.version}")

    def _restart(self, node: NodePlan, build: Build, *, after_loss: bool) -> None:
        try:
            switch.restart(node, build, self._unsupervised_daemons(node, after_loss=after_loss))
        except Fault as failure:
            if self._unsupervised_daemons(node, after_loss=False):
                raise _Displaced(str(failure)) from failure
            raise

    def _unsupervised_daemons(self, node: NodePlan, *, after_loss: bool) -> list[int]:
        """Return the daemons that the node's supervisor did not start. Only those of systemd can be told apart."""
        pids = processes.daemons(Path(node.data))
        if not node.launch.supervised:
            return pids if after_loss else []
        unsupervised = []
        for pid in pids:
            with suppress(Unreachable):  # it has exited
                if not processes.inspect(pid).launch.supervised:
                    unsupervised.append(pid)
        return unsupervised

    def _wait_until_spare(self, node: NodePlan) -> None:
        client, deadline = self._client(node), time.monotonic() + self.timeout_s
        while problem := _problem(lambda: client.stop_problem(node) or self._wait_for_turn(node)):
            if time.monotonic() > deadline:
                raise NotSafe(f"node {node.name} cannot be stopped safely: {problem}; --force overrides this")
            self._show_progress(node, f"waiting: {problem}")
            time.sleep(_POLL_S)

    def _wait_for_turn(self, node: NodePlan) -> str:
        """Keep runs on different hosts from stopping their nodes at the same moment. Return a problem, if any."""
        client = self._client(node)
        members = client.members()
        ids = [] if members is None else sorted(node.id for node in members.nodes if node.standing != "removed")
        if node.id not in ids or set(ids) <= {node.id for node in self.journal.nodes}:
            return ""
        self._show_progress(node, "waiting for its turn")
        time.sleep((ids.index(node.id) * _TURN_S - time.time()) % (len(ids) * _TURN_S))
        began = time.monotonic()
        members = client.members()
        if time.monotonic() - began > _TURN_S / 2:
            return "the leader is slow to respond"
        return "" if members is None else checks.absent_peers(members, node.id)

    def _verify(self, node: NodePlan, build: Build, process: subprocess.Popen[bytes] | None) -> None:
        """Wait until the node has run a build in good health for the settling time. Raises Fault."""
        client, deadline = self._client(node), time.monotonic() + self.timeout_s
        pid: int | None = None
        healthy_since: float | None = None
        while True:
            try:
                pid = self._same_daemon(node, build, process, pid)
                members = client.members()
                problem = self._health_problem(node, 0 if members is None else members.commit)
            except Unreachable as error:
                problem = str(error)
            now = time.monotonic()
            healthy_since = None if problem else healthy_since or now
            if healthy_since is not None and now - healthy_since >= self.settle_s:
                return
            if problem and now > deadline:
                raise Fault(f"version {build.version} is not healthy after {self.timeout_s:.0f} s: {problem}")
            self._show_progress(node, f"checking: {problem or 'healthy'}")
            time.sleep(_POLL_S)

    def _health_problem(self, node: NodePlan, commit: int) -> str:
        """Check the node, allowing it a moment to apply what the leader has just committed."""
        client = self._client(node)
        if not client.health_problem(node, commit):
            return ""
        time.sleep(_POLL_S)
        return client.health_problem(node, commit)

    def _same_daemon(
        self, node: NodePlan, build: Build, process: subprocess.Popen[bytes] | None, pid: int | None
    ) -> int:
        """Return the id of the build's daemon, which must be `pid` once that is known. Raises Fault, Unreachable."""
        data, client = Path(node.data), self._client(node)
        if process is not None:
            if process.poll() is not None:
                lost = pid is None and process.returncode == _REFUSED and processes.daemons(data)
                text = f"version {build.version} exited with status {process.returncode}; see {switch.log_of(node)}"
                raise _Displaced(text) if lost else Fault(text)
            if client.status().pid != process.pid:
                raise Unreachable("the previous daemon has not stopped")
            return process.pid
        if pid is None:
            pid = client.serving_pid(node, build)
            if pid is None:
                raise _Displaced(f"the daemon is not the one of {build.prefix}; check --restart-command and --link")
        elif pid not in processes.daemons(data):
            raise Fault(f"version {build.version} exited; see {switch.log_of(node)}")
        return pid

    def _serving(self, node: NodePlan, build: Build) -> int | None:
        try:
            return self._client(node).serving_pid(node, build)
        except DwError:
            return None  # the caller replaces a daemon that cannot be identified

    def _is_healthy(self, node: NodePlan) -> bool:
        """Whether stopping the node could make things worse."""
        try:
            return self._client(node).status().state in {"serving", "degraded"}
        except Unreachable:
            return False

    def _client(self, node: NodePlan) -> NodeClient:
        return NodeClient(Path(node.data), self.request)

    def _record(self, journal: Journal) -> None:
        """Store the journal on every node. A rollback continues as long as one copy can be written."""
        self.journal = replace(journal, sequence=journal.sequence + 1, updated=int(time.time()))
        failures = []
        for node in journal.nodes:
            try:
                journal_files.write_journal(node, self.journal)
            except StoreFailed as failure:
                failures.append(failure)
        if failures and (journal.state != "rolling-back" or len(failures) == len(journal.nodes)):
            raise failures[0]

    def _show_progress(self, node: NodePlan, text: str) -> None:
        finished = "restored" if self.journal.state == "rolling-back" else "upgraded"
        done = sum(node.step == finished for node in self.journal.nodes)
        self.show(Progress(done, len(self.journal.nodes), "nodes", f"{node.name}: {text}"))


def _problem(check: Callable[[], str]) -> str:
    try:
        return check()
    except Unreachable as error:
        return str(error)
