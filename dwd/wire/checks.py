"""Validation of mount requests, done before anything is looked up or logged.

A valid request cannot produce a key, record or command that overflows its format, so a mount cannot violate an
invariant further in. Errors that have a POSIX errno are left to the namespace. These functions are pure.
"""

import errno
import math
from itertools import pairwise
from typing import Final

from dwd.codec.places import HOLDER_BYTES
from dwd.model.errors import BadRequest, NamespaceRefusal
from dwd.model.file_lock import END_OF_FILE, FileLock
from dwd.model.limits import (
    BATCH_CHANGES_MAX,
    FILE_BYTES_MAX,
    FILE_LOCKS_MAX,
    INLINE_BYTES_MAX,
    INODE_NUMBERS_LENT_MAX,
    LABEL_CHARACTERS_MAX,
    LEASE_IDS_MAX,
    LEASE_INODES_MAX,
    MAP_BYTES_MAX,
    NAME_BYTES_MAX,
    READ_BYTES_MAX,
    REQUEST_FIELD_BYTES_MAX,
    SEGMENT_BYTES_MAX,
    SEGMENT_RANGES_MAX,
    SEGMENT_WRITES_MAX,
    TREE_ROOTS_MAX,
)
from dwd.model.mount_audit import LINKS_MAX
from dwd.model.partition_ids import PARTITIONS_END
from dwd.model.space_grants import GRANT_BYTES_MAX
from dwd.model.trace import SPAN_BYTES, TRACE_BYTES, SpanKind
from dwd.model.write_fences import WRITERS_MAX
from dwd.statemachine.schema.commands import (
    FileData,
    LeaveWhiteout,
    Link,
    MakeNode,
    MakeNodes,
    PutLocks,
    ReclaimLease,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    RenewLocks,
    ReserveName,
    ReserveSpace,
    ReturnLeases,
    SetAttributes,
    SetXattr,
    TakeLease,
    TakeNumbers,
    Unlink,
)
from dwd.statemachine.schema.file_commands import (
    Allocate,
    CloneRange,
    FileOperation,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
    ReplaceOnCredit,
)
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.wire.messages import (
    PROTOCOL_VERSION,
    Access,
    Barrier,
    Batch,
    CheckFences,
    ClaimJournal,
    FindData,
    GetInode,
    GetJournalKey,
    GetLock,
    GetPartitionQuota,
    GetXattr,
    Hello,
    ListSnapshots,
    ListXattrs,
    Lookup,
    MapNeighbors,
    MapReads,
    MapShards,
    MarkedBatch,
    Measured,
    Mutate,
    Mutation,
    OpenGroup,
    Read,
    ReadDirectory,
    ReadHashes,
    ReadNeighbors,
    ReadTree,
    ReportReads,
    ReportWriters,
    Request,
    SetFence,
    Spans,
    Store,
)
from dwd.wire.metric import SECONDS_BOUNDS
from dwd.wire.mount_counters import MountCounters

_SESSION_BYTES: Final = 16
_OPERATIONS_MAX: Final = 64  # a newer mount may report operations unknown to this version
SPANS_MAX: Final = 256  # per message
_SPAN_CHARACTERS_MAX: Final = 128  # per span name, error code or attribute
_REPORTED_BYTES_MAX: Final = 1 << 40
_FACTS_MAX: Final = 16
_XATTRS_MAX: Final = 1024  # per ReplaceEntry
_BUCKETS: Final = len(SECONDS_BOUNDS) + 1
_NUMBER_MAX: Final = (1 << 63) - 1  # for inodes, cookies, request numbers and device numbers
_OWNER_MAX: Final = (1 << 32) - 1
_MODE_MAX: Final = 0o177777
_MASKED_MAX: Final = 0o777
_TIME_LEAST, _TIME_MAX = -(1 << 63), (1 << 63) - 1  # ns


