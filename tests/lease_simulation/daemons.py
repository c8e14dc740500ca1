"""Daemons as far as mounts meet them, on one log that stands in for Raft, which has a simulator of its own.

The log keeps what Raft promises and no more: entries count in order; a leader that goes takes any end of those with it
that did not count yet; each node applies them when it comes to it.
"""

import random
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, cast

import attrs
import trio

from dwd.bricks.bricks import Bricks
from dwd.consensus.reply_batching import ReplyBatch
from dwd.consensus.role import NodeRole
from dwd.files.api import FileApi
from dwd.files.apply_events import ApplyEventDispatcher
from dwd.files.mount_metrics import MountMetricsAggregator
from dwd.files.mounts import Mounts
from dwd.files.orphans import OrphanTracker
from dwd.files.reader import FileReader
from dwd.files.writer import FileWriter
from dwd.gateways.mount.rpc import MountConnection
from dwd.gateways.mount.services import MountServices
from dwd.metadata.metadata import Metadata
from dwd.metadata.read_consistency import ReadConsistency
from dwd.metadata.routing import Router, SessionOperation
from dwd.model.errors import DwError, NotLeader, Unreachable
from dwd.model.ids import LogIndex, NodeId, SessionId, Term, VolumeId
from dwd.model.units import NS_PER_S
from dwd.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.runtime.tracing import Tracing
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import Command, MakeVolume
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.lease_simulation.history import Entry, Forbidden, History
from tests.lease_simulation.processes import End, Mailbox, Process
from tests.unit.fixtures.fakes import NoSyncs

_ROOM: Final = SimpleNamespace(available=1 << 40)
_SPACE: Final[Any] = SimpleNamespace(room=lambda: _ROOM, check_metadata=lambda: None, is_roomy=True)
_NO_REGIONS: Final[Any] = SimpleNamespace(
    is_sent=lambda _: False, is_far=lambda _: False, realm_of=lambda _: None, lasts=lambda _: True
)
_NO_SEGMENTS: Final[Any] = SimpleNamespace(brick_set=Bricks())
_UNUSED: Final[Any] = None  # bricks: all bytes are few enough for the log; the reaper: no inode is ever forgotten


class WallClock:
    """Of all machines; it gives no time twice."""

    def __init__(self) -> None:
        self._last = 0

    def now_ns(self) -> int:
        self._last = max(self._last + 1, int((1e9 + trio.current_time()) * NS_PER_S))
        return self._last


@attrs.define(eq=False)
class Disk:
    """What outlives a daemon."""

    store: MemoryStore = attrs.field(factory=MemoryStore)
    applied: int = 0


class Log:
    """That of the group, and who leads it."""

    def __init__(self, history: History, draw: random.Random, delay_s: Callable[[], float], mishaps: float) -> None:
        """`mishaps`: the share of forwards that are lost, or come twice."""
        self.history = history
        self.entries = history.log
        self.draw = draw
        self.delay_s = delay_s
        self.mishaps = mishaps
        self.clock = WallClock()
        self.daemons: dict[NodeId, Daemon] = {}  # the last of each node
        self.leader, self.term = NodeId(1), Term(1)
        self.before_term = 1  # entries that a leader must have applied
        self._tail: list[Command] = []  # does not count yet
        self.count([Command(1, MakeVolume(7, 0, 0, 0o755))])

    def append(self, commands: Sequence[Command]) -> None:
        """On the leader."""
        self._tail += commands
        self.daemons[self.leader].mailbox.post(self.delay_s(), partial(self._commit, self.term, commands[-1]))

    def _commit(self, term: Term, last: Command) -> None:
        count = next((at + 1 for at, one in enumerate(self._tail) if one is last), 0)
        if term == self.term and count:
            counting, self._tail = self._tail[:count], self._tail[count:]
            self.count(counting)

    def count(self, commands: Sequence[Command]) -> None:
        """These count from now on."""
        self.entries += [Entry(command, self.history.moment()) for command in commands]
        for daemon in self.daemons.values():
            if not daemon.alone:
                daemon.mailbox.post(self.delay_s(), partial(daemon.apply_up_to, len(self.entries)))

    def elect(self, node: NodeId) -> None:
        """Another term begins."""
        kept, self._tail = self._tail[: self.draw.randint(0, len(self._tail))], []
        self.count(kept)
        self.leader, self.term, self.before_term = node, Term(self.term + 1), len(self.entries)
        for daemon in self.daemons.values():
            daemon.mailbox.post(self.delay_s(), daemon.router.look)


