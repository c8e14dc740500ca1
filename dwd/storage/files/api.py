"""The file API shared by all gateways: applies changes and writes, and decides when to acknowledge them.

A change is logged locally or forwarded to its primary region. It is acknowledged once it has reached as many regions
as its consistency level requires and, if the caller asks for it, once it is durable. Geo-replication is reached only
through the `PrimaryForwarder` and `RegionQuorum` ports.

Results are delivered by callback, so that a change which need not wait uses no task. The caller must call
`Metadata.pump` after submitting a batch.
"""

import errno
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Final, Protocol

import attrs
from msgspec.structs import replace

from dwd.codec.buffer_pool import Writable
from dwd.model.cluster_version import RETURNING_MOUNTS, SHARED_DIRECTORIES, TRASH
from dwd.model.errors import NamespaceRefusal, NoSpace
from dwd.model.ids import InodeNumber, RequestNumber, SessionId
from dwd.statemachine.geo.realms import NOT_AT_PRIMARY, client_outcome
from dwd.statemachine.namespace import leases, locks, scopes, sessions
from dwd.statemachine.namespace.file_operations import check_supported
from dwd.statemachine.namespace.files import is_sealed_against
from dwd.statemachine.schema.commands import (
    FileData,
    LeaveWhiteout,
    Link,
    MakeNode,
    ReclaimLease,
    RemovalBy,
    ReserveName,
    ReserveSpace,
    SetXattr,
    ShareDirectory,
    StoreData,
    without_actor,
)
from dwd.statemachine.schema.file_commands import CloneRange, FileOperation, MakeUnmetered, MakeUnnamed, ReplaceEntry
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.storage.consensus.leader_term import ANYBODYS
from dwd.storage.files.batches import BatchWriter
from dwd.storage.files.lease_recall import LeaseRecaller
from dwd.storage.files.space import SpaceTracker
from dwd.storage.files.writer import FileWriter
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from dwd.wire.messages import ALL_INODES, Batch, Mutate, Mutation, Store

# refused when metadata space is low
_GROWING: Final = frozenset({MakeNode, Link, SetXattr, LeaveWhiteout, CloneRange, MakeUnnamed, MakeUnmetered})
_SEALED: Final = Refused(errno.EPERM)


class PrimaryForwarder(Protocol):
    """Forwards changes to the primary region of their realm."""

    def connected(self, session: SessionId, next_request: RequestNumber) -> None:
        """Record that a mount may have sent its earlier requests on another connection."""

    def check_resent(self, session: SessionId, request: Mutate | Store) -> None:
        """Raise Unreachable if a former primary may have applied a request that must not run twice."""

    def is_sent(self, operation: Mutation | StoreData) -> bool:
        """Return whether a change must be forwarded instead of logged locally."""

    async def change(self, session: SessionId, request: Mutate) -> Outcome:
        """Forward a namespace change. Raises Unreachable or the primary's Fault; retrying is safe."""

    async def store(self, session: SessionId, request: Store, data: bytes) -> Outcome:
        """Forward a data write, with the same guarantees as `change`."""

    async def declined(self, operation: Mutation | StoreData) -> Refused:
        """Return the outcome of a change that the local log refused because this region is not its primary."""


class RegionQuorum(Protocol):
    """Tracks which remote regions have a change."""

    def is_far(self, outcome: Outcome) -> bool:
        """Return whether the outcome must wait for remote regions before it is acknowledged."""

    async def reached(self, outcome: Done) -> None:
        """Wait until enough regions have the change. Raises Unreachable if that is not confirmed in time."""

    async def confirm(self, number: InodeNumber) -> None:
        """Wait until enough regions have an inode as it appears here. Raises Unreachable."""

    async def confirm_all(self) -> None:
        """Wait until enough regions have this region's changes to every realm that requires it. Raises Unreachable."""


class PendingRequest(Protocol):
    """A gateway's side of one request. It ends with one call of `finish`, or with a DwError."""

    def finish(self, outcome: Outcome) -> None:
        """Send the outcome to the client."""

    def start(self, work: Awaitable[None]) -> None:
        """Run `work` in a task, count it against the client's limits, and report a DwError to the client."""

    def hold(self) -> Callable[[], None]:
        """Count the request against the client's limits until the returned function is called."""

    def applied(self) -> None:
        """Note that a locally logged namespace change has its outcome, which may not be acknowledged yet."""


class PendingBatch(PendingRequest, Protocol):
    """A gateway's side of a batch. `finish` sends `outcomes`, which are set first."""

    outcomes: list[Outcome]