def check_request(request: Request) -> None:  # noqa: C901, PLR0912, PLR0915 - one case per request
    """Check that every number and length in a request is in range. File data also needs check_store().

    Raises:
        BadRequest: a value is out of range.
    """
    match request:  # the most frequent first
        case Mutate():
            _check_numbered(request)
            _within("stamp", request.stamp, _TIME_LEAST, _TIME_MAX)
            check_operation(request.operation)
        case Store():
            _check_numbered(request)
        case Batch():
            _check_batch(request)
        case Barrier():
            _within("inode number", request.number, 0, (1 << 64) - 1)
        case Access():
            _check_access(request)
        case Hello():
            _check_hello(request)
        case (
            Lookup(parent=number)
            | GetInode(number=number)
            | GetXattr(number=number)
            | ListXattrs(number=number)
            | ListSnapshots(number=number)
        ):
            _within("inode", number, 0, _NUMBER_MAX)
        case ReadDirectory():
            _within("inode", request.number, 0, _NUMBER_MAX)
            _within("cookie", request.cookie, 0, _NUMBER_MAX)
        case ReadHashes(number=number, start=start) | FindData(number=number, offset=start):
            _within("inode", number, 0, _NUMBER_MAX)
            _within("hash" if isinstance(request, ReadHashes) else "offset", start, 0, _NUMBER_MAX)
        case Read():
            _within("inode", request.number, 0, _NUMBER_MAX)
            _within("offset", request.offset, 0, _NUMBER_MAX)
            _within("length", request.length, 0, READ_BYTES_MAX)
        case MapReads() | MapNeighbors() | MapShards() | ReportReads():
            _check_map(request)
        case ReadTree():
            _within("number of roots", 1 + len(request.others), 1, TREE_ROOTS_MAX)
            for number in (request.number, *request.others):
                _within("inode", number, 0, _NUMBER_MAX)
        case GetPartitionQuota(number=number) | ReadNeighbors(number=number):
            _within("inode", number, 0, _NUMBER_MAX)
        case SetFence(number=number) | CheckFences(number=number):
            _within("inode", number, 0, _NUMBER_MAX)
        case ReportWriters():
            _within("number of files", len(request.numbers), 0, WRITERS_MAX)
            for number in request.numbers:
                _within("inode", number, 0, _NUMBER_MAX)
        case ClaimJournal() | GetJournalKey():
            _check_session(request.owner)
            _within("partition", request.partition if isinstance(request, ClaimJournal) else 0, 0, PARTITIONS_END - 1)
        case OpenGroup():
            _within("protocol", request.protocol, PROTOCOL_VERSION, PROTOCOL_VERSION)
            _within("label length", len(request.label), 0, LABEL_CHARACTERS_MAX)
        case GetLock():
            _check_locks(request.number, [request.wanted])
        case Measured():
            _check_measured(request)
        case Spans():
            _check_spans(request)
        case _:
            pass  # the other requests carry nothing that is looked up in the store


def check_inode_number(number: int) -> None:
    """Raise BadRequest unless a number can be looked up in the store."""
    _within("inode", number, 0, _NUMBER_MAX)


def _check_access(request: Access) -> None:
    _within("uid", request.uid, 0, _OWNER_MAX)
    _within("number of links", len(request.links), 0, 2 * LINKS_MAX)
    names = [(request.number, request.name), *(link[1:] for link in request.links)]
    for number, name in names if request.target is None else (*names, request.target):
        check_inode_number(number)
        _within("name length", len(name), 0, NAME_BYTES_MAX)


def _within(label: str, value: int | None, least: int, most: int) -> None:
    if value is not None and not least <= value <= most:
        raise BadRequest(f"{label} {value} is not between {least} and {most}")


def _check_lengths(*fields: bytes) -> None:
    for field in fields:
        if len(field) > REQUEST_FIELD_BYTES_MAX:
            raise BadRequest(f"field length {len(field)} is not between 0 and {REQUEST_FIELD_BYTES_MAX}")


def _check_session(session: bytes) -> None:
    if len(session) != _SESSION_BYTES:
        raise BadRequest(f"a session id must be {_SESSION_BYTES} bytes")


def _check_hello(hello: Hello) -> None:
    _check_session(hello.session)
    _within("label length", len(hello.label), 0, LABEL_CHARACTERS_MAX)


