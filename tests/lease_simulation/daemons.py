"""The mount-facing part of the daemons, on a shared log that replaces Raft (which has its own simulator).

The log provides only Raft's guarantees: entries commit in order, a leader change may drop any suffix of the uncommitted
entries, and each node applies entries at its own pace.
"""

import random
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast
from unittest.mock import Mock

import attrs
import trio

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import DwError, NotLeader, Unreachable
from dwd.model.ids import LogIndex, NodeId, SessionId, Term, VolumeId
from dwd.model.units import NS_PER_S
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.services import MountServices
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import Command, MakeVolume, RaiseVersion
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.consensus.joined_commands import joined_runs
from dwd.storage.consensus.reply_batching import ReplyBatch
from dwd.storage.consensus.role import NodeRole
from dwd.storage.files.api import FileApi
from dwd.storage.files.apply_events import ApplyEventDispatcher
from dwd.storage.files.mount_metrics import MountMetricsAggregator
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.orphans import OrphanTracker
from dwd.storage.files.reader import FileReader
from dwd.storage.files.writer import FileWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_consistency import ReadConsistency
from dwd.storage.metadata.routing import Router, SessionOperation
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.system.runtime.tracing import Tracing
from dwd.wire.messages import DataCertificate
from tests.lease_simulation.history import Entry, History, Violation
from tests.lease_simulation.processes import Mailbox, Process, SocketEnd
from tests.unit.fixtures.fakes import NoSyncs
from tests.unit.fixtures.lone_hooks import METADATA_HOOKS, ignore, mount_hooks, no_auditing, no_partitions

_FREE_SPACE: Final = SimpleNamespace(available=1 << 40)
_SPACE: Final[Any] = SimpleNamespace(
    space=lambda: _FREE_SPACE,
    available_to=lambda _: _FREE_SPACE.available,
    grantable=lambda **_: _FREE_SPACE.available,
    check_metadata=lambda: None,
    has_ample_space=True,
)
_NO_REGIONS: Final[Any] = SimpleNamespace(
    is_sent=lambda _: False,
    is_far=lambda _: False,
    realm_of=lambda _: None,
    lasts=lambda _: True,
    connected=lambda *_: None,
    check_resent=lambda *_: None,
)
_NO_SEGMENTS: Final[Any] = SimpleNamespace(brick_set=Bricks(), codec=SimpleNamespace(key=None))
_UNUSED: Final[Any] = None  # for bricks (all data fits in the log) and the reaper (no inode is ever deleted)


class WallClock:
    """A clock shared by all machines, which never returns the same time twice."""

    def __init__(self) -> None:
        self._last = 0

    def now_ns(self) -> int:
        self._last = max(self._last + 1, int((1e9 + trio.current_time()) * NS_PER_S))
        return self._last


@attrs.define(eq=False)
class Disk:
    """State that survives a daemon restart."""

    store: MemoryStore = attrs.field(factory=MemoryStore)
    applied: int = 0


class Log:
    """The group's replicated log and its current leader."""

    def __init__(
        self, history: History, rng: random.Random, delay_s: Callable[[], float], forward_fault_rate: float
    ) -> None:
        """`forward_fault_rate` is the fraction of forwarded requests that are lost or duplicated."""
        self.history = history
        self.entries = history.log
        self.rng = rng
        self.delay_s = delay_s
        self.forward_fault_rate = forward_fault_rate
        self.clock = WallClock()
        self.daemons: dict[NodeId, Daemon] = {}  # the latest incarnation of each node
        self.leader, self.term = NodeId(1), Term(1)
        self.before_term = 2  # entries that a leader must have applied
        self._tail: list[Command] = []  # uncommitted entries
        self.count([Command(1, MakeVolume(7, 0, 0, 0o755)), Command(1, RaiseVersion(NEWEST))])

    def append(self, commands: Sequence[Command]) -> None:
        """Append commands on the leader, and schedule their commit."""
        self._tail += commands
        self.daemons[self.leader].mailbox.post(self.delay_s(), partial(self._commit, self.term, commands[-1]))

    def _commit(self, term: Term, last: Command) -> None:
        count = next((at + 1 for at, command in enumerate(self._tail) if command is last), 0)
        if term == self.term and count:
            committed, self._tail = self._tail[:count], self._tail[count:]
            self.count(committed)

    def count(self, commands: Sequence[Command]) -> None:
        """Commit these commands, and schedule their application on each node."""
        self.entries += [Entry(command, self.history.moment()) for command in commands]
        for daemon in self.daemons.values():
            if not daemon.alone:
                daemon.mailbox.post(self.delay_s(), partial(daemon.apply_up_to, len(self.entries)))

    def elect(self, node: NodeId) -> None:
        """Start a new term under this leader, and drop a random suffix of the uncommitted entries."""
        count = self.rng.randint(0, len(self._tail))
        count = next((first for first, last in joined_runs(self._tail) if first < count <= last), count)
        kept, self._tail = self._tail[:count], []
        self.count(kept)
        self.leader, self.term, self.before_term = node, Term(self.term + 1), len(self.entries)
        for daemon in self.daemons.values():
            daemon.mailbox.post(self.delay_s(), daemon.router.wake)


