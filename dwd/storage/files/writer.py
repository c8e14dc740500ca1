"""File writes: data goes into a segment on the bricks or inline into the log, and a command then commits it."""

from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TypeVar

import attrs
import trio

from dwd.codec.buffer_pool import Writable
from dwd.model.cluster_version import SHARED_FILES
from dwd.model.errors import DwError
from dwd.model.ids import InodeNumber, RequestNumber, SessionId
from dwd.model.partition_ids import partition_of
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.namespace.policies import effective, strongest
from dwd.statemachine.schema.commands import AppendData, FileData, StoreData
from dwd.statemachine.schema.outcomes import Outcome, Refused
from dwd.statemachine.schema.partition_table import Residency
from dwd.storage.files.lease_recall import LeaseRecaller
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.early_acks import Key
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.routing import SessionOperation
from dwd.storage.segments.segments import Segments
from dwd.wire.checks import check_store
from dwd.wire.messages import Store

_Result = TypeVar("_Result")


@attrs.frozen
class EarlyAckHooks:
    """Early acknowledgment hooks: which data needs only the leader's disk, and how to tell a mount (ADR 32)."""

    suffices: Callable[[Iterable[FileData]], bool]
    notify: Callable[[SessionId, RequestNumber], None]


class FileWriter:
    """The handler of `Store` requests."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceTracker,
        recalling: LeaseRecaller | None = None,
        early_ack: EarlyAckHooks | None = None,
    ) -> None:
        """Initialize the writer. Without `recalling`, a write that conflicts with a lease is refused."""
        self._request = metadata.request if recalling is None else recalling.submit
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._early_ack = early_ack

    @property
    def default_protection(self) -> Protection:
        """The protection of files that have none of their own."""
        return self._segments.protection

    async def store(self, session: SessionId, request: Store, payload: Writable, length: int) -> Outcome:
        """Store a request's payload, which must have space for padding after its `length` bytes.

        Once this returns, the data survives a crash of the daemon.

        Raises:
            BadRequest: see `check_store`.
            NoSpace, BrickFault: nothing was changed.
        """
        check_store(request, length)
        outcome = self._metadata.recalled(session, request.request)
        if outcome is not None:
            return outcome
        if not await self.is_ready_for(session, request, length):
            return self._metadata.recalled(session, request.request) or Refused(MOVED)
        with self._space.reserve(length, session):
            sources = (file.number for file in request.files if file.ranges)
            segment = await self.write_segment(request, payload, length, sources)
            return await self.commit(segment, partial(self._submit, session, request, segment))

    async def is_ready_for(self, session: SessionId, request: Store, length: int) -> bool:
        """Bring the state and the free space up to date if needed; return whether this group has the files."""
        if not self._is_served(request):
            await self._metadata.refresh()  # this node may not know yet that the partition has arrived
        if self._metadata.state.partitions.in_use and not self._space.fits(length):
            await self._space.measure()  # another group may have freed space since the last measurement
        await self._space.wait_for_purge(length, session)
        return self._is_served(request)

    def _is_served(self, request: Store) -> bool:
        table = self._metadata.state.partitions
        return not table.in_use or all(table.serves(partition_of(file.number)) for file in request.files)

    def store_inline(self, session: SessionId, request: Store, done: Callable[[Outcome], None]) -> None:
        """Store a request without a payload. `done` receives the outcome at the next `pump` or later.

        Raises:
            BadRequest: see `check_store`.
            NoSpace: nothing was changed.
        """
        check_store(request, 0)
        outcome = self._metadata.recalled(session, request.request)
        if outcome is not None:
            done(outcome)
            return
        self._space.check_metadata()
        self._submit(session, request, None, done)

    async def write_segment(
        self, request: Store, payload: Writable, length: int, sources: Iterable[InodeNumber]
    ) -> Segment:
        """Write a payload at the strongest protection among the inodes `sources`. The caller must `commit` it."""
        partitions = (partition_of(file.number) for file in request.files if file.ranges)
        segment_id = self._metadata.new_segment_id(next(partitions, 0))
        state, default = self._metadata.state, self._segments.protection
        protection = strongest((effective(state, number, default) for number in sources), default)
        return await self._segments.write(segment_id, payload, length, protection)

    async def _abandon_if_unreferenced(self, segment: Segment) -> None:
        """Remove the segment's shards if no record references them, as after a refusal or a duplicate retry."""
        if not self._metadata.state.names_segment(segment.id):
            await self._segments.abandon((segment,))

    async def commit(
        self,
        segment: Segment,
        submit: Callable[[Callable[[_Result], None]], None],
        before: Callable[[], Awaitable[None]] | None = None,
    ) -> _Result:
        """Await `before`, then commit a segment with the command that `submit` proposes, and return its result.

        The segment stays in flight until the outcome is known, even if the caller is cancelled, because the command may
        be in a log.
        """
        finished = trio.Event()
        results: list[_Result] = []
        given_up = False

        def done(result: _Result) -> None:
            results.append(result)
            self._segments.in_flight.discard(segment.id)
            if given_up and not self._metadata.state.names_segment(segment.id):
                self._segments.leave_behind(segment)
            finished.set()

        try:
            if before is not None:
                await before()
            submit(done)
        except (DwError, trio.Cancelled):
            await self._abandon_if_unreferenced(segment)
            self._segments.in_flight.discard(segment.id)
            raise
        self._metadata.pump()
        try:
            if not results:
                await finished.wait()
        except trio.Cancelled:
            given_up = True
            raise
        await self._abandon_if_unreferenced(segment)
        return results[0]

    def _submit(
        self, session: SessionId, request: Store, segment: Segment | None, done: Callable[[Outcome], None]
    ) -> None:
        kind = AppendData if request.append and self._metadata.state.version >= SHARED_FILES else StoreData
        operation = SessionOperation(kind(segment, request.files), session, request.request, request.answered)
        self._request(operation, done if self._early_ack is None else partial(self._ended, operation.key, done))
        self.acknowledge_early(session, request, request.request)

    def acknowledge_early(self, session: SessionId, request: Store, announced: RequestNumber) -> None:
        """Report a submitted store as `announced` once the leader has logged it, if its level allows that.

        The caller removes the request from `Metadata.early` when it has an outcome.
        """
        early = self._early_ack
        if early and early.suffices(request.files) and not (self._has_sealed(request) or self._is_moving(request)):
            self._metadata.early.wanted[session, request.request] = partial(early.notify, session, announced)

    def _is_moving(self, request: Store) -> bool:
        """Return whether the log may refuse a store because its partition is about to be frozen."""
        records = (self._metadata.state.partitions.by_id.get(partition_of(file.number)) for file in request.files)
        return any(record is not None and record.residency is not Residency.ACTIVE for record in records)

    def _has_sealed(self, request: Store) -> bool:
        inodes = (self._metadata.state.find_inode(file.number) for file in request.files)
        return any(inode is not None and inode.is_sealed for inode in inodes)

    def _ended(self, key: Key, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        self._metadata.early.wanted.pop(key, None)
        done(outcome)
