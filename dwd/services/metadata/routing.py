"""Where an operation goes in a group of several: into our own log when this node leads, or else to who does.

Rules: an operation belongs to a session and has a number in it, so it may be sent as often as needed, and happens
once (dwd.namespace.sessions). Its outcome is what OUR OWN apply makes of it: so whoever asked here reads what it
wrote. It is sent again when the lead changes, when the link to the leader fails, and when it is long in coming.
Nothing is taken back: who gives up waiting does not undo what is in somebody's log. What waits is bounded, by number
and by bytes: who brings more waits at half of a bound (is_full, eased()), and is refused at the whole of it.

What a leader decided as such (lead.py) goes into its own log in its own term, or nowhere. Its fate is known when an
entry of a later term is applied here: what was not applied by then never will be.
"""

import errno
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, Protocol, TypeAlias

import attrs
import msgspec
import trio

from dwd.model.checks import invariant
from dwd.model.errors import DwError, NotLeader, Overloaded
from dwd.model.ids import NodeId, RequestNumber, SessionId, Term
from dwd.model.trace import TRACE, Active
from dwd.model.units import MIB
from dwd.namespace.commands import Command, OpenSession, Operation, Relocate, SetXattr, StoreData
from dwd.namespace.outcomes import Outcome, Refused
from dwd.namespace.region_commands import Uncover
from dwd.services.consensus.lead import ANYBODYS
from dwd.services.metadata.convoys import Convoys

_OUTSTANDING_MAX: Final = 20_000  # refuse; at half of it whoever can waits
_OUTSTANDING_BYTES_MAX: Final = 64 * MIB  # the same; a few times what a leader takes in a second
_AGAIN_S: Final = 5.0  # without an outcome: it is sent once more
_LOOK_S: Final = 0.25  # while something is under way, and so long behind it
_TOGETHER_S: Final = 0.001  # of waits that end so near each other the longest is told: it covers the rest
_FRAME_OPERATIONS_MAX: Final = 512
_FRAME_BYTES_MAX: Final = 4 << 20  # of what may be long in operations
_LEAST_BYTES: Final = 1024  # counted for any operation: names and links are shorter
_ROW_BYTES: Final = 64  # counted for each range, or move

Lead: TypeAlias = tuple[NodeId, Term]


class LeaderView(Protocol):
    """What is known of who leads."""

    @property
    def node_id(self) -> NodeId:
        """This node."""

    @property
    def leads(self) -> bool:
        """This node leads, and has applied all that was before it did."""

    @property
    def leader(self) -> NodeId:
        """Who leads; 0: nobody that is known."""

    @property
    def term(self) -> Term:
        """In which term."""

    @property
    def applied_term(self) -> Term:
        """Of the last entry that our state has; 0: not known at the moment."""

    def waited(self, seconds: float, *, still: bool = False) -> None:
        """A decision has waited so long for another node, or `still` waits."""


class Asked(msgspec.Struct, frozen=True, gc=False):  # one for each request, and in no cycle
    """An operation with the request that it answers."""

    operation: Operation
    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    decided: Term = ANYBODYS  # the term in which a leader decided it as such
    stamp: int = 0  # of files, as a mount has shown it: such changes keep their order (convoys.py)

    @property
    def key(self) -> tuple[SessionId, RequestNumber]:
        """What it is known by. The opening of a session is known by that session."""
        return _key(self.session, self.request, self.operation)


class Forwarding(Protocol):
    """The way to another node."""

    def forward(self, leader: NodeId, asked: Sequence[Asked], done: Callable[[DwError | None], None]) -> None:
        """Have a leader log these, in order. `done` is called once: with None if they are in its log. Never blocks."""


@attrs.define(eq=False)
class _Outstanding:
    asked: Asked
    waiting: list[Callable[[Outcome], None]]
    weight: int  # bytes
    since: float
    traced: Active | None = None
    sent: Lead | None = None
    at: float = 0.0


