"""Several replicas in one process: real consensus, logs and state stores, and a network that can be cut."""

import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path

import trio

from dwd.adapters.metadata_opening import recover
from dwd.adapters.reach_file import ReachFile
from dwd.adapters.snapshot_files import SnapshotFiles
from dwd.adapters.sqlite_store import SqliteStore
from dwd.adapters.wal_file import FileWal, open_wal
from dwd.adapters.wall_clock import BootClock
from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.namespace.commands import Command, MakeVolume, OpenEpoch
from dwd.namespace.outcomes import Outcome
from dwd.namespace.state import State
from dwd.ports import WalEnd
from dwd.raft.configuration import ChangeKind, MemberChange
from dwd.raft.node import Group, RaftNode
from dwd.raft.quorum import Voters
from dwd.raft.types import Message, VoteReply, VoteRequest
from dwd.services.consensus.consensus import Consensus
from dwd.services.consensus.replicas import Replicas

VOLUME = VolumeId(b"v" * 16)
TICK_S = 0.04
LEASE_NS = int(10 * TICK_S * 1e9)
FIRST = NodeId(1)


def _first(group: BaseException) -> BaseException:
    while isinstance(group, BaseExceptionGroup):
        group = group.exceptions[0]
    return group


class SlowWal:
    """A real log on a disk that hangs while a test says so (ports.Wal)."""

    def __init__(self, wal: FileWal) -> None:
        self._wal = wal
        self.works = threading.Event()
        self.works.set()

    @property
    def appended_sequence(self) -> int:
        return self._wal.appended_sequence

    @property
    def synced_sequence(self) -> int:
        return self._wal.synced_sequence

    @property
    def end(self) -> WalEnd:
        return self._wal.end

    def append(self, payload: bytes) -> None:
        self._wal.append(payload)

    def sync(self) -> None:
        self.works.wait(30)
        self._wal.sync()

    def forget_before(self, position: int) -> None:
        self._wal.forget_before(position)

    def close(self) -> None:
        self._wal.close()


class Machine:
    """The disk of one node, and its process if it runs."""

    def __init__(self, ensemble: "Ensemble", number: int, folder: Path) -> None:
        self.id = NodeId(number)
        self.folder = folder
        self.consensus: Consensus | None = None
        self.state: State | None = None
        self.wal: SlowWal | None = None
        self.reach = ReachFile(folder / "reach")
        self.unkept: list[Message] = []  # that it sent in a term that the second place did not know
        self.failure: BaseException | None = None
        self.scope = trio.CancelScope()
        self._ensemble = ensemble
        self._mail: deque[Message] = deque()
        self._came = trio.Event()
        folder.mkdir()
        (folder / "store").mkdir()
        SqliteStore.create(self.store_path, VOLUME)

    @property
    def store_path(self) -> Path:
        return self.folder / "store" / "db"

    @property
    def running(self) -> Consensus:
        assert self.consensus is not None
        return self.consensus

    # ports.Outbox and ports.ReplicaCalls, as seen from this node

    def send(self, messages: Sequence[Message]) -> None:
        for message in messages:
            asks = isinstance(message, VoteRequest | VoteReply) and message.pre
            if not asks and message.term > self.reach.kept.bound:
                self.unkept.append(message)
            self._ensemble.post(message)

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:
        return await self._ensemble.reach(self.id, node).snapshots.chunk(snapshot, offset)

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:
        await trio.lowlevel.checkpoint()
        other = self._ensemble.reach(self.id, node)
        return other.hashes.answer(end, other.applied)

    async def tell_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:
        await trio.lowlevel.checkpoint()
        self._ensemble.reach(self.id, node).hashes.judged(end, digest, odd)

    # Life

    async def run(self, started: Callable[[], None]) -> None:
        """Open the folder, and run until it is killed or fails."""
        self.reach = ReachFile(self.folder / "reach")
        log, payloads = open_wal(self.folder / "wal", VOLUME)
        wal = self.wal = SlowWal(log)
        store = SqliteStore.open(self.store_path, VOLUME)
        shelf = SnapshotFiles(self.folder / "snapshots", self.store_path, VOLUME)
        try:
            recovery = recover(payloads, store, shelf, self._ensemble.policy.trailing)
            made_with = Voters(frozenset({FIRST})) if self.id == FIRST else None
            group = Group(self.id, made_with, witness=self.id in self._ensemble.witnesses, lease_ns=LEASE_NS)
            raft = RaftNode(group, recovery, store.applied_index, self._ensemble.draw)
            state = State(store)
            policy = self._ensemble.policy
            window, version = self._ensemble.window, self._ensemble.versions.get(self.id, "")
            replicas = Replicas(self, self, BootClock(), shelf, policy, TICK_S, window, self.reach, version)
            consensus = Consensus(raft, recovery.positions, wal, store, state, replicas)
            consensus.start()
            self.consensus, self.state, self.failure = consensus, state, None
            started()
            with trio.CancelScope() as self.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(consensus.run)
                    nursery.start_soon(self._read_mail)
        except* (DwError, AssertionError) as failures:
            self.failure = _first(failures)
        finally:
            self.consensus = None
            store.close()
            wal.close()
            self._ensemble.ended(self)

    def deliver(self, message: Message) -> None:
        self._mail.append(message)
        self._came.set()

    async def _read_mail(self) -> None:
        self._mail.clear()
        while True:
            await self._came.wait()
            self._came = trio.Event()
            mail = list(self._mail)
            self._mail.clear()
            self.running.receive(mail)
            await trio.lowlevel.checkpoint()