def _check_measured(request: Measured) -> None:
    """Check that reported metrics are finite, non-negative and limited in number, since they are published."""
    _within("operations:", len(request.operations), 0, _OPERATIONS_MAX)
    for times in request.operations:
        _within("buckets:", len(times.counts), _BUCKETS, _BUCKETS)
        for count in (*times.counts, times.failed):
            _within("count", count, 0, _NUMBER_MAX)
        _check_seconds(times.seconds)
    counters: MountCounters = request.counters
    for number in (counters.read_bytes, counters.written_bytes, counters.dirty_bytes, counters.resident_bytes):
        _within("bytes:", number, 0, _NUMBER_MAX)
    lookups = (counters.inode_hits, counters.inode_misses, counters.block_hits, counters.block_misses)
    for number in (counters.waiting_calls, counters.connections, *lookups, counters.disk_hits, counters.disk_misses):
        _within("count", number, 0, _NUMBER_MAX)
    journal = (counters.journal_bytes, counters.journal_waits, counters.replayed_records, counters.unreplayed_journals)
    for number in (
        counters.disk_bytes,
        counters.disk_errors,
        counters.warmed_bytes,
        counters.worker_restarts,
        counters.native_reads,
        counters.returned_reads,
        *journal,
    ):
        _within("count", number, 0, _NUMBER_MAX)
    _check_seconds(counters.cpu_s)


def _check_map(request: MapReads | MapNeighbors | MapShards | ReportReads) -> None:
    if not isinstance(request, ReportReads):
        _within("inode", request.number, 0, _NUMBER_MAX)
    if isinstance(request, MapReads | MapShards):
        _within("offset", request.offset, 0, FILE_BYTES_MAX)
    if isinstance(request, MapReads):
        _within("length", request.length, 1, MAP_BYTES_MAX)
    if isinstance(request, MapReads | MapNeighbors):
        _within("bytes of the holder:", len(request.holder), 0, HOLDER_BYTES)
    else:
        _within("bytes:", request.bytes_read, 0, _REPORTED_BYTES_MAX)


def _check_spans(request: Spans) -> None:
    """Check the number and size of spans, which the daemon exports on the mount's behalf."""
    _within("spans:", len(request.spans), 0, SPANS_MAX)
    _within("dropped", request.dropped, 0, _NUMBER_MAX)
    for span in request.spans:
        _within("trace id length", len(span.trace), TRACE_BYTES, TRACE_BYTES)
        _within("span id length", len(span.id), SPAN_BYTES, SPAN_BYTES)
        _within("parent span id length", len(span.parent or span.id), SPAN_BYTES, SPAN_BYTES)
        _within("kind", span.kind, SpanKind.INTERNAL, SpanKind.CLIENT)
        _within("time", span.begun_ns, 0, _NUMBER_MAX)
        _within("time", span.ended_ns, 0, _NUMBER_MAX)
        _within("facts:", len(span.facts), 0, _FACTS_MAX)
        for text in (span.name, span.failure, *span.facts, *map(str, span.facts.values())):
            _within("characters:", len(text), 0, _SPAN_CHARACTERS_MAX)


def _check_seconds(seconds: float) -> None:
    if not 0.0 <= seconds < math.inf:
        raise BadRequest(f"{seconds} is not a valid duration")


def _check_batch(batch: Batch) -> None:
    _check_numbered(batch)
    if isinstance(batch, MarkedBatch):
        _check_session(batch.owner or bytes(_SESSION_BYTES))
        _within("partition", batch.partition, 0, PARTITIONS_END - 1)
        _within("position", batch.position, 0, _NUMBER_MAX)
        _within("request", batch.last_step + 1, 1, _NUMBER_MAX)
    _within("changes:", len(batch.changes), 0 if batch.files else 1, BATCH_CHANGES_MAX)
    _within("preceding batches:", len(batch.after), 0, SEGMENT_WRITES_MAX)
    for number in (batch.last_step, *batch.after):
        _within("request", number, 1, _NUMBER_MAX)
    for number in batch.after:
        _within("preceding request", number, 1, batch.request)
    _within("changes:", len(batch.operations), 0, 2 * BATCH_CHANGES_MAX)
    for operation, _ in batch.changes:
        check_operation(operation)
    for stamp in (batch.stamp, *(stamp for _, stamp in batch.changes)):
        if not stamp or not _TIME_LEAST <= stamp <= _TIME_MAX:
            raise BadRequest(f"{stamp} is not a valid stamp for a batch")


def _check_numbered(request: Mutate | Store | Batch) -> None:
    _within("request", request.request, 1, _NUMBER_MAX)
    _within("answered", request.answered, 0, _NUMBER_MAX)


