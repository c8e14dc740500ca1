"""Generates one history from a seed: mounts, nodes, programs and faults, then final reads and the check."""

import json
import random
import stat
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace.leases import FENCED, table
from dwd.statemachine.schema.commands import MakeNode, RevokeLeases
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwfs.cache.leases import WRITE_IDLE_S
from tests.lease_simulation.checker import HistoryChecker
from tests.lease_simulation.history import Entry, History, Violation
from tests.lease_simulation.mounts import NAMES, Mount
from tests.lease_simulation.programs import Program
from tests.lease_simulation.scripts import SCRIPTS
from tests.system_simulation.faults import blocked, isolated
from tests.system_simulation.history import HISTORY
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import SCHEDULER, Thread, Waiters, current_process, sleep
from tests.system_simulation.nodes import new_host
from tests.unit.fixtures.lone_hooks import proceed
from tests.unit.fixtures.replicas import Cluster, Replica, override

RULE: Final = "lease guarantees"
_SHORT_TIMEOUT_S: Final = 4.0  # the call timeout of some mounts, short enough to expire
_RUN_S_MAX: Final = 600.0  # simulated time after which the run counts as hung
_FIRST_SEED: Final = 7  # it has one node and two mounts, which is the cheapest
_FURTHER_SEEDS_MAX: Final = 60
_FAULTS_S: Final = (0.05, 0.5, 2.2, 3.0, 11.0, 12.0, 13.0)


def run_seed(seed: int, report: Path | None = None, *, is_brief: bool = False, script: str = "") -> None:
    """Simulate and check one seed, in a simulation that is still empty. `report` receives what it has reached."""
    history = History()
    try:
        Simulation(seed, history, is_brief=is_brief).run(SCRIPTS.get(script))
        HistoryChecker(history).evaluate()
    except Violation as violation:
        HISTORY.fail(RULE, str(violation))
    HISTORY.reached.update(+history.reached, calls=len(history.calls))
    if report is not None:
        report.write_text(json.dumps(HISTORY.reached), encoding="utf-8")


def reached_by(simulate: Callable[..., None], seeds: int, wanted: dict[str, int], directory: Path) -> Counter[str]:
    """Run a `@simulated` function that passes its `seed` and `report` to `run_seed`, and add up the reports.

    A code change alters the histories, so further seeds are run until the wanted counts are reached.
    """
    reached = Counter[str]()
    for count, seed in enumerate(range(_FIRST_SEED, _FIRST_SEED + seeds + _FURTHER_SEEDS_MAX), 1):
        print(f"seed {seed}")  # noqa: T201  # shown after a failure
        simulate(seed=seed, report=directory / "report")
        reached += json.loads((directory / "report").read_text(encoding="utf-8"))
        if count >= seeds and reached >= Counter(wanted):
            break
    return reached


