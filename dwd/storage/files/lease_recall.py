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

from dwd.model.cluster_version import LEASES_WITH_REGIONS
from dwd.model.errors import DwError, Overloaded
from dwd.model.ids import InodeNumber, LeaseId, SessionId
from dwd.model.limits import LEASE_IDS_MAX, LEASE_TERM_S
from dwd.statemachine.geo.realms import blocking_leases
from dwd.statemachine.namespace import barriers, leases
from dwd.statemachine.namespace.lease_shares import surplus
from dwd.statemachine.namespace.sessions import find_session
from dwd.statemachine.schema.commands import Operation, RecallLeases, RevokeLeases
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from dwd.system.runtime.background import run_loop
from dwd.system.runtime.delays import DELAYS, DelayTimer
from dwd.system.runtime.waiting import Wakeup
from dwd.wire.messages import LeasesRecalled, Push

_POLL_S: Final = 0.1
_TERM_POLLS: Final = math.ceil(1.25 * LEASE_TERM_S / _POLL_S)  # allows for a slower clock at the holder
_SILENT_POLLS: Final = 100  # limit for a silent write lease holder, whose unsent changes may be lost
_FLUSHING_POLLS_MAX: Final = 600  # limit for a holder that reports it is still flushing
_SUSPECT_POLLS: Final = 15  # a holder that has not responded by then loses all such leases, not one after another
_REPLICATION_POLLS: Final = 5  # the longest that a change from another region waits for a lease
_NO_SESSION: Final = SessionId(b"")
_PAUSE: Final = LeaseId(-1)  # stands for the pause of a write barrier, which requests wait for like a lease
_WAITING_MAX: Final = 4096

FindBlockingLeases: TypeAlias = Callable[[], set[LeaseId]]

log = logging.getLogger("dwd.files")


class LeaseHolders(Protocol):
    """The mounts of this node."""

    def push(self, session: SessionId, message: Push) -> None:
        """Push a message to a mount if it is connected to this node."""

    def has_hung_up(self, session: SessionId) -> bool:
        """Return whether a mount has disconnected from this process. A live one reconnects within a second."""


