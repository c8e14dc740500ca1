"""Lease recall: requests wait while conflicting leases are recalled through the log and, if needed, revoked.

Every node recalls the leases that its own mounts wait for, notifies its own mounts of recalls, and revokes leases that
are not returned. A holder relies on a lease for `LEASE_TERM_S` after it last validated it, so a recalled lease expires
within that time whatever has happened to the holder.

Time is counted in polls, each following a fresh read. Time during which this node was stopped or the cluster had no
leader does not count, because the holder could not have responded. At most `_WAITING_MAX` requests wait; further ones
are refused.
"""

import logging
import math
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol, TypeAlias

import attrs
import trio

from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import SessionOperation
from dwd.model.cluster_version import LEASES_WITH_REGIONS
from dwd.model.errors import DwError, Overloaded
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.limits import LEASE_IDS_MAX, LEASE_TERM_S
from dwd.runtime.delays import DELAYS, DelayTimer
from dwd.statemachine.geo.realms import blocking_leases
from dwd.statemachine.namespace import leases
from dwd.statemachine.namespace.sessions import find_session
from dwd.statemachine.schema.commands import Operation, RecallLeases, RevokeLeases
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.wire.messages import LeasesRecalled, Push

_LOOK_S: Final = 0.1
_TERM_LOOKS: Final = math.ceil(1.25 * LEASE_TERM_S / _LOOK_S)  # allows for a slower clock at the holder
_SILENT_LOOKS: Final = 100  # limit for a silent write lease holder, whose unsent changes may be lost
_SENDING_LOOKS_MAX: Final = 600  # limit for a holder that reports it is still flushing
_SUSPECT_LOOKS: Final = 15  # a reader that has not responded by then loses all its read leases, not one after another
_REPLICATION_LOOKS: Final = 5  # the longest that a change from another region waits for a lease
_NO_SESSION: Final = SessionId(b"")
_WAITING_MAX: Final = 4096

FindBlockingLeases: TypeAlias = Callable[[], set[LeaseId]]

log = logging.getLogger("dwd.files")


class LeaseHolders(Protocol):
    """The mounts of this node."""

    def tell(self, session: SessionId, message: Push) -> None:
        """Push a message to a mount if it is connected to this node."""

    def has_hung_up(self, session: SessionId) -> bool:
        """Return whether a mount has disconnected from this process. A live one reconnects within a second."""


@attrs.define(eq=False)
class _Waiter:
    obstacles: FindBlockingLeases
    go_on: Callable[[], None]  # raises DwError if it must be retried later
    delay: DelayTimer
    known: set[LeaseId]  # cached obstacles: computing them for a listing takes milliseconds
    is_left: Callable[[LeaseId], bool]  # whether one of those is still an obstacle


@attrs.define(eq=False)
class _Recall:
    """The timers of one recall, counted in polls since this node learned of it."""

    age: int = 0
    silence: int = 0
    absence: int = 0