def check_operation(operation: Mutation | MakeNodes) -> None:  # noqa: C901, PLR0912, PLR0915 - one case per change
    """Check that every number and length in a mutation is in range. Raises BadRequest."""
    match operation:
        case MakeNode():
            _check_make(operation)
        case MakeNodes():
            _within("parts:", len(operation.parts), 1, 2 * BATCH_CHANGES_MAX)
            for part, stamp in operation.parts:
                _within("stamp", stamp, _TIME_LEAST, _TIME_MAX)
                check_operation(part)
        case SetAttributes():
            _check_attributes(operation)
        case Link(number=number, parent=parent, name=name):
            _within("inode", number, 0, _NUMBER_MAX)
            _check_entry(parent, name)
        case RemovePartitionRoot(number=number) | RemovePartitionStub(number=number):
            _within("inode", number, 0, _NUMBER_MAX)
        case Unlink(parent=parent, name=name) | RemoveDirectory(parent=parent, name=name):
            _check_entry(parent, name)
        case Rename() | LeaveWhiteout():
            _check_entry(operation.parent, operation.name)
            _check_entry(operation.new_parent, operation.new_name)
            if isinstance(operation, LeaveWhiteout):
                _within("inode", operation.number, 0, _NUMBER_MAX)
                _within("uid", operation.uid, 0, _OWNER_MAX)
                _within("gid", operation.gid, 0, _OWNER_MAX)
        case SetXattr(number=number, name=name, value=value):
            _within("inode", number, 0, _NUMBER_MAX)
            _check_lengths(name, value)
        case RemoveXattr(number=number, name=name):
            _check_entry(number, name)
        case Allocate() | CloneRange() | MakeUnnamed() | ReleaseUnnamed() | ReplaceEntry():
            _check_file_operation(operation)
        case TakeNumbers(number=number, count=count):
            _within("inode", number, 0, _NUMBER_MAX)
            _within("inode number count", count, 1, INODE_NUMBERS_LENT_MAX)
        case TakeLease() | ReclaimLease() | ReturnLeases():
            _check_leases(operation)
        case PutLocks(number=number, held=held, waits=waits, wanted=wanted):
            _check_locks(number, [*held, *(wait.lock for wait in (*waits, wanted) if wait is not None)])
        case ReserveSpace(wanted=wanted):
            _within("bytes:", wanted, 0, GRANT_BYTES_MAX)
        case ReserveName(lease=lease, parent=parent, name=name):
            _within("lease", lease, 0, _NUMBER_MAX)
            _check_entry(parent, name)
        case RenewLocks():
            pass


def _check_locks(number: int, locks: list[FileLock]) -> None:
    _within("inode", number, 0, _NUMBER_MAX)
    _within("locks:", len(locks), 0, 2 * FILE_LOCKS_MAX)  # unlocking part of a range adds a lock
    for lock in locks:
        _within("lock owner", lock.owner, -_NUMBER_MAX - 1, _NUMBER_MAX)
        _within("lock start", lock.start, 0, END_OF_FILE - 1)
        _within("lock end", lock.end, lock.start + 1, END_OF_FILE)
        _within("pid", lock.pid, 0, _OWNER_MAX)


def _check_file_operation(operation: FileOperation) -> None:
    _within("inode", operation.number, 0, _NUMBER_MAX)
    if isinstance(operation, MakeUnnamed):
        owner = (operation.uid, operation.gid)
        _check_make(MakeNode(operation.parent, b"", operation.number, operation.mode, *owner, masked=operation.masked))
    if isinstance(operation, ReplaceEntry):
        _check_entry(operation.parent, operation.name)
        _within("extended attributes:", len(operation.xattrs), 0, _XATTRS_MAX)
        _check_lengths(*(field for pair in operation.xattrs for field in pair))
    if isinstance(operation, ReplaceOnCredit):
        _within("credit", operation.credit, 0, _NUMBER_MAX)
        _within("inode", operation.number, 1, _NUMBER_MAX)
    if isinstance(operation, Allocate | CloneRange):
        _within("offset", operation.offset, 0, _NUMBER_MAX)
        _within("length", operation.length, 1, _NUMBER_MAX)
    if isinstance(operation, CloneRange):
        _within("inode", operation.source, 0, _NUMBER_MAX)
        _within("offset", operation.source_offset, 0, _NUMBER_MAX)