@attrs.frozen
class FileApi:
    """Namespace changes, data writes and durability barriers on behalf of a session."""

    _metadata: Metadata
    _writer: FileWriter
    _space: SpaceTracker
    _leases: LeaseRecaller
    _forwarder: PrimaryForwarder
    _quorum: RegionQuorum
    _check_log_space: Callable[[SessionId, Mutate | Store], None]  # raises NoSpace
    _batches: BatchWriter = attrs.field(
        init=False,
        default=attrs.Factory(lambda api: BatchWriter(api._metadata, api._writer, api._space), takes_self=True),  # noqa: SLF001
    )

    def connected(self, session: SessionId, next_request: RequestNumber) -> None:
        """Record a new connection, on which a mount repeats its unanswered requests below `next_request`."""
        if self._metadata.state.volume.region:
            self._forwarder.connected(session, next_request)

    def change(self, session: SessionId, request: Mutate, pending: PendingRequest) -> bool:
        """Submit a namespace change. Return True if it goes to the local log, and False if it is forwarded.

        Raises:
            NoSpace: there is no space for new metadata; nothing was changed.
            NamespaceRefusal: EOPNOTSUPP, the volume does not support the change.
        """
        self._check_log_space(session, request)
        if self._metadata.state.volume.region:
            self._forwarder.check_resent(session, request)
        operation = request.operation
        if isinstance(operation, FileOperation):
            check_supported(self._metadata.state, operation)  # before logging: an older node would stop at the command
            if isinstance(operation, CloneRange):
                operation = replace(operation, default=self._writer.default_protection)
        elif isinstance(operation, ReclaimLease | ReserveSpace):
            operation = self._completed(operation)
        elif isinstance(operation, ShareDirectory | ReserveName) and self._metadata.state.version < SHARED_DIRECTORIES:
            raise NamespaceRefusal(errno.EOPNOTSUPP, f"this needs cluster version {SHARED_DIRECTORIES}")
        elif isinstance(operation, RemovalBy) and self._metadata.state.version < TRASH:
            operation = without_actor(operation)  # an older node would stop at the command
        if self._forwarder.is_sent(operation):
            self._check_fence(session, operation)
            pending.start(
                _finish_with(
                    self._forward(session, operation, partial(self._forwarder.change, session, request)), pending
                )
            )
            return False
        if type(operation) in _GROWING or (isinstance(operation, ReplaceEntry) and operation.number):
            self._check_metadata_space(session, request)
        session_operation = SessionOperation(
            operation, session, request.request, request.answered, ANYBODYS, request.stamp
        )
        self._leases.submit(session_operation, partial(self._changed, request, pending))
        return True

    def _completed(self, operation: ReclaimLease | ReserveSpace) -> ReclaimLease | ReserveSpace:
        if self._metadata.state.version < RETURNING_MOUNTS:
            raise NamespaceRefusal(errno.EOPNOTSUPP, f"this needs cluster version {RETURNING_MOUNTS}")
        return replace(operation, free=self._space.grantable()) if isinstance(operation, ReserveSpace) else operation

    def commit(self, session: SessionId, batch: Batch, payload: Writable, length: int, pending: PendingBatch) -> bool:
        """Submit a batch of a mount's journal. Return True if the next `pump` logs it.

        Raises:
            NamespaceRefusal: EOPNOTSUPP, the changes must be sent one by one, as to another region.
            BadRequest, NoSpace, Overloaded: nothing was changed.
        """
        state = self._metadata.state
        if state.volume.region and any(map(self._forwarder.is_sent, (*batch.operations, StoreData(None, batch.files)))):
            raise NamespaceRefusal(errno.EOPNOTSUPP, "the changes belong to another region")
        if state.version < TRASH and any(isinstance(operation, RemovalBy) for operation in batch.operations):
            raise NamespaceRefusal(errno.EOPNOTSUPP, f"this needs cluster version {TRASH}")
        committed = partial(self._committed, batch, pending)
        if not (length or batch.after):
            self._batches.submit(session, batch, committed)
            return True
        end = self._batches.start(session, batch)

        async def write() -> None:
            try:
                outcomes = await self._batches.write(session, batch, payload, length)
            finally:
                end()
            committed(outcomes)

        pending.start(write())
        return False

    def _committed(self, batch: Batch, pending: PendingBatch, outcomes: list[Outcome]) -> None:
        pending.outcomes = outcomes
        last = next((outcome for outcome in reversed(outcomes) if isinstance(outcome, Done)), Done())
        if last.inodes and self._quorum.is_far(last):
            pending.start(self._finish_at_quorum(last, pending))
        elif batch.durable:
            self.finish_when_durable(last, pending)
        else:
            pending.finish(last)

    def submit(self, session_operation: SessionOperation, done: Callable[[Outcome], None]) -> None:
        """Submit a command that mounts cannot send, once no lease conflicts with it. Raises Overloaded."""
        self._leases.submit(session_operation, done)

    def store(
        self, session: SessionId, request: Store, payload: Writable, length: int, pending: PendingRequest
    ) -> bool:
        """Submit a data write. Return True if it needs no shards, so that the next `pump` logs it.

        Raises:
            BadRequest, NoSpace: nothing was changed.
        """
        self._check_log_space(session, request)
        if self._metadata.state.volume.region:
            self._forwarder.check_resent(session, request)
        is_forwarded = self._forwarder.is_sent(StoreData(None, request.files))
        if is_forwarded:
            self._check_fence(session, StoreData(None, request.files))
        stored = partial(self._stored, request, pending, is_forwarded=is_forwarded)
        if not (is_forwarded or length):
            self._writer.store_inline(session, request, stored)
            return True

        async def store() -> None:
            if is_forwarded:
                send = partial(self._forwarder.store, session, request, bytes(memoryview(payload)[:length]))
                stored(await self._forward(session, StoreData(None, request.files), send))
            else:
                stored(await self._writer.store(session, request, payload, length))

        pending.start(store())
        return False

    def sync(self, number: InodeNumber, pending: PendingRequest) -> None:
        """Finish syncfs, or an fsync without data. A change is visible even if no other region has confirmed it."""

        async def confirm() -> None:
            if number == ALL_INODES:
                await self._quorum.confirm_all()
            else:
                await self._quorum.confirm(number)
            self.finish_when_durable(Done(), pending)

        if number and self._metadata.state.volume.region:
            pending.start(confirm())
        else:
            self.finish_when_durable(Done(), pending)

    def finish_when_durable(self, outcome: Outcome, pending: PendingRequest) -> None:
        """Finish a request once all changes so far are durable."""
        release = pending.hold()

        def durable() -> None:
            release()
            pending.finish(outcome)

        if self._space.has_ample_space:
            self._metadata.haste.note()
        self._metadata.when_durable(durable)

    async def _forward(
        self, session: SessionId, operation: Mutation | StoreData, send: Callable[[], Awaitable[Outcome]]
    ) -> Outcome:
        """Forward a change, and return its outcome once the other mounts of this region see it."""
        touched = leases.touched(self._metadata.state, operation)
        outcome = await send()
        if isinstance(outcome, Done):
            await self._leases.until_seen(session, touched)
        return outcome

    def _check_fence(self, session: SessionId, operation: Mutation | StoreData) -> None:
        """Refuse to forward a change that lost locks or a scope forbid, neither of which the primary knows."""
        state = self._metadata.state
        if (record := sessions.find_session(state, session)) is None:
            raise NamespaceRefusal(errno.ESTALE, "the session has ended")
        if record.scope is not None:
            for number in scopes.named_inodes(operation, record.scope):
                state.inode(number)  # one that has not arrived here cannot be checked
            scopes.confine(state, record.scope, operation)
        if locks.is_fenced(self._metadata.state, session, operation):
            raise NamespaceRefusal(leases.FENCED.number, "the mount has lost its file locks")

    def _check_metadata_space(self, session: SessionId, request: Mutate) -> None:
        """Raise NoSpace if there is no space for new metadata, unless the request is a retry of a completed one."""
        try:
            self._space.check_metadata()
        except NoSpace:
            if self._metadata.recalled(session, request.request) is None:
                raise

    def _changed(self, request: Mutate, pending: PendingRequest, outcome: Outcome) -> None:
        pending.applied()
        if isinstance(outcome, Done) and self._quorum.is_far(outcome):
            pending.start(self._finish_at_quorum(outcome, pending))
        elif outcome == NOT_AT_PRIMARY and not request.stamp:
            pending.start(_finish_with(self._forwarder.declined(request.operation), pending))
        else:
            pending.finish(client_outcome(self._metadata.state, request.operation, outcome))

    def _stored(self, request: Store, pending: PendingRequest, outcome: Outcome, *, is_forwarded: bool) -> None:
        if isinstance(outcome, Refused) or outcome.value:  # value: files that were skipped; the others were written
            state = self._metadata.state
            is_sealed = any(is_sealed_against(state.find_inode(file.number), file) for file in request.files)
            skipped = NOT_AT_PRIMARY if state.volume.region and not is_sealed else _SEALED
            refusal = outcome if isinstance(outcome, Refused) else skipped
            if refusal == NOT_AT_PRIMARY and not is_forwarded:
                pending.start(_finish_with(self._forwarder.declined(StoreData(None, request.files)), pending))
            else:
                pending.finish(refusal)
        elif _modifies(request.files) and not is_forwarded and self._quorum.is_far(outcome):
            pending.start(self._finish_at_quorum(outcome, pending))
        elif request.durable:
            self.finish_when_durable(outcome, pending)
        else:
            pending.finish(outcome)

    async def _finish_at_quorum(self, outcome: Done, pending: PendingRequest) -> None:
        await self._quorum.reached(outcome)
        pending.finish(outcome)


async def _finish_with(outcome: Awaitable[Outcome], pending: PendingRequest) -> None:
    pending.finish(await outcome)


def _modifies(files: Collection[FileData]) -> bool:
    """Return whether a store changes more than access times, which never wait for replication."""
    return any(data.ranges or data.inline or data.mtime is not None for data in files)
