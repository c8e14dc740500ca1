"""Routing of operations in a multi-node group: into the local log on the leader, otherwise to the leader.

Each operation has a session and a request number, so it can be resent freely and is applied once
(`dwd.statemachine.namespace.sessions`). Its outcome comes from the local apply, which gives clients of this node
read-your-writes consistency. An operation is resent when the leader changes, when the link to the leader fails, and
after a timeout. A caller that stops waiting does not withdraw an operation that is already in a log.

The queue is limited in count and in bytes. Callers should wait at half of either limit (`is_full`, `eased()`) and are
refused at the full limit.

A leader's own decision (`dwd.consensus.leader_term`) is logged by that leader in that term or not at all. Its result
is known once an entry of a later term is applied locally: if it has not been applied by then, it never will be.
"""

import errno
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol, TypeAlias

import attrs
import msgspec
import trio

from dwd.consensus.leader_term import ANYBODYS
from dwd.metadata.ordered_batches import OrderedBatches
from dwd.model.errors import DwError, NotLeader, Overloaded
from dwd.model.ids import NodeId, RequestNumber, SessionId, Term
from dwd.model.invariants import invariant
from dwd.model.trace import TRACE, ActiveSpan
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import Command, OpenSession, Operation, PutLocks, Relocate, SetXattr, StoreData
from dwd.statemachine.schema.outcomes import Outcome, Refused
from dwd.statemachine.schema.region_commands import RestoreShadowed

_OUTSTANDING_MAX: Final = 20_000  # refuse; callers that can wait do so at half of this
_OUTSTANDING_BYTES_MAX: Final = 64 * MIB  # likewise; a few seconds of the leader's throughput
_AGAIN_S: Final = 5.0  # resend an operation that has no outcome after this long
_LOOK_S: Final = 0.25  # poll interval while operations are outstanding, and once more afterward
_TOGETHER_S: Final = 0.001  # of waits that end this close together, only the longest is recorded
_FRAME_OPERATIONS_MAX: Final = 512
_FRAME_BYTES_MAX: Final = 4 << 20  # counts the variable-length parts of operations
_LEAST_BYTES: Final = 1024  # base size of any operation; covers names and link targets
_ROW_BYTES: Final = 64  # estimated size of each range or move

LeaderAndTerm: TypeAlias = tuple[NodeId, Term]


class LeaderView(Protocol):
    """This node's knowledge of the current leader."""

    @property
    def node_id(self) -> NodeId:
        """The id of this node."""

    @property
    def leads(self) -> bool:
        """Whether this node is the leader and has applied all entries of earlier terms."""

    @property
    def leader(self) -> NodeId:
        """The id of the leader, or 0 if unknown."""

    @property
    def term(self) -> Term:
        """The current term."""

    @property
    def applied_term(self) -> Term:
        """The term of the last applied entry, or 0 if currently unknown."""

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """Record that an operation waited `seconds` for another node, or is `still` waiting."""


class SessionOperation(
    msgspec.Struct, frozen=True, gc=False
):  # created per request, and never part of a reference cycle
    """An operation together with the session and request that it belongs to."""

    operation: Operation
    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    decided: Term = ANYBODYS  # the term, if this is a leader's own decision
    stamp: int = 0  # file timestamp that the mount already exposed; such changes are sent in ordered batches

    @property
    def key(self) -> tuple[SessionId, RequestNumber]:
        """The key that identifies the request. An `OpenSession` is keyed by the session that it opens."""
        return _key(self.session, self.request, self.operation)


class LeaderForwarder(Protocol):
    """The transport for forwarding operations to the leader."""

    def forward(
        self, leader: NodeId, asked: Sequence[SessionOperation], done: Callable[[DwError | None], None]
    ) -> None:
        """Ask the leader to log these in order, without blocking. `done` is called once, with None on success."""


@attrs.define(eq=False)
class _PendingOperation:
    asked: SessionOperation
    waiting: list[Callable[[Outcome], None]]
    weight: int  # bytes
    since: float
    traced: ActiveSpan | None = None
    sent: LeaderAndTerm | None = None
    at: float = 0.0


