"""The daemon's part of a backup: it holds garbage collection, writes a checkpoint and serves the segments."""

import zlib
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import Final, Protocol

import attrs
import msgspec
import trio

from dwd.codec.buffer_pool import Buffer
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest, DwError, Fault, Overloaded, SegmentLost
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.model.units import NS_PER_S
from dwd.operations.backup.archived_targets import ArchivedTargets
from dwd.operations.backup.core.history import HISTORY, HISTORY_MAX, CompletedBackup
from dwd.operations.backup.core.manifest import fingerprint
from dwd.operations.backup.core.order import is_future
from dwd.operations.backup.core.source_protocol import (
    LENGTH,
    READY,
    REQUEST_BYTES_MAX,
    Finish,
    ReadCut,
    ReadSegments,
    SourceRequest,
)
from dwd.partitions.group_data import GroupData
from dwd.placement.loss_analysis import SegmentCondition
from dwd.ports import WallClock
from dwd.storage.maintenance.garbage_holds import GarbageHolds
from dwd.storage.maintenance.loss_impact import EXAMPLES, SegmentImpact, expose
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews, ShowProgress
from dwd.storage.segments.segments import Segments
from dwd.wire import health, metrics_node
from dwd.wire.admin.backup import BackupCreateReport
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.protocol import Progress
from dwd.wire.health import Symptom
from dwd.wire.metric import Reading

_BACKUPS_MAX: Final = 4  # in progress on one node; further ones are refused
_SIGNERS_MAX: Final = 1024
_EARLIER_MAX: Final = 32  # dates for each signer; the oldest is dropped
_LATEST: Final = "latest"
_CONNECT_S: Final = 30.0
_READ_ATTEMPTS: Final = 3  # shards may move between the lookup and the read
_RETRY_S: Final = 0.5


class Cuts(Protocol):
    """The pinned states of all groups (dwd.daemon.volume_cuts)."""

    async def write_root(self) -> None:
        """Write the checkpoint of the root group."""

    async def fetch(self, group: int, heartbeat: Callable[[], Awaitable[None]]) -> Path:
        """Write that of another group, in place of the previous one."""

    async def release(self) -> None:
        """Release what remains."""


class Signer(msgspec.Struct, frozen=True):
    """A key that has signed a backup of this volume."""

    public_key: bytes
    latest: int  # the time of its latest complete backup, in seconds since 1970
    earlier: tuple[int, ...] = ()  # those of the ones before, latest first, in case the clock was ahead

    def after(self, report: BackupCreateReport) -> "Signer":
        """Return this record after a backup. One that lacks files does not count, so alerts on the age still fire."""
        earlier = (self.latest, *self.earlier)[:_EARLIER_MAX]
        return Signer(self.public_key, report.created, earlier) if report.clean else self

    def latest_at(self, now: float) -> int:
        """Return the time of the last backup that is not dated in the future, or 0."""
        return next((time for time in (self.latest, *self.earlier) if not is_future(time, now)), 0)


class IncompleteBackup(msgspec.Struct, frozen=True):
    """The volume's latest backup, if it lacks data."""

    target: str
    id: str
    unreadable_segments: int


def _signers_of(metadata: Metadata) -> Documents[Signer]:
    return Documents(metadata, "backup signers", Signer, _SIGNERS_MAX)


def latest_backup(metadata: Metadata, now: float) -> int:
    """Return the time of the latest backup that any node has recorded, or 0. Future dates do not count."""
    return max((signer.latest_at(now) for signer in _signers_of(metadata).all().values()), default=0)