class Router:
    """All operations of this node whose outcomes are not known yet."""

    def __init__(
        self,
        group: LeaderView,
        forwarding: Forwarding,
        propose: Callable[[Sequence[Asked]], None],
        recall: Callable[[SessionId, RequestNumber], Outcome | None],
    ) -> None:
        """`propose` puts operations into our own log; it raises NotLeader or Overloaded, and then none is in it.

        `recall` gives what a request came to by our state, if that keeps it.
        """
        self._group = group
        self._forwarding = forwarding
        self._propose = propose
        self._recall = recall
        self._outstanding: dict[tuple[SessionId, RequestNumber], _Outstanding] = {}
        self._bytes = 0  # of what is outstanding
        self._fresh: list[_Outstanding] = []
        self._convoys = Convoys[_Outstanding](lambda one: one.weight)
        self._told = (math.inf, -math.inf)  # when the wait that was told last began, and ended
        self._wake = trio.Event()
        self._rests = False  # run() waits to be woken: nothing was under way for a while
        self._eased = trio.Event()  # replaced when somebody has to wait for it
        self._is_awaited = False  # and that is not set yet
        self._came: float | None = None  # when the first was submitted since the last pump(): it counts for all

    def __len__(self) -> int:
        return len(self._outstanding)

    @property
    def oldest_s(self) -> float:
        """For how long the one that has waited longest has no outcome."""
        first = next(iter(self._outstanding.values()), None)
        return 0.0 if first is None else trio.current_time() - first.since

    @property
    def is_full(self) -> bool:
        """Whether whoever brings more should wait for eased() first."""
        return 2 * len(self._outstanding) >= _OUTSTANDING_MAX or 2 * self._bytes >= _OUTSTANDING_BYTES_MAX

    async def eased(self) -> None:
        """Return when more may be brought."""
        while self.is_full:
            if not self._is_awaited:
                self._is_awaited, self._eased = True, trio.Event()
            await self._eased.wait()

    def submit(self, asked: Asked, done: Callable[[Outcome], None], *, bounded: bool = True) -> None:
        """Take an operation in hand; it goes with the next pump(). Asked again, there is one more to be told.

        Raises:
            Overloaded: too many wait already, and this one is `bounded`.
        """
        key = (asked.session, asked.request) if asked.session else asked.key
        known = self._outstanding.get(key)
        if known is not None:
            known.waiting.append(done)
            return
        weight = _bytes_of(asked.operation)
        if bounded and (len(self._outstanding) >= _OUTSTANDING_MAX or self._bytes + weight > _OUTSTANDING_BYTES_MAX):
            waits = f"{len(self._outstanding)} operations of {self._bytes} bytes wait for the leader"
            raise Overloaded(f"{waits}; see `dwd node ls` whether one leads, and try again later")
        if self._came is None:
            self._came = trio.current_time()
        one = _Outstanding(asked, [done], weight, self._came, TRACE.get())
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
        """Send what is new."""
        self._came = None
        if self._fresh:
            fresh, self._fresh = self._fresh, []
            self._send(fresh)
        for convoy in self._convoys.leaving():
            self._send(convoy)

    def applied(self, command: Command, outcome: Outcome) -> None:
        """Our own apply has come to this command."""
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
        """Our state was replaced, and what was applied meanwhile was not told: what has no outcome goes out anew."""
        for one in self._outstanding.values():
            one.sent = None
        self._wake.set()

    def look(self) -> None:
        """The lead has changed: see what has to be sent again."""
        self._wake.set()

    async def run(self) -> None:
        """Send again what has to be; for ever."""
        while True:
            self._rests = not self._outstanding
            with trio.move_on_after(math.inf if self._rests else _LOOK_S):
                await self._wake.wait()
            self._wake, self._came = trio.Event(), None
            if self.oldest_s >= _LOOK_S:
                self._group.waited(_LOOK_S, still=True)  # this look's share of the wait
            self._end_what_is_void()
            self._send(self._due())
            for convoy in self._convoys.under_way():
                if self._is_due(convoy[0]):
                    self._send(convoy)
            for convoy in self._convoys.leaving():
                self._send(convoy)

    def _end_what_is_void(self) -> None:
        """Tell of decisions under a lead that is over. One may have counted in a snapshot that replaced our state."""
        applied = self._group.applied_term
        for key, one in list(self._outstanding.items()):
            if ANYBODYS < one.asked.decided < applied:
                self._end(key, self._recall(*key) or Refused(errno.ESTALE))

    def _due(self) -> list[_Outstanding]:
        new = set(self._fresh)
        return [one for one in self._outstanding.values() if not (one.asked.stamp or one in new) and self._is_due(one)]

    def _is_due(self, one: _Outstanding) -> bool:
        return one.sent is None or one.sent != self._lead or one.at < trio.current_time() - _AGAIN_S

    def _leads_in(self, term: Term) -> bool:
        return self._group.leads and self._group.term == term

    @property
    def _lead(self) -> Lead:
        return self._group.leader, self._group.term

    def _send(self, batch: Sequence[_Outstanding]) -> None:
        lead = self._lead
        batch = [one for one in batch if one.asked.decided == ANYBODYS or self._leads_in(one.asked.decided)]
        if not batch or not lead[0]:
            return
        if not self._group.leads and lead[0] == self._group.node_id:
            return  # it does not lead quite yet: run() looks again
        for frame in [batch] if batch[0].asked.stamp else _frames(batch):
            if self._group.leads:
                self._log(frame, lead)
            else:
                self._forward(frame, lead)

    def _log(self, batch: Sequence[_Outstanding], lead: Lead) -> None:
        invariant({one.asked.decided for one in batch} <= {ANYBODYS, lead[1]}, "S7", lead)
        self._mark(batch, lead)
        try:
            self._propose([one.asked for one in batch])
        except (NotLeader, Overloaded):
            self._mark(batch, None)  # run() looks again

    def _forward(self, frame: Sequence[_Outstanding], lead: Lead) -> None:
        self._mark(frame, lead)

        def done(failure: DwError | None) -> None:
            if failure is not None:
                for one in frame:
                    if one.sent == lead:
                        one.sent = None  # run() looks again

        # A frame carries one context: that of the first in it that is traced
        token = TRACE.set(next((one.traced for one in frame if one.traced is not None), None))
        try:
            self._forwarding.forward(lead[0], [one.asked for one in frame], done)
        finally:
            TRACE.reset(token)

    def _mark(self, batch: Sequence[_Outstanding], lead: Lead | None) -> None:
        now = trio.current_time()
        for one in batch:
            one.sent, one.at = lead, now


def _key(session: SessionId, request: RequestNumber, operation: Operation) -> tuple[SessionId, RequestNumber]:
    if not session and isinstance(operation, OpenSession):
        return operation.session, RequestNumber(0)
    return session, request


def _frames(batch: Sequence[_Outstanding]) -> Iterator[list[_Outstanding]]:
    """As many as fit in one message each."""
    frame: list[_Outstanding] = []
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
    if type(operation) is StoreData:
        files = operation.files
        inline = sum(len(raw) for file in files for _, raw in file.inline)
        return _LEAST_BYTES + inline + _ROW_BYTES * sum(1 + len(file.ranges) for file in files)
    if type(operation) is SetXattr:
        return _LEAST_BYTES + len(operation.value)
    if type(operation) is Relocate:
        return _LEAST_BYTES + _ROW_BYTES * len(operation.moves)
    if type(operation) is Uncover:
        return _LEAST_BYTES + _ROW_BYTES * len(operation.pieces)
    return 8 * _LEAST_BYTES
