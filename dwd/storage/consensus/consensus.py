"""Driver for the Raft node: persists, sends and applies each `Ready` in the required order.

The order is the durability contract: write, sync if required, install, send, apply, advance, reply. In a single-node
group an entry is committed once it is in the WAL file, all steps happen in one turn, and fsync gets its guarantee from
`barrier()`. In a larger group an entry is committed when a majority has it on stable storage. The sync runs in a
thread, and work that arrives meanwhile is batched for the next turn (group commit). A leader sends entries before
writing them, and for small batches replies to its own clients before sending the commit index to followers. Neither
shortcut affects durability.

Each proposal gets exactly one callback: `done` with its outcome, or `lost` if this node cannot determine the result. A
retry with the same session and request number returns the original outcome, if there was one.

If a record does not fit on the disk, the group stalls before that step until it does. Nothing is applied or sent in the
meantime, so the other members treat this one as offline.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, NoReturn, TypeAlias

import attrs
import trio

from dwd.model.errors import Fault, NoSpace, NotLeader, Overloaded
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import invariant
from dwd.ports import DurableStore, Wal
from dwd.raft.configuration import encode_configuration
from dwd.raft.idle_ticks import IdleTicks
from dwd.raft.member import Role
from dwd.raft.node import RaftNode
from dwd.raft.record import RecordPositions, encode_record
from dwd.raft.types import Append, Entry, EntryKind, HardState, Heartbeat, InstallSnapshot, Message, Ready
from dwd.statemachine.apply import apply
from dwd.statemachine.schema.commands import Command, decode_command, encode_command
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.durability import Durability, SyncBatcher
from dwd.storage.consensus.group_status import GroupStatus
from dwd.storage.consensus.joined_commands import joined_runs
from dwd.storage.consensus.linearizable_reads import LinearizableReads
from dwd.storage.consensus.local_durability import LocalDurability
from dwd.storage.consensus.membership_view import GroupView
from dwd.storage.consensus.replicas import RESTING_NS, Replicas
from dwd.storage.consensus.reply_batching import ReplyBatch
from dwd.storage.consensus.row_hashes import RowHashes
from dwd.storage.consensus.snapshots import ConsensusParts, SnapshotCallbacks, SnapshotManager
from dwd.storage.consensus.state_hashes import StateHashes
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.disk_full import until_space
from dwd.wire.metric import Distribution

_REPLY_FIRST_ENTRIES_MAX: Final = (
    8  # up to this many entries, replying to clients is faster than notifying followers of the commit
)

# A local proposal: the encoded command, the command, and its `done` and `lost` callbacks.
_Proposal: TypeAlias = tuple[bytes, Command, Callable[[Outcome], None], Callable[[], None] | None]


def _ignore(_: Outcome) -> None:
    """Do nothing. The proposer learns the outcome through `on_applied`."""


@attrs.frozen
class ConsensusStatistics:
    """Log positions and sync counters of one node."""

    term: Term
    role: str
    last: LogIndex
    committed: LogIndex
    applied: LogIndex
    durable: LogIndex  # durable in the state store
    records: int
    synced_records: int
    barriers: int
    syncs: int
    sync_times: Distribution
    pending_rows: int
    leader: NodeId
    begins: LogIndex  # entries after this one are retained for followers
    snapshot: LogIndex  # newest snapshot that this node can serve; 0 if none
    recovering: Term  # the node does not vote until its log has an entry of this term; 0 if not recovering


def statistics_of(node: RaftNode, wal: Wal, store: DurableStore, durability: Durability) -> ConsensusStatistics:
    """Return an immutable snapshot of the log statistics."""
    log = node.log
    return ConsensusStatistics(
        term=node.term,
        role=node.role.value,
        last=log.last_index,
        committed=log.committed,
        applied=store.applied_index,
        durable=store.durable_index,
        records=wal.appended_sequence,
        synced_records=wal.synced_sequence,
        barriers=durability.barriers,
        syncs=durability.syncs,
        sync_times=durability.sync_times.read(),
        pending_rows=store.pending_rows,
        leader=node.leader,
        begins=log.base_index,
        snapshot=log.offered.index if log.offered is not None else LogIndex(0),
        recovering=node.recovering,
    )


class Consensus(GroupView):
    """The owner of one group's Raft node, WAL and state store."""

    def __init__(  # noqa: PLR0913 - keyword-only hooks
        self,
        node: RaftNode,
        positions: RecordPositions,
        wal: Wal,
        store: DurableStore,
        state: State,
        replicas: Replicas,
        *,
        log_needed_from: Callable[[LogIndex], LogIndex],
        mark_diverged: Callable[[str], None],
    ) -> None:
        self.status = GroupStatus(node)
        super().__init__(node, store, self.status, self._process_pending)
        self._positions = positions
        self._wal = wal
        self._store = store
        self._state = state
        self._outbox = replicas.outbox
        self._clock = replicas.clock
        self._high_water_mark = replicas.high_water_mark
        self._durability = Durability(wal, replicas.high_water_mark, store, positions, self._needed_from)
        self.syncs: SyncBatcher = self._durability
        self.reads = LinearizableReads(node, store, self.status, self._clock, self._process_pending)
        rows = RowHashes(store, replicas.version)
        self.hashes = StateHashes(
            replicas.hash_entries,
            rows,
            self.status,
            replicas.calls,
            node.id,
            mark=mark_diverged,
            diverged=self._durability.fail,
        )
        parts = ConsensusParts(node, store, state, self.status, self._durability)
        callbacks = SnapshotCallbacks(
            self._write_eventually, self._installed, lambda message: self.receive([message]), self.hashes.compare_at
        )
        self.snapshots = SnapshotManager(parts, replicas, callbacks)
        self.on_applied: list[Callable[[Command, Outcome], None]] = []
        self.log_needed_from: Final = log_needed_from  # lowered to keep more of the WAL
        self._batch: list[_Proposal] = []
        self._waiting: deque[_Proposal] = deque()  # proposed by this node in one term, in order
        self._waiting_term = Term(0)
        self._is_awaited_remotely = False  # the client of the last proposal is on a follower
        self._driving = False
        self.reply_batch = ReplyBatch()
        self.own_log = LocalDurability(node, self.when_durable)
        self._busy = False  # a Ready waits for a thread or for free space
        self._nursery: trio.Nursery | None = None  # set while run() is running
        self._stall = ""  # why the log cannot be written
        self._idle_timer = IdleTicks(replicas.tick_s)  # sleep schedule of _tick(), on trio's clock
        self._sleep = trio.CancelScope()  # cancel scope of its current sleep
        self._replaying = True
        # The hard state as last written to the WAL.
        self._hard_state = HardState(node.term, node.vote, node.log.committed, (), node.recovering)

    def start(self) -> None:
        """Replay the log entries that are known to be committed but are missing from the store.

        In a single-node group that is all of them, because the election is won immediately. Otherwise `run()` starts an
        election when the timeout expires.
        """
        self._high_water_mark.want(self._node.term, sole=self.status.is_sole)
        self._high_water_mark.begin(self._wal.end)  # the log may have been replaced since the last start
        now = self._clock.now_ns()
        self._node.tick(now - RESTING_NS if self.status.is_sole else now)  # another node may hold a lease
        while True:
            self._turn()
            if self.status.leads or not self.status.alone:
                break
            self._node.tick(now)
        self._replaying = False

    # Group status

    @property
    def alone(self) -> bool:
        """Whether the group has a single member, so that nothing waits for another node."""
        return self.status.alone

    @property
    def on_replaced(self) -> list[Callable[[], None]]:
        """Callbacks run after a snapshot has replaced the state, which invalidates all derived data."""
        return self.snapshots.on_replaced

    # Proposals

    def submit(self, command: Command, done: Callable[[Outcome], None], lost: Callable[[], None] | None = None) -> None:
        """Queue a command for the next `pump()`, and call `done` when it has been applied.

        `lost` is called instead if the command could not be logged or this node loses leadership. That never happens in
        a single-node group.
        """
        self._batch.append((encode_command(command), command, done, lost))

    def propose(self, commands: Sequence[Command], awaited_by: Collection[NodeId] = ()) -> None:
        """Log commands after those already submitted. If they are applied, `on_applied` reports the outcomes.

        The nodes in `awaited_by` are notified of the commit immediately.

        Raises:
            NotLeader, Overloaded: none of the commands was logged.
        """
        proposals: list[_Proposal] = [(encode_command(command), command, _ignore, None) for command in commands]
        self.pump()
        self._log(proposals, awaited_by)
        self._process_pending()

    def pump(self) -> None:
        """Propose submitted commands, issue pending read requests, and do all work that needs no waiting."""
        if self._driving:
            return  # called from an outcome callback; the running loop picks up the new work
        if self._batch or not self.status.alone:
            self._drive()
        self._durability.request_flush_if_due()

    def _process_pending(self) -> None:
        """Process the Raft node's pending work, even if nothing was submitted."""
        if not self._driving:
            self._drive()

    def _drive(self) -> None:
        self._catch_up()
        self._driving = True  # stays set on failure, so that a half-finished turn is never resumed
        try:
            self._log_batch()
            self._turn()
            while self._batch and not self._holds_batch:
                self._log_batch()
                self._turn()
        except (Fault, NoSpace) as failure:
            self._durability.fail(failure)  # the caller might treat the exception as a refusal and continue
            if self.status.alone:
                raise
            return  # not a refusal: other nodes may have the entries and commit them
        self._driving = False
        if self._idle_timer.is_long:
            idle = self._idle_ticks
            if self._idle_timer.shorten(idle) or self._idle_timer.lengthen(trio.current_time(), idle):
                self._sleep.deadline = self._idle_timer.ends

    @property
    def _holds_batch(self) -> bool:
        """Whether proposals stay queued, because a single-node group may not lose them. Their proposers wait."""
        return bool(self._stall) and self.status.alone

    def _log_batch(self) -> None:
        if self._stall and self._holds_batch:
            return
        batch, self._batch = self._batch, []
        if not batch:
            return
        try:
            self._log(batch, ())
        except (NotLeader, Overloaded):
            invariant(not self.status.alone, "S4", "a single-node group accepts every proposal")
            _report_lost(batch)

    def _log(self, batch: list[_Proposal], awaited_by: Collection[NodeId]) -> None:
        if len(batch) > 1:
            self._node.join(joined_runs(command for _, command, _, _ in batch))
        self._node.propose([payload for payload, _, _, _ in batch], awaited_by)
        self._waiting_term, self._is_awaited_remotely = self._node.term, bool(awaited_by)
        self._waiting.extend(batch)

    # Turns

    def receive(self, messages: Sequence[Message]) -> None:
        """Process a batch of messages from other nodes. Never blocks."""
        with self._durability.ending():
            self._catch_up()
            for message in messages:
                self._handle_message(message)
            self.pump()
            self._send_heartbeats_while_busy()

    def _handle_message(self, message: Message) -> None:
        if isinstance(message, InstallSnapshot) and not self.snapshots.has_content(message):
            self.status.record_contact(message)
            return
        if isinstance(message, Append) and message.entries and (self._stall or self._durability.is_behind):
            return  # drop: the disk is falling behind, and the leader will resend
        self._node.step(message)
        self.status.record_contact(message)

    def unreachable(self, node: NodeId) -> None:
        """Report that a message to `node` was definitely lost."""
        self._node.report_unreachable(node)

    def _turn(self) -> None:
        self.reads.request()
        while not self._busy and (ready := self._node.ready()) is not None:
            self._perform(ready)
        if self.own_log.waiting:
            self.own_log.poll()
        if self.status.refresh() and self._waiting and not self.status.is_leader_in(self._waiting_term):
            lost, self._waiting = self._waiting, deque()
            _report_lost(lost)
        if self.status.alone:
            self.reads.release_all()

    def _perform(self, ready: Ready) -> None:
        if ready.snapshot is not None:
            self._busy = True
            self.snapshots.install(ready)
            return
        messages = ready.messages
        if messages and ready.must_sync and self._is_vote_persisted(ready):
            messages = self._send_early(messages)
        try:
            self._write(ready)
        except NoSpace as failure:
            if self._nursery is None:
                raise
            self._busy, self._stall = True, str(failure)
            self._nursery.start_soon(self._resume, ready, messages)
            return
        if not ready.must_sync:
            if ready.entries:
                self._durability.appended()
            self._finish(ready, messages)
            return
        if self.status.alone:
            self._durability.sync_here()
        elif not self._durability.sync_at_once(partial(self._written, ready, messages)):
            self._busy = True
            return
        self._finish(ready, messages)

    async def _resume(self, ready: Ready, messages: list[Message]) -> None:
        """Carry out a `Ready` whose record did not fit, once it does."""
        await self._write_eventually(ready)
        await self._durability.sync_now()
        self._written(ready, messages)

    async def _write_eventually(self, ready: Ready) -> None:
        async def write() -> None:
            try:
                self._write(ready)
            except NoSpace as failure:
                self._stall = str(failure)
                raise

        await until_space(write)

    def _is_vote_persisted(self, ready: Ready) -> bool:
        """Return whether the term and vote are already persisted, so that they may be revealed to peers."""
        hard_state, persisted = ready.hard_state, self._hard_state
        return hard_state is None or (hard_state.term, hard_state.vote) == (persisted.term, persisted.vote)

    def _send_early(self, messages: list[Message]) -> list[Message]:
        """Send appends and heartbeats before the local sync, so that disks work in parallel. Return the rest."""
        early = [message for message in messages if isinstance(message, Append | Heartbeat)]
        if early:
            self._outbox.send(early)
        return [message for message in messages if not isinstance(message, Append | Heartbeat)]

    def _write(self, ready: Ready) -> None:
        if ready.hard_state is not None:
            self._hard_state = ready.hard_state
            self._high_water_mark.want(ready.hard_state.term, sole=self.status.is_sole)
            self._wal.append(encode_record(ready.hard_state, ready.entries, ready.snapshot))
            self._positions.note(self._wal.appended_sequence, ready.entries, ready.snapshot)

    def _written(self, ready: Ready, messages: list[Message]) -> None:
        """Finish processing a `Ready` once its log record is durable."""
        with self._durability.ending():
            self._driving, self._stall = True, ""
            self._finish(ready, messages)
            self._driving = self._busy = False
            self._drive()
            self._durability.request_flush_if_due()

    def _installed(self, ready: Ready) -> None:
        self.hashes.forget()
        self._written(ready, ready.messages)

    def _finish(self, ready: Ready, messages: list[Message]) -> None:
        has_local_clients = self._node.role is Role.LEADER and not self._is_awaited_remotely
        replies_first = has_local_clients and len(ready.committed) <= _REPLY_FIRST_ENTRIES_MAX
        if messages and not replies_first:
            self._outbox.send(messages)
        with self.reply_batch:
            for entry in ready.committed:
                self._apply(entry)
        if messages and replies_first:
            self._outbox.send(messages)
        self._node.advance(ready)
        if not self.status.alone:
            self.reads.on_replies(ready.reads)
            self.snapshots.request_if_due()

    def _apply(self, entry: Entry) -> None:
        if entry.kind is not EntryKind.COMMAND:
            self._store.mark_applied(entry.index)
            if not self.status.alone:
                self.hashes.applied(entry.index, b"", None)
            return
        done: Callable[[Outcome], None] = _ignore
        if self._waiting and entry.term == self._waiting_term:
            _, command, done, _ = self._waiting.popleft()
        else:
            command = decode_command(entry.data)
        outcome = apply(self._state, entry.index, command)
        self._store.mark_applied(entry.index)
        if not self.status.alone:
            self.hashes.applied(entry.index, entry.data, outcome)
            self.snapshots.applied(len(entry.data))
        if not self._replaying:
            for applied in self.on_applied:
                applied(command, outcome)
        done(outcome)

    # Durability

    @property
    def is_durable(self) -> bool:
        """Whether everything that was applied would survive a power cut."""
        return not self.status.is_sole or self._durability.is_durable

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done`, now or in a later turn, once everything applied so far is durable."""
        if self.status.is_sole:
            self._durability.when_durable(done)
        else:
            done()  # applied entries are already durable on a majority

    async def barrier(self) -> None:
        """Return once everything applied so far would survive a power cut."""
        durable = trio.Event()
        self.when_durable(durable.set)
        await durable.wait()

    @property
    def durable_index(self) -> LogIndex:
        """The index of the last entry whose effects are in the state store's file."""
        return self._store.durable_index

    @property
    def pending_bytes(self) -> int:
        """The size of the changes that are logged but not yet flushed to the state store's file."""
        return self._store.pending_bytes

    @property
    def is_behind(self) -> bool:
        """Whether unflushed changes exceed the memory limit."""
        return self._durability.is_behind

    async def catch_up(self) -> None:
        """Wait until the state store's flush backlog is within its limit."""
        await self._durability.catch_up()

    async def flush(self) -> None:
        """Flush the state store, which allows the log to be truncated. On a full disk, wait for free space."""
        await self._durability.flush()

    async def try_flush(self) -> bool:
        """Flush the state store, or return False if the disk is too full."""
        return await self._durability.try_flush()

    @property
    def is_stalled(self) -> bool:
        """Whether the log is waiting for free space."""
        return bool(self._stall) or self._durability.is_postponed

    @property
    def disk_problem(self) -> str:
        """What is waiting for free space on the data directory's device; empty if nothing is."""
        return self._stall or self._durability.disk_problem

    async def release_log(self) -> None:
        """Truncate the log after `log_needed_from` has advanced."""
        async with self._durability.flushing:
            await self._durability.release()

    async def settle(self) -> int:
        """Flush, and return the first WAL record that is still needed in addition to the state store's file."""
        await self.flush()
        return self._positions.needed_from(self._store.durable_index)

    @property
    def is_even(self) -> bool:
        """Whether the whole log is applied, as `cut()` requires. Always true between turns on a single node."""
        return not self._busy and self._store.applied_index == self._node.log.last_index

    def cut(self) -> bytes:
        """Return a WAL record that can start a new log, standing in for everything applied so far.

        The record is positioned at the last applied entry, because later entries need its index, term and membership.
        """
        log = self._node.log
        invariant(
            self.is_even, "S3", f"the log may be cut only between turns: applied {log.applied}, last {log.last_index}"
        )
        entry = Entry(log.last_term, log.applied, EntryKind.NO_OP, b"")
        if self._hard_state.configurations or not self.status.alone:
            members = encode_configuration(self._node.configuration)
            entry = Entry(log.last_term, log.applied, EntryKind.CONFIGURATION, members)
        return encode_record(self._hard_state, [entry])

    def _needed_from(self, durable: LogIndex) -> LogIndex:
        return self.log_needed_from(self.snapshots.needed_from(durable))

    # Background tasks

    async def run(self) -> NoReturn:
        """Run the background tasks. A failure in any of them stops all."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._durability.run)
                nursery.start_soon(self._tick)
                nursery.start_soon(self.snapshots.run)
                nursery.start_soon(self.status.while_leading, self.hashes.compare)
        finally:
            self._nursery = None
        raise AssertionError  # unreachable: the tasks never return

    async def _tick(self) -> None:
        """Drive Raft's timer in a multi-node group. Ticks missed while the process was stopped are dropped."""
        await run_loop("raft-timer", self._await_tick)

    async def _await_tick(self) -> None:
        await self.status.until(lambda: not self.status.alone)
        self._idle_timer.begin(trio.current_time(), self._idle_ticks)
        with trio.CancelScope(deadline=self._idle_timer.ends) as self._sleep:
            await trio.sleep_forever()
        with self._durability.ending():
            self._pass_ticks(self._idle_timer.end())
            self.pump()
            self._send_heartbeats_while_busy()

    @property
    def _idle_ticks(self) -> int:
        return 0 if self._busy or self.reads.are_waiting else self._node.idle_ticks

    def _catch_up(self) -> None:
        """Deliver elapsed ticks to the Raft node before any new input."""
        if self._idle_timer.is_long:
            self._pass_ticks(self._idle_timer.passed(trio.current_time()))

    def _pass_ticks(self, count: int) -> None:
        now_ns = self._clock.now_ns()
        for _ in range(count):
            self._node.tick(now_ns)
            self.reads.tick()

    def _send_heartbeats_while_busy(self) -> None:
        """Keep heartbeats flowing during a slow sync to avoid an election, unless the disk hangs or is full."""
        if not self._busy:
            return
        if self.is_stalled:
            self._node.drop_messages()  # they would accumulate for as long as the disk is full
        elif not self._durability.hangs and (urgent := self._node.urgent()):
            self._outbox.send(urgent)

    def statistics(self) -> ConsensusStatistics:
        """Return an immutable snapshot of the log statistics."""
        return statistics_of(self._node, self._wal, self._store, self._durability)


def _report_lost(proposals: Iterable[_Proposal]) -> None:
    for _, _, _, lost in proposals:
        if lost is not None:
            lost()