class Ensemble:
    """Machines and the network between them."""

    def __init__(self, folder: Path, nursery: trio.Nursery) -> None:
        self.policy = SnapshotPolicy(entries=1000, trailing=100)
        self.window = 64
        self.machines: dict[int, Machine] = {}
        self.versions: dict[int, str] = {}  # of the program, where it is another
        self.witnesses: set[int] = set()
        self.cut: set[tuple[int, int]] = set()
        self.seen: deque[Message] = deque(maxlen=100_000)
        self._folder = folder
        self._nursery = nursery
        self._draws = 0
        self._changed = trio.Event()

    def draw(self, n: int) -> int:
        """Not by chance, and another at each call."""
        self._draws += 1
        return self._draws * 7 % n

    async def start(self, number: int) -> Machine:
        """Begin a process; make the machine, if it is new."""
        machine = self.machines.get(number)
        if machine is None:
            machine = self.machines[number] = Machine(self, number, self._folder / str(number))
        machine.failure = None
        started = trio.Event()
        self._nursery.start_soon(machine.run, started.set)
        await self.until(lambda: started.is_set() or machine.failure is not None)
        return machine

    async def kill(self, number: int) -> None:
        """End a process as it is."""
        machine = self.machines[number]
        machine.scope.cancel()
        await self.until(lambda: machine.consensus is None)

    def ended(self, machine: Machine) -> None:
        self._changed.set()

    def post(self, message: Message) -> None:
        self.seen.append(message)
        receiver = self.machines.get(message.to)
        if (message.sender, message.to) in self.cut or receiver is None or receiver.consensus is None:
            sender = self.machines[message.sender].consensus
            if sender is not None:
                sender.unreachable(message.to)
            return
        receiver.deliver(message)

    def reach(self, sender: NodeId, node: NodeId) -> Consensus:
        receiver = self.machines.get(node)
        if receiver is None or receiver.consensus is None or (sender, node) in self.cut:
            raise Unreachable(f"node {node}")
        return receiver.consensus

    def isolate(self, number: int) -> None:
        """Cut a node off, both ways."""
        for other in self.machines:
            self.cut |= {(number, other), (other, number)}

    def leader(self) -> Consensus | None:
        """The one that leads, as most see it."""
        leaders = [m.consensus for m in self.machines.values() if m.consensus is not None and m.consensus.leads]
        return max(leaders, key=lambda c: c.term, default=None)

    async def until(self, condition: Callable[[], object], seconds: float = 20) -> None:
        """Wait for something to become so."""
        with trio.fail_after(seconds):
            while not condition():  # noqa: ASYNC110 - anything may be what is waited for
                await trio.sleep(0.002)

    async def add(self, number: int) -> None:
        """Let a machine become a voter: as a learner first, as membership does."""
        leader = self.leader()
        assert leader is not None
        for kind in (ChangeKind.LEARNER, ChangeKind.VOTER):
            leader.change([MemberChange(kind, NodeId(number))])
            await self.until(lambda: leader.members_settled and leader.lag(NodeId(number)) == 0)

    async def make(self, count: int) -> None:
        """One node that grows to so many."""
        await self.start(1)
        self.do(Command(1, MakeVolume(1, 0, 0, 0o755)))
        for number in range(2, count + 1):
            await self.start(number)
            await self.add(number)

    def do(self, command: Command) -> list[Outcome]:
        """Propose on the leader; what comes back comes into the list."""
        leader = self.leader()
        assert leader is not None
        outcomes: list[Outcome] = []
        leader.submit(command, outcomes.append)
        leader.pump()
        return outcomes

    async def write(self, count: int) -> None:
        """So many commands, all of which count when this returns."""
        for first in range(0, count, 100):
            outcomes: list[Outcome] = []
            leader = self.leader()
            assert leader is not None
            size = min(100, count - first)
            for _ in range(size):
                leader.submit(Command(2, OpenEpoch()), outcomes.append)
            leader.pump()
            await self.until(lambda: len(outcomes) == size)  # noqa: B023 - awaited here

    def stop(self) -> None:
        """End all."""
        with suppress(RuntimeError):
            self._nursery.cancel_scope.cancel()

    async def equal(self) -> None:
        """Wait until all that run have applied the same, and compare what they hold."""
        running = [machine for machine in self.machines.values() if machine.consensus is not None]
        await self.until(lambda: len({machine.running.applied for machine in running}) == 1)
        states = [list(machine.state.store.range(b"\0", b"\xff" * 8)) for machine in running if machine.state]
        for machine, state in zip(running, states, strict=True):
            assert dict(state).items() ^ dict(states[0]).items() == set(), (
                machine.id,
                machine.running.applied,
                dict(state).items() ^ dict(states[0]).items(),
            )
