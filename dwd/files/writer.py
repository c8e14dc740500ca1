"""File writes: data goes into a segment on the bricks or inline into the log, and a command then commits it."""

from collections.abc import Callable, Iterable
from functools import partial

import attrs
import trio

from dwd.codec.buffer_pool import Writable
from dwd.files.lease_recall import LeaseRecaller
from dwd.files.space import SpaceTracker
from dwd.metadata.early_acks import Key
from dwd.metadata.metadata import Metadata
from dwd.metadata.routing import SessionOperation
from dwd.model.cluster_version import SHARED_FILES
from dwd.model.errors import Overloaded
from dwd.model.ids import RequestNumber, SessionId
from dwd.model.partition_ids import partition_of
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.segments.segments import Segments
from dwd.statemachine.namespace.partitions import MOVED
from dwd.statemachine.namespace.policies import effective, strongest
from dwd.statemachine.schema.commands import AppendData, FileData, StoreData
from dwd.statemachine.schema.outcomes import Outcome, Refused
from dwd.statemachine.schema.partition_table import Residency
from dwd.wire.checks import check_store
from dwd.wire.messages import Store


@attrs.frozen
class EarlyAckHooks:
    """Early acknowledgment hooks: which data needs only the leader's disk, and how to tell a mount (ADR 32)."""

    suffices: Callable[[Iterable[FileData]], bool]
    tell: Callable[[SessionId, RequestNumber], None]


class FileWriter:
    """The handler of `Store` requests."""

    def __init__(
        self,
        metadata: Metadata,
        segments: Segments,
        space: SpaceTracker,
        recalling: LeaseRecaller | None = None,
        eventually: EarlyAckHooks | None = None,
    ) -> None:
        """Initialize the writer. Without `recalling`, a write that conflicts with a lease is refused."""
        self._ask = metadata.ask if recalling is None else recalling.submit
        self._metadata = metadata
        self._segments = segments
        self._space = space
        self._eventually = eventually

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
        if not self._is_served(request):
            await self._metadata.refresh()  # this node may not know yet that the partition has arrived
        outcome = self._metadata.recalled(session, request.request)
        if outcome is not None:
            return outcome
        if self._metadata.state.partitions.in_use and not self._space.fits(length):
            await self._space.measure()  # another group may have freed space since the last measurement
        if not self._is_served(request):
            return Refused(MOVED)
        with self._space.room_for(length):
            return await self._store_segment(session, request, payload, length)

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

    async def _store_segment(self, session: SessionId, request: Store, payload: Writable, length: int) -> Outcome:
        packed = (partition_of(file.number) for file in request.files if file.ranges)
        number = self._metadata.new_segment_id(next(packed, 0))
        segment = await self._segments.write(number, payload, length, self._protection_of(request))
        outcome = await self._commit(session, request, segment)
        await self._settle(segment)
        return outcome

    def _protection_of(self, request: Store) -> Protection:
        """Return the strongest protection among the request's files; a mount tries to group equal ones."""
        state, default = self._metadata.state, self._segments.protection
        return strongest((effective(state, file.number, default) for file in request.files if file.ranges), default)

    async def _settle(self, segment: Segment) -> None:
        """Remove the segment's shards if no record references them, as after a refusal or a duplicate retry."""
        if not self._metadata.state.names_segment(segment.id):
            await self._segments.abandon((segment,))

    async def _commit(self, session: SessionId, request: Store, segment: Segment) -> Outcome:
        """Commit the segment to the metadata.

        It stays in flight until the outcome is known, even if the caller is cancelled, because the command may be in a
        log.
        """
        finished = trio.Event()
        outcomes: list[Outcome] = []
        given_up = False

        def done(outcome: Outcome) -> None:
            outcomes.append(outcome)
            self._segments.in_flight.discard(segment.id)
            if given_up and not self._metadata.state.names_segment(segment.id):
                self._segments.leave_behind(segment)
            finished.set()

        try:
            self._submit(session, request, segment, done)
        except Overloaded:
            await self._settle(segment)
            self._segments.in_flight.discard(segment.id)
            raise
        self._metadata.pump()
        try:
            if not outcomes:
                await finished.wait()
        except trio.Cancelled:
            given_up = True
            raise
        return outcomes[0]

    def _submit(
        self, session: SessionId, request: Store, segment: Segment | None, done: Callable[[Outcome], None]
    ) -> None:
        kind = AppendData if request.append and self._metadata.state.version >= SHARED_FILES else StoreData
        asked = SessionOperation(kind(segment, request.files), session, request.request, request.answered)
        early = self._eventually
        if early is None or not early.suffices(request.files) or self._has_sealed(request) or self._is_moving(request):
            self._ask(asked, done)
            return
        self._ask(asked, partial(self._ended, asked.key, done))
        self._metadata.early.wanted[asked.key] = partial(early.tell, *asked.key)

    def _is_moving(self, request: Store) -> bool:
        """Return whether the log may refuse a store because its partition is about to be frozen."""
        records = (self._metadata.state.partitions.by_id.get(partition_of(file.number)) for file in request.files)
        return any(one is not None and one.residency is not Residency.ACTIVE for one in records)

    def _has_sealed(self, request: Store) -> bool:
        inodes = (self._metadata.state.find_inode(file.number) for file in request.files)
        return any(inode is not None and inode.is_sealed for inode in inodes)

    def _ended(self, key: Key, done: Callable[[Outcome], None], outcome: Outcome) -> None:
        self._metadata.early.wanted.pop(key, None)
        done(outcome)
