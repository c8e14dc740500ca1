"""Conversion of requests into commands, their proposal, and delivery of their outcomes.

Every nondeterministic input of apply() is chosen here before the command is logged: the time, inode numbers and segment
ids. In a cluster, operations are routed to the leader (`dwd.storage.metadata.routing`), which completes the command.
Each daemon then has a session for its own operations, so that they too are applied exactly once.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Final, Protocol

import trio
from msgspec.structs import replace

from dwd.model.cluster_version import CLOCK_ERAS
from dwd.model.errors import NamespaceRefusal, NoSpace, Overloaded, Unreachable
from dwd.model.ids import (
    Epoch,
    InodeNumber,
    LeaseId,
    NodeId,
    RequestNumber,
    SegmentId,
    SessionId,
    inode_bucket,
    inode_number,
    segment_id,
)
from dwd.model.invariants import invariant
from dwd.model.partition_ids import (
    PARTITION_EPOCHS_END,
    PARTITION_SEGMENTS_END,
    epoch_of,
    partition_of,
    segment_in,
    segment_partition,
    sequence_of,
)
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.cluster.version import DAEMON_LABEL
from dwd.statemachine.geo import hybrid_clock
from dwd.statemachine.geo.shipping import CHANGES
from dwd.statemachine.namespace.sessions import find_outcome
from dwd.statemachine.schema.commands import (
    CloseSession,
    Command,
    LeaveWhiteout,
    MakeNode,
    OpenEpoch,
    OpenSession,
    Operation,
    TakeLease,
    TakeNumbers,
)
from dwd.statemachine.schema.file_commands import MakeUnnamed
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.partition_commands import ActivatePartition, PinStubs, RemovePartitionStub
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.statemachine.schema.state import State
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.consensus.leader_term import deciding_term
from dwd.storage.metadata.early_acks import EarlyAcks
from dwd.storage.metadata.request_numbers import RequestSequence
from dwd.storage.metadata.routing import Router, SessionOperation
from dwd.system.runtime.io_priority import SyncPressure

_STANDSTILL_NS_MAX = 60 * NS_PER_S  # longest that command timestamps stand still while the clock catches up
_NONE = RequestNumber(0)
_NO_SESSION = SessionId(b"")  # the session id of a standalone daemon
_RECALLS_MAX = 16  # attempts at an operation while mounts take new leases

# None of these may be given a `then` callback, since it can be logged again.
_LEASE_CHECKED = CHANGES | {PutRealm, RemovePartitionStub, PinStubs}


class Recaller(Protocol):
    """Recalls leases on behalf of the daemon's own operations (dwd.storage.files.lease_recall)."""

    def blocking(self, operation: Operation) -> set[LeaseId]:
        """Return the leases for which the state machine would refuse an operation."""

    async def recall_for_local(self, operation: Operation) -> None:
        """Wait until those leases have ended. Raises Overloaded."""

    async def recall_for(self, operations: Sequence[Operation]) -> None:
        """Recall the leases that changes from another region would overtake, and wait briefly for them."""


class _NoMounts:
    """The `Recaller` of a node that serves no mounts."""

    def blocking(self, operation: Operation) -> set[LeaseId]:  # noqa: ARG002
        return set()

    async def recall_for_local(self, operation: Operation) -> None:
        pass

    async def recall_for(self, operations: Sequence[Operation]) -> None:
        pass