class Router:
    """The tracker and router of this node's operations that have no outcome yet."""

    def __init__(
        self,
        group: LeaderView,
        forwarding: LeaderForwarder,
        propose: Callable[[Sequence[SessionOperation]], None],
        recall: Callable[[SessionId, RequestNumber], Outcome | None],
    ) -> None:
        """Initialize the router.

        `propose` appends operations to the local log; if it raises NotLeader or Overloaded, none was logged. `recall`
        returns a request's outcome from the local state, if it is still stored.
        """
        self._group = group
        self._forwarding = forwarding
        self._propose = propose
        self._recall = recall
        self._outstanding: dict[tuple[SessionId, RequestNumber], _PendingOperation] = {}
        self._bytes = 0  # total size of outstanding operations
        self._fresh: list[_PendingOperation] = []
        self._convoys = OrderedBatches[_PendingOperation](lambda one: one.weight)
        self._told = (math.inf, -math.inf)  # start and end of the last recorded wait
        self._wake = trio.Event()
        self._rests = False  # run() is idle and must be woken
        self._eased = trio.Event()  # replaced when a caller has to wait
        self._is_awaited = False  # a caller is waiting for _eased
        self._came: float | None = None  # time of the first submit since the last pump(), used for the whole batch

    def __len__(self) -> int:
        return len(self._outstanding)

    @property
    def oldest_s(self) -> float:
        """The age in seconds of the oldest outstanding operation."""
        first = next(iter(self._outstanding.values()), None)
        return 0.0 if first is None else trio.current_time() - first.since

    @property
    def is_full(self) -> bool:
        """Whether callers should await `eased()` before submitting more."""
        return 2 * len(self._outstanding) >= _OUTSTANDING_MAX or 2 * self._bytes >= _OUTSTANDING_BYTES_MAX

    async def eased(self) -> None:
        """Wait until more operations may be submitted."""
        while self.is_full:
            if not self._is_awaited:
                self._is_awaited, self._eased = True, trio.Event()
            await self._eased.wait()

    def submit(self, asked: SessionOperation, done: Callable[[Outcome], None], *, bounded: bool = True) -> None:
        """Queue an operation for the next `pump()`. A duplicate request only adds another callback.

        Raises:
            Overloaded: the queue is full and `bounded` is true.
        """
        key = (asked.session, asked.request) if asked.session else asked.key
        known = self._outstanding.get(key)
        if known is not None:
            known.waiting.append(done)
            return
        weight = _bytes_of(asked.operation)
        if bounded and (len(self._outstanding) >= _OUTSTANDING_MAX or self._bytes + weight > _OUTSTANDING_BYTES_MAX):
            waits = f"{len(self._outstanding)} operations ({self._bytes} bytes) are waiting for the leader"
            raise Overloaded(f"{waits}; check with `dwd node ls` that there is a leader, and try again later")
        if self._came is None:
            self._came = trio.current_time()
        one = _PendingOperation(asked, [done], weight, self._came, TRACE.get())
        self._outstanding[key] = one
        self._bytes += weight
        if asked.stamp:
            self._convoys.add(asked.session, one)
        else:
            self._fresh.append(one)
        if self._rests:
            self._rests = False
            self._wake.set()

    def pump(self) -> None:
        """Send the newly submitted operations."""
        self._came = None
        if self._fresh:
            fresh, self._fresh = self._fresh, []
            self._send(fresh)
        for convoy in self._convoys.leaving():
            self._send(convoy)

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Deliver the outcome of a command that has been applied locally."""
        if self._outstanding:
            self._end(_key(command.session, command.request, command.operation), outcome)

    def _end(self, key: tuple[SessionId, RequestNumber], outcome: Outcome) -> None:
        one = self._outstanding.pop(key, None)
        if one is not None:
            self._bytes -= one.weight
            if one.asked.stamp and self._convoys.end(one.asked.session, one):
                self._wake.set()
            if one.since != self._told[0]:
                self._tell_wait(one.since)
            if self._is_awaited and not self.is_full:
                self._is_awaited = False
                self._eased.set()
            for done in one.waiting:
                done(outcome)

    def _tell_wait(self, since: float) -> None:
        now = trio.current_time()
        if since < self._told[0] or now - self._told[1] > _TOGETHER_S:
            self._told = (since, now)
            self._group.waited(now - since)

    def send_again(self) -> None:
        """Resend all outstanding operations after a snapshot replaced the state, as it reports no outcomes."""
        for one in self._outstanding.values():
            one.sent = None
        self._wake.set()

    def look(self) -> None:
        """Wake the resend loop after a leader change."""
        self._wake.set()

    async def run(self) -> None:
        """Resend operations as needed, until cancelled."""
        while True:
            self._rests = not self._outstanding
            with trio.move_on_after(math.inf if self._rests else _LOOK_S):
                await self._wake.wait()
            self._wake, self._came = trio.Event(), None
            if self.oldest_s >= _LOOK_S:
                self._group.waited(_LOOK_S, still=True)  # this poll's share of the wait
            self._end_what_is_void()
            self._send(self._due())
            for convoy in self._convoys.under_way():
                if self._is_due(convoy[0]):
                    self._send(convoy)
            for convoy in self._convoys.leaving():
                self._send(convoy)

    def _end_what_is_void(self) -> None:
        """Complete decisions of past terms. One may have been applied within a snapshot, so look it up first."""
        applied = self._group.applied_term
        for key, one in list(self._outstanding.items()):
            if ANYBODYS < one.asked.decided < applied:
                self._end(key, self._recall(*key) or Refused(errno.ESTALE))

    def _due(self) -> list[_PendingOperation]:
        new = set(self._fresh)
        return [one for one in self._outstanding.values() if not (one.asked.stamp or one in new) and self._is_due(one)]

    def _is_due(self, one: _PendingOperation) -> bool:
        return one.sent is None or one.sent != self._lead or one.at < trio.current_time() - _AGAIN_S

    def _leads_in(self, term: Term) -> bool:
        return self._group.leads and self._group.term == term

    @property
    def _lead(self) -> LeaderAndTerm:
        return self._group.leader, self._group.term

    def _send(self, batch: Sequence[_PendingOperation]) -> None:
        lead = self._lead
        batch = [one for one in batch if one.asked.decided == ANYBODYS or self._leads_in(one.asked.decided)]
        if not batch or not lead[0]:
            return
        if not self._group.leads and lead[0] == self._group.node_id:
            return  # elected but not yet current; run() retries
        for frame in [batch] if batch[0].asked.stamp else _frames(batch):
            if self._group.leads:
                self._log(frame, lead)
            else:
                self._forward(frame, lead)

    def _log(self, batch: Sequence[_PendingOperation], lead: LeaderAndTerm) -> None:
        invariant({one.asked.decided for one in batch} <= {ANYBODYS, lead[1]}, "S7", lead)
        self._mark(batch, lead)
        try:
            self._propose([one.asked for one in batch])
        except (NotLeader, Overloaded):
            self._mark(batch, None)  # run() retries

    def _forward(self, frame: Sequence[_PendingOperation], lead: LeaderAndTerm) -> None:
        self._mark(frame, lead)

        def done(failure: DwError | None) -> None:
            if failure is not None:
                for one in frame:
                    if one.sent == lead:
                        one.sent = None  # run() retries

        # A frame carries one trace context: that of its first traced operation.
        token = TRACE.set(next((one.traced for one in frame if one.traced is not None), None))
        try:
            self._forwarding.forward(lead[0], [one.asked for one in frame], done)
        finally:
            TRACE.reset(token)

    def _mark(self, batch: Sequence[_PendingOperation], lead: LeaderAndTerm | None) -> None:
        now = trio.current_time()
        for one in batch:
            one.sent, one.at = lead, now


def _key(session: SessionId, request: RequestNumber, operation: Operation) -> tuple[SessionId, RequestNumber]:
    if not session and isinstance(operation, OpenSession):
        return operation.session, RequestNumber(0)
    return session, request


def _frames(batch: Sequence[_PendingOperation]) -> Iterator[list[_PendingOperation]]:
    """Split a batch into groups that each fit in one message."""
    frame: list[_PendingOperation] = []
    size = 0
    for one in batch:
        if frame and (size + one.weight > _FRAME_BYTES_MAX or len(frame) >= _FRAME_OPERATIONS_MAX):
            yield frame
            frame, size = [], 0
        frame.append(one)
        size += one.weight
    if frame:
        yield frame


def _bytes_of(operation: Operation) -> int:
    if isinstance(operation, StoreData):
        files = operation.files
        inline = sum(len(raw) for file in files for _, raw in file.inline)
        return _LEAST_BYTES + inline + _ROW_BYTES * sum(1 + len(file.ranges) for file in files)
    if type(operation) is PutLocks:
        return _LEAST_BYTES + _ROW_BYTES * (1 + len(operation.held) + len(operation.waits))
    if type(operation) is SetXattr:
        return _LEAST_BYTES + len(operation.value)
    if type(operation) is Relocate:
        return _LEAST_BYTES + _ROW_BYTES * len(operation.moves)
    if type(operation) is RestoreShadowed:
        return _LEAST_BYTES + _ROW_BYTES * len(operation.pieces)
    return 8 * _LEAST_BYTES