class Daemon(Process):
    """One start of a node: its real services, to which it is the consensus and the way to the leader."""

    def __init__(self, log: Log, node: NodeId, disk: Disk, *, alone: bool) -> None:
        super().__init__()
        self.node_id, self.disk, self.alone = node, disk, alone
        self.mailbox, self.telling = Mailbox(), ReplyBatch()
        self.reads = self
        self.is_behind = False
        self.applied_term = Term(0)  # nothing here is decided by a leader as such
        self.state = State(disk.store)
        self.syncs = NoSyncs()
        self.metadata = Metadata(cast("Any", self), self.state, log.clock)
        self.router = Router(self, self, self.metadata.log, self.metadata.recalled)
        self._log = log
        self._batch: list[tuple[Command, Callable[[Outcome], None]]] = []
        self._is_applying = False
        self._nursery: trio.Nursery | None = None
        self._services = self._connect_services()
        self.mounts = self._services.mounts
        self._watching = ApplyEventDispatcher(self.mounts, self._services.orphans, *[_UNUSED] * 4)
        log.daemons[node] = self

    def _connect_services(self) -> MountServices:
        metadata, clock = self.metadata, self._log.clock
        orphans = OrphanTracker(metadata, _UNUSED)
        part = NodeRole(self.node_id, lambda: self.leads, lambda: self.alone)
        mounts = Mounts(VolumeId(bytes(16)), metadata, orphans, _SPACE, MountMetricsAggregator(clock, 0.0), part)
        writer = FileWriter(metadata, _UNUSED, _SPACE, mounts.recalling)
        api = FileApi(metadata, writer, _SPACE, mounts.recalling, _NO_REGIONS, _NO_REGIONS)
        files = (FileReader(self.state, _NO_SEGMENTS), api)
        freshness, tracing = ReadConsistency(self.state, self, self), Tracing(clock, None, "")
        return MountServices(
            metadata, mounts, orphans, *files, _SPACE, freshness, lambda _: 0, tracing, *[_NO_REGIONS] * 2
        )

    async def main(self) -> None:
        """For ever."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(self.mailbox.run)
            self.apply_up_to(len(self._log.entries))
            if not self.alone:
                self.metadata.route(self.router)
                self._nursery.start_soon(self.router.run)
                await self.metadata.open_session(SessionId(self._log.draw.randbytes(16)), self.node_id)
            self.mounts.load()
            await self.mounts.run()

    def accept(self, end: End) -> None:
        """A mount connects."""
        self.ends.append(end)
        self.mailbox.post(0.0, partial(self._serve, end))

    def _serve(self, end: End) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(
            MountConnection(cast("Any", end), self._services, ConnectionSlot(ConnectionSlots(1), lambda: None)).run
        )

    # As Consensus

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
            with self.telling:
                for _, done in batch:
                    done(self._apply_next())
        self._is_applying = False

    def propose(self, commands: Sequence[Command], _: Collection[NodeId]) -> None:
        if not self.leads:
            raise NotLeader("it does not lead")
        self._log.append(commands)

    def apply_up_to(self, count: int) -> None:
        """So many entries are known here to count."""
        with self.telling:
            while self.disk.applied < count and not self.is_dead:
                self._apply_next()

    def _apply_next(self) -> Outcome:
        entry = self._log.entries[self.disk.applied]
        self.disk.applied += 1
        outcome = apply(self.state, LogIndex(self.disk.applied), entry.command)
        if entry.outcome not in (None, outcome):
            raise Forbidden(f"nodes differ: {entry.command} came to {entry.outcome}, and to {outcome}")
        entry.outcome = outcome
        self._watching.applied(entry.command, outcome)
        self.router.applied(entry.command, outcome)
        return outcome

    def when_durable(self, done: Callable[[], None]) -> None:
        if self.alone:
            self.mailbox.post(self._log.delay_s(), done)
        else:
            done()

    def when_fresh(self, done: Callable[[], None], failed: Callable[[], None], *, lease: bool = True) -> None:
        count = len(self._log.entries)

        def answered() -> None:
            self.apply_up_to(count)
            done()

        if self.alone or (self.disk.applied == count and self._log.draw.random() < 0.5):
            done()
        else:
            self.mailbox.post(self._log.delay_s(), answered)

    async def barrier(self) -> None:
        fresh = trio.Event()
        self.when_fresh(fresh.set, fresh.set)
        await fresh.wait()

    # As the way to the leader

    def forward(
        self, leader: NodeId, asked: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        log, there = self._log, self._log.daemons[leader]
        if self.is_dead:
            return

        def arrive(answer: Callable[[DwError | None], None]) -> None:
            try:
                there.metadata.log(asked)
            except NotLeader as failure:
                self.mailbox.post(log.delay_s(), partial(answer, failure))

        if log.draw.random() >= log.mishaps:
            there.mailbox.post(log.delay_s(), partial(arrive, done))
            return
        log.history.reached["forwards lost or doubled"] += 1
        self.mailbox.post(log.draw.uniform(0.0, 0.5), partial(done, Unreachable("no answer")))
        if log.draw.random() < 0.5:
            there.mailbox.post(log.draw.uniform(0.0, 1.0), partial(arrive, lambda _: None))