class Metadata:
    """The interface to the namespace for the node's other services."""

    def __init__(
        self,
        consensus: Consensus,
        state: State,
        clock: WallClock,
        *,
        confirm_owner: Callable[[], Awaitable[None]],
        may_stall: Callable[[], bool],
        is_awaited_remotely: Callable[[Iterable[Operation]], bool],
    ) -> None:
        self._consensus = consensus
        self._clock = clock
        self._time = 0
        self._next_number = 0
        self._next_segment = 0
        self._next_segments: Counter[int] = Counter()  # by partition
        self._node = NodeId(0)
        self._router: Router | None = None
        self._session = _NO_SESSION  # the session for this daemon's own operations
        self._numbering = RequestSequence()
        self.state = state
        self.early = EarlyAcks()
        self.syncs = consensus.syncs
        self.is_awaited_remotely: Final = is_awaited_remotely
        self.may_stall: Final = may_stall  # the log is about to run out of space
        self.confirm_owner: Final = confirm_owner  # returns once no standby can have taken over
        self.recaller: Recaller = _NoMounts()
        self.haste = SyncPressure()
        self.epoch = Epoch(0)

    def route(self, router: Router) -> None:
        """Route all further operations to the leader. Their outcomes come from the local apply."""
        self._router = router

    @property
    def keeps_order(self) -> bool:
        """Whether submitted operations are applied in submission order at the next `pump()`."""
        return self._router is None and not self.may_stall()

    async def open_session(self, session: SessionId, node: NodeId) -> None:
        """Open the daemon's own session and close those of its earlier runs. Waits for a leader."""
        invariant(self._router is not None, "S6", "a standalone daemon needs no session")
        opened = trio.Event()
        opening = SessionOperation(OpenSession(session, DAEMON_LABEL, node, daemon=True), _NO_SESSION, _NONE, _NONE)
        self._route(opening, lambda _: opened.set())
        self.pump()
        await opened.wait()
        self._session = session
        for earlier, record in list(self.state.sessions()):
            if record.daemon and record.node == node and earlier != session:
                await self.perform(CloseSession(earlier))

    async def begin_epoch(self, node: NodeId) -> None:
        """Open a new epoch for this run of the daemon, so that its segment ids are unique."""
        done = await self.perform(OpenEpoch(node))
        self._node, self.epoch = node, Epoch(done.value)

    async def renew_epoch(self) -> None:
        """Open a further epoch. Raises Unreachable."""
        await self.begin_epoch(self._node)

    def is_unallocated(self, segment: SegmentId) -> bool:
        """Return whether an id is from an epoch that this state has not opened, or beyond this daemon's counter."""
        if (epoch := epoch_of(segment)) != self.epoch:
            return epoch > self.state.volume.epoch
        if partition := segment_partition(segment):
            return segment % PARTITION_SEGMENTS_END > self._next_segments[partition]
        return segment > segment_id(epoch, self._next_segment)

    def new_segment_id(self, partition: int = 0) -> SegmentId:
        """Return a segment id that has never been used, for the data of one partition or of none.

        Raises:
            Overloaded: the partition has used all ids of this epoch; a new epoch is being opened.
            NoSpace: it has used all epochs.
        """
        invariant(self.epoch > 0, "S1", "segment ids need an epoch")
        if not partition:
            self._next_segment += 1
            return segment_id(self.epoch, self._next_segment)
        if self.epoch >= PARTITION_EPOCHS_END:
            raise NoSpace(f"this group has been started {self.epoch} times, and its partitions accept no more data")
        counter = self._next_segments[partition] = self._next_segments[partition] + 1
        if counter == PARTITION_SEGMENTS_END:
            self.submit(OpenEpoch(self._node), self._epoch_opened)
            self.pump()
        if counter >= PARTITION_SEGMENTS_END:
            raise Overloaded("the daemon is opening a new epoch; try again")
        return segment_in(partition, self.state.partitions.generation(partition), self.epoch, counter)

    def _epoch_opened(self, outcome: Outcome) -> None:
        if isinstance(outcome, Done):
            self.epoch, self._next_segments = Epoch(outcome.value), Counter()
        else:  # so that the next write tries again
            self._next_segments = Counter(
                {partition: min(used, PARTITION_SEGMENTS_END - 1) for partition, used in self._next_segments.items()}
            )

    def submit(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Propose one of the daemon's own operations. `done` gets the outcome at the next `pump()` or later.

        Raises:
            Unreachable: the daemon has not found a leader since it started.
        """
        if self._router is None or (not self._session and self._consensus.alone):
            self._consensus.submit(
                self._command(SessionOperation(operation, _NO_SESSION, _NONE, _NONE), self._clock.now_ns()), done
            )
        else:
            self._submit_for_daemon(operation, done)

    def request(self, request: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Propose a session's operation. Raises Overloaded if too many are waiting for the leader."""
        if self._router is None:
            self._consensus.submit(self._command(request, self._clock.now_ns()), done)
        else:
            self._router.submit(request, done)

    def propose_batch(self, steps: Sequence[SessionOperation], done: Callable[[list[Outcome]], None]) -> None:
        """Propose a session's write-back operations as consecutive entries. Raises Overloaded before any is queued."""
        outcomes: dict[int, Outcome] = {}

        def ended(position: int, outcome: Outcome) -> None:
            outcomes[position] = outcome
            if len(outcomes) == len(steps):
                done([outcomes[position] for position in range(len(steps))])

        if self._router is None:
            for position, command in enumerate(map(self._command, steps, self._times(len(steps)))):
                self._consensus.submit(command, partial(ended, position))
        else:
            for position, step in enumerate(steps):
                self._router.submit(step, partial(ended, position), bounded=not position)

    def _route(self, request: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit one of the daemon's own operations, which are exempt from the queue limits."""
        invariant(self._router is not None, "S6", request)
        if self._router is not None:
            self._router.submit(request, done, bounded=False)

    def _submit_for_daemon(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        if not self._session:
            raise Unreachable("no cluster leader has responded since this node started; see `dwd node ls`")
        number = self._numbering.take()

        def finished(outcome: Outcome) -> None:
            self._numbering.finish(number)
            done(outcome)

        request = SessionOperation(operation, self._session, number, self._numbering.answered, deciding_term())
        self._route(request, finished)

    def pump(self) -> None:
        """Log and apply the submitted operations, or forward them to the leader."""
        if self._router is not None:
            self._router.pump()
        self._consensus.pump()

    def log(self, requests: Sequence[SessionOperation], awaited_by: Collection[NodeId] = ()) -> None:
        """Log these operations on the leader. `awaited_by` lists the other nodes that wait for them.

        Raises:
            NotLeader, Overloaded: none of them was logged.
        """
        if self.is_awaited_remotely(operation.operation for operation in requests):
            self.syncs.hurry()
        self._consensus.propose(list(map(self._command, requests, self._times(len(requests)))), awaited_by)
        if self.state.partitions.barrier.stage:  # they may have to wait, and must not seem to be done before
            return
        if self.early.wanted and (notify := self.early.teller(requests)) is not None:
            self._consensus.own_log.when_written(notify)

    def _times(self, count: int) -> list[int]:
        """Return `count` timestamps that increase as far as the clock allows.

        The clock is read at most twice, because each reading takes microseconds.
        """
        first = self._clock.now_ns()
        last = first if count == 1 else self._clock.now_ns()
        rising = range(first, min(first + count, last))
        return [*rising, *[last] * (count - len(rising))]

    def _command(self, request: SessionOperation, now: int) -> Command:
        """Build a command from an operation by adding the values that the leader chooses."""
        operation = request.operation
        if type(operation) is MakeNode and not (operation.number and self._may_be_lent(operation.number)):
            # the given number cannot have been preallocated
            operation = replace(operation, number=self._new_numbers(1))
        elif isinstance(operation, LeaveWhiteout | MakeUnnamed):
            operation = replace(operation, number=self._new_numbers(1))
        elif type(operation) is TakeNumbers:
            operation = replace(operation, number=self._new_numbers(operation.count))
        elif isinstance(operation, TakeLease):
            operation = replace(operation, first=self._new_numbers(operation.count))
        elif type(operation) is ActivatePartition:  # it raises the counter, and later commands are built before that
            self._next_number = max(self._next_number, operation.next_number)
        self._time = max(self._time, now, self.state.logged, self._region_time(now))
        if self._time - now > _STANDSTILL_NS_MAX:  # a clock was wrong: step back once rather than freeze for hours
            self._time = max(now, self._region_time(now))
        return Command(self._time, operation, request.session, request.request, request.answered, request.stamp)

    def _region_time(self, now: int) -> int:
        """Return the time of the region's hybrid clock, or 0 if it is so far ahead that a new era will correct it."""
        time = self.state.volume.clock and hybrid_clock.current_time(self.state)
        return 0 if time - now > _STANDSTILL_NS_MAX and self.state.version >= CLOCK_ERAS else time

    async def perform(self, operation: Operation, then: Callable[[], None] | None = None) -> Done:
        """Propose one of the daemon's own operations and wait for its outcome.

        Cancellation does not withdraw the operation. `then` is called when the outcome is known, even after
        cancellation.

        Raises:
            NamespaceRefusal: the operation was refused.
            Unreachable: the daemon has not found a leader since it started.
        """
        if type(operation) not in _LEASE_CHECKED:
            return await self._perform(operation, then)
        for _ in range(_RECALLS_MAX):
            await self.recaller.recall_for_local(operation)
            try:
                return await self._perform(operation, then)
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EWOULDBLOCK or not self.recaller.blocking(operation):
                    raise
        raise Overloaded("mounts keep taking leases that conflict with this change; try again")

    async def recall_for(self, operations: Sequence[Operation]) -> None:
        """Recall the leases that changes from another region would overtake, and wait briefly for them."""
        await self.recaller.recall_for(operations)

    async def _perform(self, operation: Operation, then: Callable[[], None] | None) -> Done:
        finished = trio.Event()
        outcomes: list[Outcome] = []

        def done(outcome: Outcome) -> None:
            outcomes.append(outcome)
            finished.set()
            if then is not None:
                then()

        self.submit(operation, done)
        self.pump()
        if not outcomes:
            await finished.wait()
        outcome = outcomes[0]
        if isinstance(outcome, Refused):
            raise NamespaceRefusal(outcome.number, type(operation).__name__)
        return outcome

    def after_outcomes(self, action: Callable[[], None]) -> None:
        """Call `action` once, after the current batch of outcomes has been delivered."""
        self._consensus.reply_batch.afterwards(action)

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` once everything applied so far would survive a power cut."""
        self._consensus.when_durable(done)

    async def barrier(self) -> None:
        """Return once everything applied so far would survive a power cut."""
        await self._consensus.barrier()

    async def refresh(self) -> None:
        """Wait until the state includes everything acknowledged so far. Raises Unreachable or Overloaded."""
        await self._consensus.reads.barrier()
        await self.confirm_owner()

    def recalled(self, session: SessionId, request: RequestNumber) -> Outcome | None:
        """Return the stored outcome of a session's request if this is a retry, otherwise None."""
        return find_outcome(self.state, session, request)

    @property
    def is_behind(self) -> bool:
        """Whether callers should await `catch_up()` before submitting more work."""
        return self._consensus.is_behind or (self._router is not None and self._router.is_full)

    async def catch_up(self) -> None:
        """Wait until the flush backlog and the queue of operations for the leader are within their limits."""
        await self._consensus.catch_up()
        if self._router is not None:
            await self._router.eased()

    @property
    def is_durable(self) -> bool:
        """Whether barrier() would return at once."""
        return self._consensus.is_durable

    def _may_be_lent(self, number: InodeNumber) -> bool:
        """Return whether this region may have preallocated the inode number to a mount.

        Mounts of other regions use other ranges, and a follower may apply an allocation before this node does.
        """
        end = InodeNumber(max(self.state.volume.next_number, self._next_number))
        if self.state.partitions.in_use and partition_of(number):
            number = inode_number(inode_bucket(end), sequence_of(number))
        return 0 < number < end and inode_bucket(number) == inode_bucket(end)

    def _new_numbers(self, count: int) -> InodeNumber:
        """Allocate `count` inode numbers and return the first. Numbers of refused commands are not reused."""
        self._next_number = max(self._next_number, self.state.volume.next_number)
        number = InodeNumber(self._next_number)
        self._next_number += count
        return number
