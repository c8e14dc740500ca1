"""Turn requests into commands, propose them, and hand their outcomes back; answer queries from the state.

Everything that apply() must not choose is chosen here, before the command is logged: time, inode numbers, segment
ids. In a cluster it is chosen by the node that leads, and an operation goes there (routing.py); each daemon then has
a session for what it asks for itself, so that this, too, happens once.
"""

from collections.abc import Callable, Collection, Iterable, Sequence

import trio
from msgspec.structs import replace

from dwd.model.checks import invariant
from dwd.model.errors import NamespaceRefusal, Unreachable
from dwd.model.ids import Epoch, InodeNumber, NodeId, RequestNumber, SegmentId, SessionId, inode_bucket, segment_id
from dwd.model.units import NS_PER_S
from dwd.namespace.commands import (
    CloseSession,
    Command,
    MakeNode,
    OpenEpoch,
    OpenSession,
    Operation,
    TakeNumbers,
)
from dwd.namespace.lease_commands import TakeLease
from dwd.namespace.outcomes import Done, Outcome, Refused
from dwd.namespace.sessions import DAEMON_LABEL, find_outcome
from dwd.namespace.state import State
from dwd.namespace.whiteouts import LeaveWhiteout
from dwd.ports import WallClock
from dwd.services.consensus.consensus import Consensus
from dwd.services.consensus.lead import deciding_term
from dwd.services.metadata.early_words import EarlyWords
from dwd.services.metadata.numbering import Numbering
from dwd.services.metadata.routing import Asked, Router
from dwd.services.timing.haste import Haste

_STANDSTILL_NS_MAX = 60 * NS_PER_S  # of the time of commands, until this clock has come to that of the last one
_NONE = RequestNumber(0)
_NOBODY = SessionId(b"")  # the session of a daemon that is alone