def _check_leases(operation: TakeLease | ReclaimLease | ReturnLeases) -> None:
    if isinstance(operation, ReturnLeases):
        _within("leases:", len(operation.ids), 0, LEASE_IDS_MAX)
        return
    _within("inodes:", len(operation.numbers), 1, LEASE_INODES_MAX)
    if isinstance(operation, ReclaimLease):
        is_lending = bool(operation.first)
        _within("inode number count", operation.end - operation.first, is_lending, is_lending * INODE_NUMBERS_LENT_MAX)
    else:
        _within("inode number count", operation.count, 0, INODE_NUMBERS_LENT_MAX)
    for number in (operation.first, *operation.numbers):
        _within("inode", number, 0, _NUMBER_MAX)


def _check_entry(number: int, name: bytes) -> None:
    _within("inode", number, 0, _NUMBER_MAX)
    _check_lengths(name)


def _check_make(make: MakeNode) -> None:
    _check_entry(make.parent, make.name)
    _within("inode", make.number, 0, _NUMBER_MAX)
    _check_lengths(make.target)
    _within("mode", make.mode, 0, _MODE_MAX)
    _within("uid", make.uid, 0, _OWNER_MAX)
    _within("gid", make.gid, 0, _OWNER_MAX)
    _within("device", make.device, 0, _NUMBER_MAX)
    _within("masked permissions", make.masked, 0, _MASKED_MAX)


def _check_attributes(change: SetAttributes) -> None:
    _within("inode", change.number, 0, _NUMBER_MAX)
    _within("mode", change.mode, 0, _MODE_MAX)
    _within("uid", change.uid, 0, _OWNER_MAX)
    _within("gid", change.gid, 0, _OWNER_MAX)
    _within("atime", change.atime, _TIME_LEAST, _TIME_MAX)
    _within("mtime", change.mtime, _TIME_LEAST, _TIME_MAX)


def check_store(request: Store, length: int) -> None:
    """Check the ranges and inline data of a Store whose payload is `length` bytes.

    Raises:
        BadRequest: they are invalid.
        NamespaceRefusal: EFBIG.
    """
    _within("payload length", length, 0, SEGMENT_BYTES_MAX)
    _within("count of ranges, inline pieces and files", sum(map(_weight, request.files)), 0, 2 * SEGMENT_RANGES_MAX)
    _within("ranges:", sum(len(file.ranges) for file in request.files), 0, SEGMENT_RANGES_MAX)
    if request.append:
        _within("files in an append:", len(request.files), 1, 1)
    inline = sum(len(data) for file in request.files for _, data in file.inline)
    _within("inline data length", inline, 0, INLINE_BYTES_MAX)
    for file in request.files:
        check_file(file)
    _check_ranges([(at, size) for file in request.files for _, size, at in file.ranges], length)


def _weight(file: FileData) -> int:
    return 1 + len(file.ranges) + len(file.inline)


def check_file(file: FileData) -> None:
    """Check that the data stored to one file is in range. Raises BadRequest, NamespaceRefusal(EFBIG)."""
    _within("inode", file.number, 0, _NUMBER_MAX)
    _within("mtime", file.mtime, _TIME_LEAST, _TIME_MAX)
    _within("atime", file.atime, _TIME_LEAST, _TIME_MAX)
    pieces = [(offset, size) for offset, size, _ in file.ranges] + [(offset, len(data)) for offset, data in file.inline]
    for offset, size in pieces:
        if offset < 0 or size <= 0:
            raise BadRequest(f"invalid file range: {size} bytes at offset {offset}")
        if offset + size > FILE_BYTES_MAX:
            raise NamespaceRefusal(errno.EFBIG)


def _check_ranges(ranges: list[tuple[int, int]], length: int) -> None:
    """Check that ranges lie within the payload and do not overlap.

    A segment's live bytes are counted per range (invariant N3).
    """
    ranges.sort()
    for at, size in ranges:
        if at < 0 or at + size > length:
            raise BadRequest(f"a range of {size} bytes at offset {at} is outside the payload of {length} bytes")
    for (at, size), (following, _) in pairwise(ranges):
        if at + size > following:
            raise BadRequest(f"two ranges overlap at byte {following} of the payload")