@attrs.define(eq=False)
class BackupSource:
    """The backups that this node serves."""

    _metadata: Metadata
    _segments: Segments
    _views: ReadViews
    _holds: GarbageHolds
    _groups: GroupData
    _prepare: Callable[[], Awaitable[list[str]]]  # flushes buffered writes; returns the mounts that did not respond
    _pin: Callable[[], AbstractAsyncContextManager[Cuts]]
    _offer: Callable[[Cuts], AbstractAsyncContextManager[trio.SocketListener]]  # a checkpoint and a socket
    _clock: WallClock
    _offering: trio.Lock = attrs.field(factory=trio.Lock)
    _running: int = 0
    # For cluster version 1, which has no documents.
    _local_signer: Signer = attrs.field(factory=lambda: Signer(b"", 0))
    _local_incomplete: IncompleteBackup | None = None

    @property
    def _signers(self) -> Documents[Signer]:
        return _signers_of(self._metadata)

    @property
    def _incomplete(self) -> Documents[IncompleteBackup]:
        return Documents(self._metadata, "incomplete backups", IncompleteBackup, 1)

    def public_keys(self) -> list[bytes]:
        """Return the keys that have signed this volume's backups on any node."""
        return [signer.public_key for signer in self._signers.all().values()]

    async def serve(self, show: ShowProgress, target: str) -> BackupCreateReport:
        """Serve one `dwd backup create`, and return its report. Raises Refusal, Fault."""
        if self._running >= _BACKUPS_MAX:
            raise Overloaded(f"{_BACKUPS_MAX} backups are in progress on this node; wait for one to finish")
        self._running += 1
        try:
            silent = await self._prepare()
            async with (
                self._holds.held(),
                self._groups.held(),
                self._pin() as cuts,
                await self._connected(cuts, show) as stream,
            ):
                finish = await self._serve_requests(stream, cuts)
        except BaseExceptionGroup as group:
            failure, unexpected = group.split(DwError)
            if failure is None or unexpected is not None:  # cancellation or a bug takes precedence
                raise unexpected or group from None
            first: BaseException = failure
            while isinstance(first, BaseExceptionGroup):
                first = first.exceptions[0]
            raise first from group
        finally:
            self._running -= 1
        if not finish.temporary:
            await self._record(finish, target)
        warnings = (
            f"the mount at {label} did not respond, so its buffered writes are not included" for label in silent
        )
        return msgspec.structs.replace(finish.report, warnings=(*finish.report.warnings, *warnings))

    async def _record(self, finish: Finish, target: str) -> None:
        report, key = finish.report, finish.public_key
        incomplete = None if report.clean else IncompleteBackup(target, report.id, report.unreadable_segments)
        self._local_signer, self._local_incomplete = self._local_signer.after(report), incomplete
        if self._signers.is_available:
            await self._incomplete.update(_LATEST, lambda _: incomplete)
            await self._signers.update(fingerprint(key), lambda known: (known or Signer(key, 0)).after(report))
            await self._add_to_history(report, target)
            await ArchivedTargets(self._metadata).record(report, target)

    async def _add_to_history(self, report: BackupCreateReport, target: str) -> None:
        history = Documents(self._metadata, HISTORY, CompletedBackup, 2 * HISTORY_MAX)  # nodes may add at once
        sizes = (report.inodes, report.data_bytes, report.sent_bytes)
        backup = CompletedBackup(report.id, report.created, target, *sizes, report.signer)
        name = f"{report.created:012} {report.id} {zlib.crc32(target.encode()):08x}"
        await history.update(name, lambda _: backup)
        for oldest in list(history.all())[:-HISTORY_MAX]:
            await history.update(oldest, lambda _: None)

    async def _connected(self, cuts: Cuts, show: ShowProgress) -> trio.SocketStream:
        async with self._offering, self._offer(cuts) as listener:
            show(Progress(0, 0, "", READY))
            with trio.move_on_after(_CONNECT_S):
                return await listener.accept()
        raise Fault(f"the backup command did not open the checkpoint within {_CONNECT_S:.0f} s")

    async def _serve_requests(self, stream: trio.SocketStream, cuts: Cuts) -> Finish:
        while True:
            (length,) = LENGTH.unpack(await _receive(stream, LENGTH.size))
            if length > REQUEST_BYTES_MAX:
                raise BadRequest(f"a backup request of {length} bytes is too long")
            try:
                request: SourceRequest = msgspec.msgpack.decode(await _receive(stream, length), type=SourceRequest)
            except UNDECODABLE as error:
                raise BadRequest(f"malformed backup request: {error}") from error
            if isinstance(request, Finish):
                return request
            if isinstance(request, ReadCut):
                path = await cuts.fetch(request.group, partial(_send_message, stream, []))
                await _send_message(stream, [path.name.encode()])
            else:
                await cuts.release()
                await self._send(stream, request)

    async def _send(self, stream: trio.SocketStream, request: ReadSegments) -> None:
        """Send segments in order, reading each while its predecessor is sent."""
        numbers = request.segments
        sender, receiver = trio.open_memory_channel[list[Buffer]](0)

        async def read() -> None:
            found = await self._groups.find_segments(numbers) if self._metadata.state.partitions.spans_groups else {}
            retry_s = _RETRY_S
            for number in numbers:
                pieces = await self._read(number, found.get(number), retry_s, skips_lost=request.skips_lost)
                retry_s = retry_s if pieces else 0.0  # the loss of many must not take hours to report
                await sender.send(pieces)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read)
            for _ in numbers:
                await _send_message(stream, await receiver.receive())

    async def _read(
        self, number: SegmentId, known: Segment | None, retry_s: float, *, skips_lost: bool
    ) -> list[Buffer]:
        for _ in range(_READ_ATTEMPTS - 1):
            segment, known = known or await self._find(number), None
            try:
                return await self._segments.read_stored(segment, 0, segment.stored_length)
            except SegmentLost:
                await trio.sleep(retry_s)
        segment = await self._find(number)
        try:
            return await self._segments.read_stored(segment, 0, segment.stored_length)
        except SegmentLost as error:
            if skips_lost:
                return []
            raise SegmentLost(f"{error}{await self._owners(number)}") from error

    async def _owners(self, number: SegmentId) -> str:
        """Return a clause that names the files and snapshots with data in a segment."""
        lost = SegmentImpact(SegmentCondition.UNREADABLE, ())
        impact = await self._views.request(
            lambda state, heartbeat: expose(
                state, lambda segment: lost if segment.id == number else None, EXAMPLES, heartbeat
            )
        )
        owners = [
            *(f"{row.files} files ({', '.join(row.some)})" for row in impact.rows if row.files),
            *(f"snapshot {name}" for row in impact.rows for name in row.snapshots),
        ]
        return f"; it holds data of {', '.join(owners)}" if owners else ""

    async def _find(self, number: SegmentId) -> Segment:
        if self._metadata.state.partitions.spans_groups:
            await self._metadata.refresh()  # its partition may have just moved
        segment = (await self._groups.find_segments([number])).get(number)
        if segment is None:
            raise SegmentLost(
                f"segment {number:016x} was deleted during the backup and could not be retained, because the volume "
                "is low on space, this node lost contact with the leader, or the leader runs an older release; "
                "run the backup again"
            )
        return segment

    def _latest_backup(self) -> int:
        now = self._clock.now_ns() / NS_PER_S
        return latest_backup(self._metadata, now) or self._local_signer.latest_at(now)

    def _incompleteness(self) -> IncompleteBackup | None:
        return self._incomplete.get(_LATEST) if self._signers.all() else self._local_incomplete

    def symptoms(self) -> Iterator[Symptom]:
        """Yield a finding if the latest backup is incomplete, and one for each target with archived objects."""
        if backup := self._incompleteness():
            count = backup.unreadable_segments
            text = f"backup {backup.id} in {backup.target} lacks {count} segments that the volume could not read"
            yield Symptom(health.BACKUP_INCOMPLETE, backup.target, text, count)
        yield from ArchivedTargets(self._metadata).symptoms()

    def readings(self) -> Iterator[Reading]:
        """Yield the time of the latest backup, if there is one."""
        latest = self._latest_backup()
        yield Reading(metrics_node.BACKUP_CREATED, {(): latest} if latest else {})

    def rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard row, once a backup has been started."""
        latest, is_complete = self._latest_backup(), self._incompleteness() is None
        if latest or self._running or not is_complete:
            detail = "in progress" if self._running else "complete" if is_complete else "incomplete"
            yield ProtectionRow(subject="backup", ok=is_complete, last_success=latest or None, detail=detail)


def _abandoned() -> Fault:
    return Fault("the backup command disconnected before it had finished")


async def _send_message(stream: trio.SocketStream, pieces: Sequence[Buffer]) -> None:
    try:
        await stream.send_all(LENGTH.pack(sum(map(len, pieces))))
        for piece in pieces:
            await stream.send_all(piece)
    except trio.BrokenResourceError as error:
        raise _abandoned() from error


async def _receive(stream: trio.SocketStream, length: int) -> bytes:
    received = b""
    while len(received) < length:
        try:
            more = await stream.receive_some(length - len(received))
        except trio.BrokenResourceError as error:
            raise _abandoned() from error
        if not more:
            raise _abandoned()
        received += more
    return received