@attrs.define(eq=False)
class _Waiter:
    obstacles: FindBlockingLeases
    resume: Callable[[], None]  # raises DwError if it must be retried later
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
        self._changed = Wakeup()
        self._recalled = Wakeup()
        self._surplus_due = -math.inf
        self.recalls = 0  # recalls requested by this node since startup

    @property
    def held(self) -> int:
        """The number of leases in the volume."""
        return len(leases.table(self._metadata.state).by_id)

    def submit(self, request: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit a request like `Metadata.ask`, once no lease conflicts with it.

        A request is never withdrawn, because a copy of it may already be in a log.
        """
        if not request.stamp and self._conflicts(request):  # the state machine would refuse it
            self.when_clear(partial(self._conflicts, request), partial(self._submit, request, done))
        else:
            self._submit(request, done)

    def _submit(self, request: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit a request. Mutually referencing closures would keep it in memory until the next GC cycle."""
        self._metadata.request(request, partial(self._on_outcome, request, done))

    def _on_outcome(self, request: SessionOperation, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        if outcome == leases.LEASED:  # rare: a lease was granted in the meantime
            self._wait(partial(self._conflicts, request), partial(self._submit, request, done))
        else:
            done(outcome)

    def when_clear(
        self,
        obstacles: FindBlockingLeases,
        resume: Callable[[], None],
        is_left: Callable[[LeaseId], bool] | None = None,
    ) -> None:
        """Recall conflicting leases and call `resume` as soon as none remains. Raises Overloaded."""
        if len(self._waiting) >= _WAITING_MAX:
            raise Overloaded(f"{_WAITING_MAX} requests are waiting for mounts to return their leases; try again later")
        self._wait(obstacles, resume, is_left)

    async def recall_writers(self, but: Container[SessionId]) -> None:
        """Wait until the current write leases of all other sessions have ended. Raises Overloaded."""
        records = leases.table(self._metadata.state).by_id.values()
        await self._until_ended(
            {record.id for record in records if record.writes and record.session not in but}, self._is_in_force
        )

    async def recall(self, lease_ids: set[LeaseId]) -> None:
        """Wait until these leases have ended. Raises Overloaded."""
        await self._until_ended(lease_ids, self._is_in_force)

    def recall_readers(self, session: SessionId, number: InodeNumber) -> None:
        """Recall other sessions' read leases on an inode without waiting, so that a later write lease is granted."""
        covering = leases.table(self._metadata.state).covering(number)
        self._recall({lease.id for lease in covering if lease.session != session and not lease.writes})

    def recall_surplus(self) -> None:
        """Before a lease is requested, keep the volume's leases below their limits. This does not wait."""
        if trio.current_time() >= self._surplus_due:
            self._surplus_due = trio.current_time() + _POLL_S
            self._recall(surplus(leases.table(self._metadata.state)))

    def blocking(self, operation: Operation) -> set[LeaseId]:
        """Return the leases for which the state machine would refuse one of the daemon's own operations."""
        state = self._metadata.state
        if isinstance(operation, PutRealm):
            return blocking_leases(state, operation)
        return leases.obstacles(state, _NO_SESSION, leases.touched(state, operation), to_write=True)

    async def recall_for_local(self, operation: Operation) -> None:
        """Wait until the leases that block one of the daemon's own operations have ended. Raises Overloaded."""
        await self._until_ended(self.blocking(operation), self._is_in_force)
        await self.recall_for((operation,))

    async def recall_for(self, operations: Sequence[Operation]) -> None:
        """Recall the leases that changes from another region would overtake, and wait briefly for them (ADR 21)."""
        state = self._metadata.state
        if not leases.table(state).by_id:
            return
        if any(isinstance(operation, PutRealm) for operation in operations):
            wanted = leases.in_force(state)
        else:
            wanted = {lease for operation in operations for lease in self.blocking(operation)}
        with suppress(Overloaded):  # the command then recalls them itself
            await self._until_ended(wanted, self._is_worth_waiting)

    async def until_seen(self, session: SessionId, numbers: Iterable[InodeNumber]) -> None:
        """Wait until no other mount relies on a lease that a forwarded change has overtaken. Raises Overloaded."""
        state = self._metadata.state
        overtaken = leases.obstacles(state, session, numbers, to_write=True) & leases.table(state).recalled
        await self._until_ended(overtaken, self._is_in_force)

    async def _until_ended(self, lease_ids: set[LeaseId], is_left: Callable[[LeaseId], bool]) -> None:
        if any(map(is_left, lease_ids)):
            ended = trio.Event()
            self.when_clear(lambda: set(filter(is_left, lease_ids)), ended.set, is_left)
            await ended.wait()

    def _is_worth_waiting(self, lease: LeaseId) -> bool:
        return self._is_in_force(lease) and (
            lease not in self._recalls or self._recalls[lease].age < _REPLICATION_POLLS
        )

    def applied(self) -> None:
        """Notify the holders if the command just applied has recalled leases as a side effect."""
        if self._metadata.state.recalled_at == self._metadata.state.index:
            self.wake()

    def wake(self) -> None:
        """Signal that leases were recalled or have ended, or that a holder has reconnected."""
        self._changed.set()

    def record_activity(self, session: SessionId) -> None:
        """Record that a holder has returned leases or reported that it is still flushing."""
        known = leases.table(self._metadata.state).by_id
        for lease, recall in self._recalls.items():
            if lease in known and known[lease].session == session:
                recall.silence = 0
        self.wake()

    async def run(self) -> None:
        """Process recalls until cancelled, sleeping while there are no waiters and no recalls."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_loop, "lease-revoke", self._revoke_expired)
            await run_loop("lease-recall", self._process)

    async def _process(self) -> None:
        self._recall(self._resume_waiters() | self._unsupported_with_regions())
        self._notify_holders()
        self._metadata.pump()
        await self._changed.wait(_POLL_S if self._waiting or self._recalls else math.inf)

    def _conflicts(self, request: SessionOperation) -> set[LeaseId]:
        state = self._metadata.state
        if state.partitions.barrier.stage and barriers.delays(state, request.operation):
            return {_PAUSE}
        if not leases.table(state).by_id:
            return set()
        touched = leases.touched(state, request.operation)
        found = leases.obstacles(state, request.session, touched, to_write=leases.changes_inodes(request.operation))
        return found and found - leases.passed_by(state, request.operation)

    def _wait(
        self,
        obstacles: FindBlockingLeases,
        resume: Callable[[], None],
        is_left: Callable[[LeaseId], bool] | None = None,
    ) -> None:
        known = obstacles()
        delay = DELAYS.during("recall", self._holder_of(known))
        DELAYS.begin(delay)
        self._waiting.append(_Waiter(obstacles, resume, delay, known, is_left or self._is_in_force))
        self.wake()

    def _holder_of(self, lease_ids: set[LeaseId]) -> str:
        state = self._metadata.state
        if _PAUSE in lease_ids:
            return "a snapshot or backup"
        session = find_session(state, leases.table(state).by_id[min(lease_ids)].session) if lease_ids else None
        return "" if session is None else session.label

    def _resume_waiters(self) -> set[LeaseId]:
        """Resume the waiters that can proceed, and return the leases that the others wait for."""
        waiting, self._waiting = self._waiting, []
        wanted: set[LeaseId] = set()
        for waiter in waiting:
            waiter.known = set(filter(waiter.is_left, waiter.known)) or waiter.obstacles()
            wanted |= waiter.known
            if waiter.known or not _try_resume(waiter):
                self._waiting.append(waiter)
        return wanted

    def _is_in_force(self, lease: LeaseId) -> bool:
        if lease == _PAUSE:
            return barriers.is_paused(self._metadata.state)
        record = leases.table(self._metadata.state).by_id.get(lease)
        return record is not None and record.state is not InodeLeaseState.REVOKED

    def _unsupported_with_regions(self) -> set[LeaseId]:
        """Return all leases if the volume has regions, but its version does not support leases with them."""
        state = self._metadata.state
        return set(leases.table(state).by_id) if state.volume.region and state.version < LEASES_WITH_REGIONS else set()

    def _recall(self, wanted: set[LeaseId]) -> None:
        known = leases.table(self._metadata.state).by_id
        held = [lease for lease in wanted if lease in known and known[lease].state is InodeLeaseState.HELD]
        self.recalls += len(self._propose(RecallLeases, held))

    def _propose(self, command: type[RecallLeases | RevokeLeases], lease_ids: list[LeaseId]) -> tuple[LeaseId, ...]:
        """Propose the command for the leases not yet pending. Failures and overflow wait for the next poll."""
        ids = tuple(sorted(set(lease_ids) - self._proposed)[:LEASE_IDS_MAX])
        if not ids:
            return ()
        self._proposed.update(ids)
        try:
            self._metadata.submit(command(ids), lambda _: self._proposed.difference_update(ids))
        except DwError:
            self._proposed.difference_update(ids)
            return ()
        return ids

    def _notify_holders(self) -> None:
        """Notify holders of recalled and revoked leases, at every poll, since they may have been offline."""
        table = leases.table(self._metadata.state)
        self._recalls = {lease: self._recalls.get(lease) or _Recall() for lease in table.recalled}
        by_holder: dict[SessionId, list[LeaseId]] = {}
        for lease in sorted(table.recalled | table.revoked.keys()):
            by_holder.setdefault(table.by_id[lease].session, []).append(lease)
        for session, ids in by_holder.items():
            self._holders.push(session, LeasesRecalled(tuple(ids)))
        if self._recalls:
            self._recalled.set()

    async def _revoke_expired(self) -> None:
        if not self._recalls:
            self._recalled.clear()
            await self._recalled.wait()
        before = dict(self._recalls)
        await trio.sleep(_POLL_S)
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
        expired = [
            record
            for record in records
            if self._count_poll(record, recalls[record.id]) and record.id not in self._proposed
        ]
        for lease in {(lease.session, lease.id if lease.writes else 0): lease for lease in expired}.values():
            consequence = "; changes not yet sent under it may be lost" if lease.writes else ""
            log.warning(
                "mount %s did not return lease %d: revoking it%s", self._holder_of({lease.id}), lease.id, consequence
            )
        self._propose(RevokeLeases, [lease.id for lease in expired])
        if silent := {
            (record.session, writes)
            for record in records
            if recalls[record.id].absence or recalls[record.id].silence >= _SUSPECT_POLLS
            for writes in (False, record.writes)
        }:
            self._recall({lease.id for lease in table.by_id.values() if (lease.session, lease.writes) in silent})
        self._metadata.pump()

    def _count_poll(self, record: LeaseRecord, recall: _Recall) -> bool:
        """Count one more poll and return whether the recall has timed out."""
        recall.age += 1
        recall.silence += 1
        recall.absence = recall.absence + 1 if self._holders.has_hung_up(record.session) else 0
        if not record.writes:
            return recall.age >= _TERM_POLLS
        return recall.absence >= _TERM_POLLS or recall.silence >= _SILENT_POLLS or recall.age >= _FLUSHING_POLLS_MAX


def _try_resume(waiter: _Waiter) -> bool:
    try:
        waiter.resume()
    except DwError:
        return False
    DELAYS.end(waiter.delay)
    return True