class Metadata:
    """The namespace as the node's other services see it."""

    def __init__(self, consensus: Consensus, state: State, clock: WallClock) -> None:
        self._consensus = consensus
        self._clock = clock
        self._time = 0
        self._next_number = 0
        self._next_segment = 0
        self._router: Router | None = None
        self._session = _NOBODY  # what this daemon asks for itself belongs to it
        self._numbering = Numbering()
        self.state = state
        self.early = EarlyWords()
        self.syncs = consensus.syncs
        self.is_awaited_abroad: Callable[[Iterable[Operation]], bool] = lambda _: False
        self.haste = Haste()
        self.epoch = Epoch(0)

    def route(self, router: Router) -> None:
        """From now on operations go where the leader is, and come back by our own apply."""
        self._router = router

    @property
    def keeps_order(self) -> bool:
        """Whether all that is submitted is applied in that order, at the next pump()."""
        return self._router is None

    async def open_session(self, session: SessionId, node: NodeId) -> None:
        """Begin the daemon's own session, and end those of its earlier starts; returns once a leader has said so."""
        invariant(self._router is not None, "S6", "a daemon that is alone needs no session")
        opened = trio.Event()
        opening = Asked(OpenSession(session, DAEMON_LABEL, node, daemon=True), _NOBODY, _NONE, _NONE)
        self._route(opening, lambda _: opened.set())
        self.pump()
        await opened.wait()
        self._session = session
        for earlier, record in list(self.state.sessions()):
            if record.daemon and record.node == node and earlier != session:
                await self.perform(CloseSession(earlier))

    async def begin_epoch(self, node: NodeId) -> None:
        """Mark this start of the daemon, so that its segment ids are nobody else's."""
        done = await self.perform(OpenEpoch(node))
        self.epoch = Epoch(done.value)

    def new_segment_id(self) -> SegmentId:
        """An id that was never used."""
        invariant(self.epoch > 0, "S1", "segment ids need an epoch")
        self._next_segment += 1
        return segment_id(self.epoch, self._next_segment)

    def submit(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        """Propose an operation of the daemon's own; `done` is called with its outcome, at the next pump() or later.

        Raises:
            Unreachable: this daemon was started, and has found no leader since.
        """
        if self._router is None or (not self._session and self._consensus.alone):
            self._consensus.submit(self._command(Asked(operation, _NOBODY, _NONE, _NONE), self._clock.now_ns()), done)
        else:
            self._ask_for_daemon(operation, done)

    def ask(self, asked: Asked, done: Callable[[Outcome], None]) -> None:
        """The same for what a session asks. Raises Overloaded: too many of mounts wait for a leader."""
        if self._router is None:
            self._consensus.submit(self._command(asked, self._clock.now_ns()), done)
        else:
            self._router.submit(asked, done)

    def _route(self, asked: Asked, done: Callable[[Outcome], None]) -> None:
        """What the daemon asks for is never refused for want of room."""
        invariant(self._router is not None, "S6", asked)
        if self._router is not None:
            self._router.submit(asked, done, bounded=False)

    def _ask_for_daemon(self, operation: Operation, done: Callable[[Outcome], None]) -> None:
        if not self._session:
            raise Unreachable("no leader of the cluster has answered since this node was started; see `dwd node ls`")
        number = self._numbering.take()

        def finished(outcome: Outcome) -> None:
            self._numbering.finish(number)
            done(outcome)

        asked = Asked(operation, self._session, number, self._numbering.answered, deciding_term())
        self._route(asked, finished)

    def pump(self) -> None:
        """Log and apply what was submitted, or send it to who does."""
        if self._router is not None:
            self._router.pump()
        self._consensus.pump()

    def log(self, asked: Sequence[Asked], awaited_by: Collection[NodeId] = ()) -> None:
        """On the leader: put these into the log, for other nodes that wait for them.

        Raises:
            NotLeader, Overloaded: none of them is in it.
        """
        if self.is_awaited_abroad(one.operation for one in asked):
            self.syncs.hurry()
        self._consensus.propose(list(map(self._command, asked, self._times(len(asked)))), awaited_by)
        if self.early.wanted and (tell := self.early.teller(asked)) is not None:
            self._consensus.own_log.when_written(tell)

    def _times(self, count: int) -> list[int]:
        """Each later than the one before, as far as the clock is; between two looks, for one takes microseconds."""
        first = self._clock.now_ns()
        last = first if count == 1 else self._clock.now_ns()
        rising = range(first, min(first + count, last))
        return [*rising, *[last] * (count - len(rising))]

    def _command(self, asked: Asked, now: int) -> Command:
        """An operation with what its leader chooses."""
        operation = asked.operation
        if type(operation) is MakeNode and not (operation.number and self._may_be_lent(operation.number)):
            operation = replace(operation, number=self._new_numbers(1))  # no other number can have been lent
        elif type(operation) is LeaveWhiteout:
            operation = replace(operation, number=self._new_numbers(1))
        elif type(operation) is TakeNumbers:
            operation = replace(operation, number=self._new_numbers(operation.count))
        elif type(operation) is TakeLease:
            operation = replace(operation, first=self._new_numbers(operation.count))
        self._time = max(self._time, now, self.state.logged, self.state.volume.clock)
        if self._time - now > _STANDSTILL_NS_MAX:  # some clock was wrong: rather one step back than one time for hours
            self._time = max(now, self.state.volume.clock)
        return Command(self._time, operation, asked.session, asked.request, asked.answered, asked.stamp)

    async def perform(self, operation: Operation, then: Callable[[], None] | None = None) -> Done:
        """Propose one of the daemon's own operations and wait for its outcome.

        Whoever gives up waiting takes nothing back; `then` is called when the outcome is known all the same.

        Raises:
            NamespaceRefusal: it was refused.
            Unreachable: this daemon was started, and has found no leader since.
        """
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

    def when_told(self, action: Callable[[], None]) -> None:
        """Call `action` once, when all outcomes that are at hand have been told."""
        self._consensus.telling.afterwards(action)

    def when_durable(self, done: Callable[[], None]) -> None:
        """Call `done` once everything applied so far would survive a power cut."""
        self._consensus.when_durable(done)

    async def barrier(self) -> None:
        """Return once everything applied so far would survive a power cut."""
        await self._consensus.barrier()

    async def refresh(self) -> None:
        """Return when the state misses nothing that anyone was told before now. Raises Unreachable, Overloaded."""
        await self._consensus.reads.barrier()

    def recalled(self, session: SessionId, request: RequestNumber) -> Outcome | None:
        """What a session's request came to, if it is a retry."""
        return find_outcome(self.state, session, request)

    @property
    def is_behind(self) -> bool:
        """Whether whoever brings more work should catch_up() first."""
        return self._consensus.is_behind or (self._router is not None and self._router.is_full)

    async def catch_up(self) -> None:
        """Wait until memory can take more changes, and those that are on their way to the leader are few enough."""
        await self._consensus.catch_up()
        if self._router is not None:
            await self._router.eased()

    @property
    def is_durable(self) -> bool:
        """Whether barrier() would return at once."""
        return self._consensus.is_durable

    def _may_be_lent(self, number: InodeNumber) -> bool:
        """Another region's mounts may have numbers of its own; a follower may apply a loan before we do."""
        end = InodeNumber(max(self.state.volume.next_number, self._next_number))
        return 0 < number < end and inode_bucket(number) == inode_bucket(end)

    def _new_numbers(self, count: int) -> InodeNumber:
        """The first of so many. Numbers rise; those that a refused command had are skipped."""
        self._next_number = max(self._next_number, self.state.volume.next_number)
        number = InodeNumber(self._next_number)
        self._next_number += count
        return number