class LeaseRecaller:
    """The requests waiting for leases on this node, and the leases being recalled."""

    def __init__(self, metadata: Metadata, holders: LeaseHolders) -> None:
        self._metadata = metadata
        self._holders = holders
        self._waiting: list[_Waiter] = []
        self._proposed: set[LeaseId] = set()  # recall or revocation proposed, outcome pending
        self._recalls: dict[LeaseId, _Recall] = {}
        self._changed = trio.Event()
        self._recalled = trio.Event()
        self.recalls = 0  # recalls requested by this node since startup

    @property
    def held(self) -> int:
        """The number of leases in the volume."""
        return len(leases.table(self._metadata.state).by_id)

    def submit(self, asked: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit a request like `Metadata.ask`, once no lease conflicts with it.

        A request is never withdrawn, because a copy of it may already be in a log.
        """
        if not asked.stamp and self._in_the_way(asked):  # the state machine would refuse it
            self.when_clear(partial(self._in_the_way, asked), partial(self._submit, asked, done))
        else:
            self._submit(asked, done)

    def _submit(self, asked: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit a request. Mutually referencing closures would keep it in memory until the next GC cycle."""
        self._metadata.ask(asked, partial(self._heard, asked, done))

    def _heard(self, asked: SessionOperation, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        if outcome == leases.LEASED:  # rare: a lease was granted in the meantime
            self._wait(partial(self._in_the_way, asked), partial(self._submit, asked, done))
        else:
            done(outcome)

    def when_clear(
        self, obstacles: FindBlockingLeases, go_on: Callable[[], None], is_left: Callable[[LeaseId], bool] | None = None
    ) -> None:
        """Recall conflicting leases and call `go_on` as soon as none remains. Raises Overloaded."""
        if len(self._waiting) >= _WAITING_MAX:
            raise Overloaded(f"{_WAITING_MAX} requests are waiting for mounts to return their leases; try again later")
        self._wait(obstacles, go_on, is_left)

    async def recall_writers(self, but: Container[SessionId]) -> None:
        """Wait until the current write leases of all other sessions have ended. Raises Overloaded."""
        records = leases.table(self._metadata.state).by_id.values()
        await self._until_ended({one.id for one in records if one.writes and one.session not in but}, self._stands)

    def recall_readers(self, session: SessionId, number: InodeNumber) -> None:
        """Recall other sessions' read leases on an inode without waiting, so that a later write lease is granted."""
        covering = leases.table(self._metadata.state).covering(number)
        self._recall({one.id for one in covering if one.session != session and not one.writes})

    def blocking(self, operation: Operation) -> set[LeaseId]:
        """Return the leases for which the state machine would refuse one of the daemon's own operations."""
        state = self._metadata.state
        if isinstance(operation, PutRealm):
            return blocking_leases(state, operation)
        return leases.obstacles(state, _NO_SESSION, leases.touched(state, operation), to_write=True)

    async def recall_for_local(self, operation: Operation) -> None:
        """Wait until the leases that block one of the daemon's own operations have ended. Raises Overloaded."""
        await self._until_ended(self.blocking(operation), self._stands)
        await self.recall_for((operation,))

    async def recall_for(self, operations: Sequence[Operation]) -> None:
        """Recall the leases that changes from another region would overtake, and wait briefly for them (ADR 59)."""
        state = self._metadata.state
        if not leases.table(state).by_id:
            return
        if any(isinstance(one, PutRealm) for one in operations):
            wanted = leases.in_force(state)
        else:
            wanted = {lease for one in operations for lease in self.blocking(one)}
        with suppress(Overloaded):  # the command then recalls them itself
            await self._until_ended(wanted, self._is_worth_waiting)

    async def until_seen(self, session: SessionId, numbers: Iterable[InodeNumber]) -> None:
        """Wait until no other mount relies on a lease that a forwarded change has overtaken. Raises Overloaded."""
        state = self._metadata.state
        overtaken = leases.obstacles(state, session, numbers, to_write=True) & leases.table(state).recalled
        await self._until_ended(overtaken, self._stands)

    async def _until_ended(self, some: set[LeaseId], is_left: Callable[[LeaseId], bool]) -> None:
        if any(map(is_left, some)):
            ended = trio.Event()
            self.when_clear(lambda: set(filter(is_left, some)), ended.set, is_left)
            await ended.wait()

    def _is_worth_waiting(self, lease: LeaseId) -> bool:
        return self._stands(lease) and (lease not in self._recalls or self._recalls[lease].age < _REPLICATION_LOOKS)

    def applied(self) -> None:
        """Notify the holders if the command just applied has recalled leases as a side effect."""
        if self._metadata.state.recalled_at == self._metadata.state.index:
            self.look()

    def look(self) -> None:
        """Signal that leases were recalled or have ended, or that a holder has reconnected."""
        self._changed.set()

    def heard_of(self, session: SessionId) -> None:
        """Record that a holder has returned leases or reported that it is still flushing."""
        known = leases.table(self._metadata.state).by_id
        for lease, recall in self._recalls.items():
            if lease in known and known[lease].session == session:
                recall.silence = 0
        self.look()

    async def run(self) -> None:
        """Process recalls until cancelled, sleeping while there are no waiters and no recalls."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._count_looks)
            while True:
                self._changed = trio.Event()
                self._recall(self._go_on() | self._among_regions())
                self._tell_holders()
                self._metadata.pump()
                with trio.move_on_after(_LOOK_S if self._waiting or self._recalls else math.inf):
                    await self._changed.wait()

    def _in_the_way(self, asked: SessionOperation) -> set[LeaseId]:
        state = self._metadata.state
        if not leases.table(state).by_id:
            return set()
        touched = leases.touched(state, asked.operation)
        return leases.obstacles(state, asked.session, touched, to_write=leases.changes_inodes(asked.operation))

    def _wait(
        self, obstacles: FindBlockingLeases, go_on: Callable[[], None], is_left: Callable[[LeaseId], bool] | None = None
    ) -> None:
        known = obstacles()
        delay = DELAYS.during("recall", self._holder_of(known))
        DELAYS.begin(delay)
        self._waiting.append(_Waiter(obstacles, go_on, delay, known, is_left or self._stands))
        self.look()

    def _holder_of(self, some: set[LeaseId]) -> str:
        state = self._metadata.state
        session = find_session(state, leases.table(state).by_id[min(some)].session) if some else None
        return "" if session is None else session.label

    def _go_on(self) -> set[LeaseId]:
        """Resume the waiters that can proceed, and return the leases that the others wait for."""
        waiting, self._waiting = self._waiting, []
        wanted: set[LeaseId] = set()
        for waiter in waiting:
            waiter.known = set(filter(waiter.is_left, waiter.known)) or waiter.obstacles()
            wanted |= waiter.known
            if waiter.known or not _goes_on(waiter):
                self._waiting.append(waiter)
        return wanted

    def _stands(self, lease: LeaseId) -> bool:
        record = leases.table(self._metadata.state).by_id.get(lease)
        return record is not None and record.standing is not InodeLeaseState.REVOKED

    def _among_regions(self) -> set[LeaseId]:
        """Return all leases if the volume has regions, but its version does not support leases with them."""
        state = self._metadata.state
        return set(leases.table(state).by_id) if state.volume.region and state.version < LEASES_WITH_REGIONS else set()

    def _recall(self, wanted: set[LeaseId]) -> None:
        known = leases.table(self._metadata.state).by_id
        held = [lease for lease in wanted if lease in known and known[lease].standing is InodeLeaseState.HELD]
        self.recalls += len(self._propose(RecallLeases, held))

    def _propose(self, command: type[RecallLeases | RevokeLeases], some: list[LeaseId]) -> tuple[LeaseId, ...]:
        """Propose the command for the leases not yet pending. Failures and overflow wait for the next poll."""
        ids = tuple(sorted(set(some) - self._proposed)[:LEASE_IDS_MAX])
        if not ids:
            return ()
        self._proposed.update(ids)
        try:
            self._metadata.submit(command(ids), lambda _: self._proposed.difference_update(ids))
        except DwError:
            self._proposed.difference_update(ids)
            return ()
        return ids

    def _tell_holders(self) -> None:
        """Notify holders of recalled and revoked leases, at every poll, since they may have been offline."""
        table = leases.table(self._metadata.state)
        self._recalls = {lease: self._recalls.get(lease) or _Recall() for lease in table.recalled}
        by_holder: dict[SessionId, list[LeaseId]] = {}
        for lease in sorted(table.recalled | table.revoked.keys()):
            by_holder.setdefault(table.by_id[lease].session, []).append(lease)
        for session, ids in by_holder.items():
            self._holders.tell(session, LeasesRecalled(tuple(ids)))
        if self._recalls:
            self._recalled.set()

    async def _count_looks(self) -> None:
        while True:
            if not self._recalls:
                self._recalled = trio.Event()
                await self._recalled.wait()
            before = dict(self._recalls)
            await trio.sleep(_LOOK_S)
            if before.keys() & self._recalls.keys() and await self._is_fresh():
                self._revoke(before)

    async def _is_fresh(self) -> bool:
        try:
            await self._metadata.refresh()
        except DwError:
            return False
        return True

    def _revoke(self, recalls: dict[LeaseId, _Recall]) -> None:
        table = leases.table(self._metadata.state)
        records = [table.by_id[lease] for lease in recalls if lease in table.recalled]
        over = [one for one in records if self._is_over(one, recalls[one.id]) and one.id not in self._proposed]
        for one in {(one.session, one.id if one.writes else 0): one for one in over}.values():
            what = "; changes not yet sent under it may be lost" if one.writes else ""
            log.warning("mount %s did not return lease %d: revoking it%s", self._holder_of({one.id}), one.id, what)
        self._propose(RevokeLeases, [one.id for one in over])
        if silent := {
            one.session for one in records if recalls[one.id].absence or recalls[one.id].silence >= _SUSPECT_LOOKS
        }:
            self._recall({one.id for one in table.by_id.values() if one.session in silent and not one.writes})
        self._metadata.pump()

    def _is_over(self, record: LeaseRecord, recall: _Recall) -> bool:
        """Count one more poll and return whether the recall has timed out."""
        recall.age += 1
        recall.silence += 1
        recall.absence = recall.absence + 1 if self._holders.has_hung_up(record.session) else 0
        if not record.writes:
            return recall.age >= _TERM_LOOKS
        return recall.absence >= _TERM_LOOKS or recall.silence >= _SILENT_LOOKS or recall.age >= _SENDING_LOOKS_MAX


def _goes_on(waiter: _Waiter) -> bool:
    try:
        waiter.go_on()
    except DwError:
        return False
    DELAYS.end(waiter.delay)
    return True