class Daemon(Process):
    """One incarnation of a node. It runs the real services and stands in for their consensus and forwarding."""

    def __init__(self, log: Log, node: NodeId, disk: Disk, *, alone: bool) -> None:
        super().__init__()
        self.node_id, self.disk, self.alone = node, disk, alone
        self.mailbox, self.reply_batch = Mailbox(), ReplyBatch()
        self.reads = self
        self.is_behind = False
        self.applied_term = Term(0)  # no decision in this simulation depends on the leader's term
        self.state = State(disk.store)
        self.syncs = NoSyncs()
        self.metadata = Metadata(cast("Any", self), self.state, log.clock, **METADATA_HOOKS)
        self.router = Router(self, self, self.metadata.log, self.metadata.recalled)
        self._log = log
        self._batch: list[tuple[Command, Callable[[Outcome], None]]] = []
        self._is_applying = False
        self._nursery: trio.Nursery | None = None
        self._services = self._connect_services()
        self.mounts = self._services.mounts
        self._dispatcher = ApplyEventDispatcher(
            self.mounts, self._services.orphans, *[_UNUSED] * 3, lambda: None, ignore
        )
        log.daemons[node] = self

    def _connect_services(self) -> MountServices:
        metadata, clock = self.metadata, self._log.clock
        orphans = OrphanTracker(metadata, _UNUSED)
        role = NodeRole(self.node_id, lambda: self.leads, lambda: self.alone)
        mounts = Mounts(
            VolumeId(bytes(16)), metadata, orphans, _SPACE, MountMetricsAggregator(clock, 0.0), role, **mount_hooks()
        )
        writer = FileWriter(metadata, _UNUSED, _SPACE, mounts.recalling)
        api = FileApi(metadata, writer, _SPACE, mounts.recalling, _NO_REGIONS, _NO_REGIONS, check_log_space=ignore)
        files = (FileReader(self.state, _NO_SEGMENTS), api)
        freshness, tracing = ReadConsistency(self.state, self, self), Tracing(clock, None, "")
        return MountServices(
            metadata,
            mounts,
            orphans,
            *files,
            _SPACE,
            freshness,
            lambda _: 0,
            tracing,
            *[_NO_REGIONS] * 2,
            no_partitions(),
            no_auditing(),
            maps=Mock(),
            data_certificate=DataCertificate,
        )

    async def main(self) -> None:
        """Run until killed."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self.mailbox.run)
            self.apply_up_to(len(self._log.entries))
            if not self.alone:
                self.metadata.route(self.router)
                self._nursery.start_soon(self.router.run)
                await self.metadata.open_session(SessionId(self._log.rng.randbytes(16)), self.node_id)
            self.mounts.load()
            await self.mounts.run()

    def accept(self, end: SocketEnd) -> None:
        """Accept a connection from a mount."""
        self.ends.append(end)
        self.mailbox.post(0.0, partial(self._serve, end))

    def _serve(self, end: SocketEnd) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(
            MountConnection(cast("Any", end), self._services, ConnectionSlot(ConnectionSlots(1), lambda: None)).run
        )

    # The Consensus interface

    @property
    def leader(self) -> NodeId:
        return self._log.leader

    @property
    def term(self) -> Term:
        return self._log.term

    @property
    def leads(self) -> bool:
        return self.leader == self.node_id and self.disk.applied >= self._log.before_term and not self.is_dead

    def waited(self, seconds: float, *, still: bool = False) -> None:
        pass

    def submit(self, command: Command, done: Callable[[Outcome], None]) -> None:
        self._batch.append((command, done))

    def pump(self) -> None:
        if self._is_applying or self.is_dead:
            return
        self._is_applying = True
        while self._batch:
            batch, self._batch = self._batch, []
            self._log.count([command for command, _ in batch])
            with self.reply_batch:
                for _, done in batch:
                    done(self._apply_next())
        self._is_applying = False

    def propose(self, commands: Sequence[Command], _: Collection[NodeId]) -> None:
        if not self.leads:
            raise NotLeader("it does not lead")
        self._log.append(commands)

    def apply_up_to(self, count: int) -> None:
        """Apply the first `count` entries, which this node now knows to be committed."""
        with self.reply_batch:
            while self.disk.applied < count and not self.is_dead:
                self._apply_next()

    def _apply_next(self) -> Outcome:
        entry = self._log.entries[self.disk.applied]
        self.disk.applied += 1
        outcome = apply(self.state, LogIndex(self.disk.applied), entry.command)
        if entry.outcome not in (None, outcome):
            raise Violation(f"nodes differ: {entry.command} came to {entry.outcome}, and to {outcome}")
        entry.outcome = outcome
        self._dispatcher.applied(entry.command, outcome)
        self.router.applied(entry.command, outcome)
        return outcome

    def when_durable(self, done: Callable[[], None]) -> None:
        if self.alone:
            self.mailbox.post(self._log.delay_s(), done)
        else:
            done()

    def when_fresh(self, done: Callable[[], None], failed: Callable[[], None], *, lease: bool = True) -> None:
        count = len(self._log.entries)

        def on_reply() -> None:
            self.apply_up_to(count)
            done()

        if self.alone or (self.disk.applied == count and self._log.rng.random() < 0.5):
            done()
        else:
            self.mailbox.post(self._log.delay_s(), on_reply)

    async def barrier(self) -> None:
        fresh = trio.Event()
        self.when_fresh(fresh.set, fresh.set)
        await fresh.wait()

    # Forwarding to the leader

    def forward(
        self, leader: NodeId, submitted: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        log, leader_daemon = self._log, self._log.daemons[leader]
        if self.is_dead:
            return

        def arrive(on_reply: Callable[[DwError | None], None]) -> None:
            try:
                leader_daemon.metadata.log(submitted)
            except NotLeader as failure:
                self.mailbox.post(log.delay_s(), partial(on_reply, failure))

        if log.rng.random() >= log.forward_fault_rate:
            leader_daemon.mailbox.post(log.delay_s(), partial(arrive, done))
            return
        log.history.reached["forwards lost or doubled"] += 1
        self.mailbox.post(log.rng.uniform(0.0, 0.5), partial(done, Unreachable("no answer")))
        if log.rng.random() < 0.5:
            leader_daemon.mailbox.post(log.rng.uniform(0.0, 1.0), partial(arrive, lambda _: None))