class Simulation:
    """The nodes, mounts and faults of one seed. Programs are tasks of their mounts, and faults are threads."""

    def __init__(self, seed: int, history: History, *, is_brief: bool) -> None:
        self._rng = rng = random.Random(seed)
        self._history, self._process = history, current_process()
        self._entries: dict[int, Entry] = {}  # by index
        override("dwd.storage.consensus.consensus.apply", self._apply)
        override("dwd.storage.files.orphans.OrphanTracker._report_all", proceed)  # the model deletes no inode
        SCHEDULER.random.seed(seed)
        self._cluster = Cluster(rng.choice((1, 1, 1, 2, 3, 3)))
        NETWORK.local_delay_s, SCHEDULER.stall_s = rng.choice((0.0002, 0.0002, 0.002, 0.01)), rng.choice((0, 0.02, 0.2))
        self._is_fault_free = rng.random() < 0.1
        self._mounts: list[Mount] = []  # those that are alive
        self._token = ""  # of client-only mounts
        self._base_dirs: list[InodeNumber] = []  # directories that are never removed
        self._steps, faults, counts = (35, 1, (2,)) if is_brief else (140, 6, (2, 2, 3, 4))
        self._faults, self._mount_count = 0 if self._is_fault_free else faults, rng.choice(counts)
        self._takes_turns = rng.random() < 0.5  # in shared directories; otherwise each mount has its own
        self._writer: Mount | None = None  # the mount that writes while the others pause; None if all read
        self._roam_rate = rng.choice((0.0, 0.03, 0.15))
        self._busy = Counter[Mount | None]()  # the running programs of each mount, and the faults
        self._paused: set[Mount | Replica] = set()
        self._changed = Waiters()

    def _apply(self, state, index, command):
        outcome = apply(state, index, command)
        if index not in self._entries:
            self._entries[index] = entry = Entry(command, self._history.moment(), outcome)
            self._history.log.append(entry)
            HISTORY.note(f"{entry.moment}: log {index}: {command} {getattr(outcome, 'number', 'done')}", is_detail=True)
        earlier = self._entries[index].outcome
        assert outcome == earlier, f"nodes differ: {command} came to {earlier}, and to {outcome}"
        return outcome

    def run(self, script: Callable[[Mount, Mount, InodeNumber], None] | None) -> None:
        """Run a script, or else random programs and faults, and then the final reads."""
        mounts = [self._mount() for _ in range(self._mount_count)]
        for index in range(self._rng.randint(1, 2) if self._takes_turns else len(mounts) + self._rng.randint(0, 2)):
            node = MakeNode(ROOT, b"home %d" % index, InodeNumber(0), stat.S_IFDIR | 0o755, 0, 0)
            mounts[0].call(mounts[0].change, node, ROOT)
        self._base_dirs = mounts[0].directories[1:]
        if script is not None:
            self._start_thread(partial(script, *mounts[:2], self._base_dirs[0]))
        for at, mount in enumerate(() if script else mounts):
            self._start_programs(mount, self._base_dirs if self._takes_turns else self._base_dirs[at :: len(mounts)])
        self._wait()
        self._start_thread(self._final_reads)
        self._wait()

    def _wait(self) -> None:
        if not self._changed.wait_until(lambda: not any(map(self._busy.get, (None, *self._mounts))), _RUN_S_MAX):
            raise Violation("it hangs")

    def _mount(self) -> Mount:
        cluster, rng = self._cluster, self._rng
        node = rng.choice(cluster.nodes) if rng.random() < 0.6 or (self._base_dirs and not self._token) else None
        if node is None and not self._token:
            cluster.dwd("token create", *cluster.listen_options)
            self._token = cluster.dwd("user add", "mounts", "--uid", 0, "--role", "mount")["token"]
        options = {} if self._is_fault_free or rng.random() < 0.7 else {"timeout": _SHORT_TIMEOUT_S}
        mount = Mount(self._history, cluster, node, self._token, **options)
        mount.host = mount.host if node is None else new_host(mount.name, cluster.name)  # for a clock of its own
        mount.host.clock_rate = rng.choice((0.9, 1.0, 1.1))
        mount.mount().record()
        HISTORY.note(f"{mount} on {node} has session {mount.session}")
        self._mounts.append(mount)
        return mount

    def _start_programs(self, mount: Mount, base_dirs: Sequence[InodeNumber]) -> None:
        mount.directories = [ROOT, *self._base_dirs]
        for count in range(self._rng.choice((1, 1, 2, 3))):
            program = Program(mount, self._rng, base_dirs, self._roam_rate)
            self._start(mount, partial(self._run_program, mount, program, is_first=not count))

    def _start(self, mount: Mount, work: Callable[[], Awaitable[object]]) -> None:
        async def counted() -> None:
            await work()
            self._busy[mount] -= 1
            self._changed.notify()

        if mount in self._mounts:
            self._busy[mount] += 1
            mount.spawn(counted)

    def _start_thread(self, work: Callable[[], None]) -> None:
        def counted() -> None:
            work()
            self._busy[None] -= 1
            self._changed.notify()

        self._busy[None] += 1
        Thread(self._process, counted)

    async def _run_program(self, mount: Mount, program: Program, *, is_first: bool) -> None:
        if is_first and (not self._takes_turns or mount is self._mounts[0]):
            await program.settle()
        while self._steps > 0:
            if self._writer not in (None, mount) and self._rng.random() < 0.95:
                await trio.sleep(0.15)
                continue
            self._steps -= 1
            if self._takes_turns and self._rng.random() < (0.1 if self._writer else 0.07):
                self._writer = None if self._writer and self._rng.random() < 0.6 else self._rng.choice(self._mounts)
            await program.step(only_reads=self._takes_turns and self._writer is not mount)
            has_unsent = len(mount.engine.namespace._writeback) > 0 or mount.has_buffered_data
            if self._faults and self._rng.random() < (
                0.25 if has_unsent else 0.04 if mount.engine.coherence.leases else 0.01
            ):
                self._faults -= 1
                self._start_thread(partial(self._fault, mount))
                self._send_visitor(mount, program.directory)

    def _send_visitor(self, host: Mount, directory: InodeNumber) -> None:
        """Make another mount contend for the host's leases during a fault, while the host is also in use."""
        others = [mount for mount in self._mounts if mount is not host and directory in mount.directories]
        if others:
            guest = self._rng.choice(others)
            self._start(guest, partial(self._visit, guest, host, directory))

    async def _visit(self, guest: Mount, host: Mount, directory: InodeNumber) -> None:
        held_back = [call for call in self._history.calls if call.session == host.session and call.is_held_back]
        await trio.sleep(self._rng.choice((0.0, 0.01, 0.3)))
        await Program(guest, self._rng, (directory,), 0.0).visit(held_back[-2:])
        for read in (partial(host.stat, directory), *(partial(host.lookup, directory, name) for name in NAMES)):
            self._start(host, read)  # separate tasks, so that one blocked call does not delay the rest

    # Faults

    def _fault(self, mount: Mount) -> None:
        """Inject a fault on this mount or its node, unless a mount is exclusive: exclusive mode is not a lease."""
        if mount not in self._mounts or self._has_exclusive_mount():
            return
        rng, node = self._rng, mount.node or self._rng.choice(self._cluster.nodes)
        is_for_fence = mount.has_buffered_data and rng.random() < 0.5  # long enough, and spares the other mount
        seconds = (13.0 if is_for_fence else rng.choice(_FAULTS_S)) * rng.uniform(0.95, 1.2)
        faults: dict[str, Callable[[], None]] = {
            "mounts that stood still": partial(self._pause, mount, mount.process, seconds),
            "nodes that stood still": partial(self._pause, node, node.daemon, seconds),
            "connections that stood still": partial(self._delay_connection, mount, seconds),
            "connections lost": mount.cut,
            "connections of nodes lost": partial(NETWORK.reset, node.host),
            "daemons restarted": partial(self._restart, node, min(seconds, 3.0)),
            "kills": partial(self._kill, mount),
        }
        can_stall = mount.node is None or len(self._cluster.nodes) > 1  # a local socket delivers at once
        weights = (1, 0, can_stall, 0, 0, 0, 0) if is_for_fence else (3, 2, 5 * can_stall, 2, 1, 1, 1)
        (name,) = rng.choices(list(faults), weights)
        HISTORY.note(f"{name}: {mount}, {node}, {seconds:.2f} s", source="fault")
        self._history.reached[name] += 1
        faults[name]()

    def _has_exclusive_mount(self) -> bool:
        """Return whether a mount is exclusive, or may become so by reconnecting first."""
        first, *others = self._cluster.nodes
        if others or not first.is_up or not first.services.mounts.loaded.is_set():
            return not others
        living = (mount for mount in first.services.mounts.all() if mount.session not in self._history.killed)
        return len(self._mounts) < 2 or any(mount.peer is None or mount.exclusive for mount in living)

    def _pause(self, owner: Mount | Replica, process, seconds: float) -> None:
        if owner not in self._paused:
            self._paused.add(owner)
            process.pause()
            sleep(seconds)
            process.resume()
            self._paused.remove(owner)

    def _delay_connection(self, mount: Mount, seconds: float) -> None:
        """Stall the link of a client-only mount in one or both directions, or the links of a local mount's node."""
        links = [(mount.host, node.host) for node in self._cluster.nodes]
        directions = self._rng.choice(((1,), (-1,), (1, -1)))
        with (
            isolated([mount.node.host])
            if mount.node
            else blocked(link[::step] for link in links for step in directions)
        ):
            sleep(seconds)
        if self._rng.random() < 0.3 and mount in self._mounts and not self._has_exclusive_mount():
            mount.cut()

    def _restart(self, node: Replica, seconds: float) -> None:
        if node not in self._paused:
            self._paused.add(node)
            node.kill()
            sleep(seconds)
            node.start()
            self._paused.remove(node)

    def _kill(self, mount: Mount) -> None:
        self._history.killed[mount.session] = self._history.moment()
        self._mounts.remove(mount)
        mount.kill()
        self._writer = None
        self._start_programs(self._mount(), (self._rng.choice(self._base_dirs),))

    # Final checks

    def _final_reads(self) -> None:
        """Let each mount report its losses, and then read everything through every mount."""
        log = self._history.log
        has_revoked = any(isinstance(entry.command.operation, RevokeLeases) for entry in log)
        if self._is_fault_free and (self._history.reached["calls given up"] or has_revoked):
            HISTORY.fail(RULE, "without any fault a call was given up, or a lease revoked")
        self._history.reached["elections"] += self._cluster.leader().consensus.term > 1 < len(self._cluster.nodes)
        for mount in self._mounts:
            mount.call(partial(mount.sync, ROOT, is_directory=True))
            mount.call(mount.engine.flusher.drain)
            if any(entry.outcome == FENCED and entry.command.session == mount.session for entry in log):
                mount.call(self._collect_loss_reports, mount)
        for mount in self._mounts:
            mount.files.clear()
            for number in mount.directories:
                mount.call(mount.listing, number)
            for number in list(mount.files):
                mount.call(mount.read, number)
        if self._fences():
            sleep(2 * WRITE_IDLE_S)
            HISTORY.require(not self._fences(), RULE, f"a mount that lives stays fenced: {self._fences()}")

    def _fences(self) -> list[LeaseRecord]:
        leases = table(self._cluster.leader().state).by_id.values()
        revoked = (lease for lease in leases if lease.state is InodeLeaseState.REVOKED)
        return [lease for lease in revoked if lease.session not in self._history.killed]

    async def _collect_loss_reports(self, mount: Mount) -> None:
        calls = (call for call in self._history.calls if call.session == mount.session)
        numbers = {number for call in calls if call.is_speculative or call.slot is not None for number in call.numbers}
        for number in map(InodeNumber, sorted(numbers)):
            await mount.sync(number, is_directory=False)
            await mount.sync(number, is_directory=True)
