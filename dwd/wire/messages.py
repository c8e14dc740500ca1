"""Messages between a mount and its daemon: requests, replies, and what the daemon says unasked.

A request is what a client asks; what the log then says is a Command (dwd.namespace.commands). Every
mutation carries the session's request number, so that a retry after a lost reply is answered from
the outcome that was kept and not done again.
"""

from typing import TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.model.ids import Epoch, InodeNumber, LeaseId, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX
from dwd.model.trace import CONTEXT_BYTES, Span
from dwd.namespace.commands import (
    FileData,
    Link,
    MakeNode,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    TakeNumbers,
    Unlink,
)
from dwd.namespace.lease_commands import ReturnLeases, TakeLease
from dwd.namespace.outcomes import Done
from dwd.namespace.queries import Listed, ListedRow
from dwd.namespace.whiteouts import LeaveWhiteout
from dwd.wire.mount_figures import MountFigures, OperationTimes

PROTOCOL_VERSION = 1

Mutation: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | TakeNumbers
    | LeaveWhiteout
    | TakeLease
    | ReturnLeases
)


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The first message of a connection; a mount that comes back names the session that it had."""

    protocol: int
    session: SessionId
    label: str  # the mount point, for status
    next_request: RequestNumber  # requests below this one were sent, or never will be
    holding: tuple[InodeNumber, ...]  # orphans that it still holds
    takes_grants: bool = False  # it knows Granted
    takes_logged: bool = False  # it knows Logged
    takes_lasting: bool = False  # it knows Lasting and Stirred


class Lookup(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The inode under a name -> Found (with no inode when the name is free)."""

    parent: InodeNumber
    name: bytes


class GetInode(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """An inode by number -> Found."""

    number: InodeNumber


class ReadDirectory(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Entries behind a cookie (0: from the start) -> Entries.

    Cookies are at least 3: a mount uses 1 and 2 for . and .. itself.
    """

    number: InodeNumber
    cookie: int
    limit: int

    @property
    def entries_max(self) -> int:
        """How many it is given at most."""
        return max(1, min(self.limit, DIRECTORY_PAGE_ENTRIES_MAX))


class ReadHashes(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """The hashes of a directory's names that are not below `start` -> Hashes."""

    number: InodeNumber
    start: int


class GetXattr(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """An extended attribute -> Value; Failed with ENODATA when it is not set."""

    number: InodeNumber
    name: bytes


class ListXattrs(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The names of the extended attributes -> Names."""

    number: InodeNumber


class Read(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Bytes of a file -> Bytes, the bytes as payload; fewer only at the end of the file."""

    number: InodeNumber
    offset: int
    length: int


class VolumeSpace(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Room and files of the volume -> Space."""


class Mutate(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=9):
    """A change of the namespace -> Done, or Failed; a TakeLease -> Leased.

    The inode number of a MakeNode is one that the session was lent, or 0: the daemon's choice, as that of TakeNumbers
    and LeaveWhiteout.
    """

    request: RequestNumber
    answered: RequestNumber
    operation: Mutation
    stamp: int = 0  # ns since 1970: what files get for it; 0: the daemon's choice


class Store(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Bytes of files -> Stored. Ranges point into the payload (one segment); or all is inline and there is no payload.

    `durable`: answer only once it would survive a power cut, and everything before it.
    """

    request: RequestNumber
    answered: RequestNumber
    files: tuple[FileData, ...]
    durable: bool


class Barrier(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Answer once everything answered so far would survive a power cut -> Done."""


class Release(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """The mount no longer holds these orphans -> Done."""

    numbers: tuple[InodeNumber, ...]


class Goodbye(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """The mount ends: its session is closed -> Done."""


class Recalled(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """The answer to Recall: nothing is cached or unsent any more -> Done."""


class Measured(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """What a mount counts, said every Welcome.measure_s seconds -> Done."""

    operations: tuple[OperationTimes, ...]
    figures: MountFigures


class Traced(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """A request that is traced, in an envelope: what is not traced is said as if there were no traces.

    Only to a daemon whose Welcome wants to hear of traces. `context`: dwd.model.trace.
    """

    context: bytes
    request: msgspec.Raw


class Spans(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """What a mount has traced -> Acknowledged. `dropped`: how many it could not keep until now."""

    spans: tuple[Span, ...]
    dropped: int


class Renew(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Which of the session's leases stand -> Standing. Those hold for LEASE_TERM_S from when this was asked."""


class TracingWanted(msgspec.Struct, frozen=True, array_like=True):
    """What a mount is to trace: a share of its operations, and afterwards whatever was slow or failed."""

    rate: float  # 0 to 1
    slow_s: float


Request: TypeAlias = (
    Hello
    | Lookup
    | GetInode
    | ReadDirectory
    | GetXattr
    | ListXattrs
    | Read
    | VolumeSpace
    | Mutate
    | Store
    | Barrier
    | Release
    | Goodbye
    | Recalled
    | Measured
    | Spans
    | Renew
    | ReadHashes
)


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=32):
    """The daemon's answer to Hello.

    `exclusive`: no other mount changes this volume, so what is read may be cached until a Recall.
    `orphans`: inodes without a name that this session may hold; it answers with Release for those
    that it does not. `measure_s`: how often it is to say Measured; 0: a daemon of before there was such a thing.
    `tracing`: what it is to trace; None: nothing, and then it says neither Traced nor Spans.
    """

    protocol: int
    volume: VolumeId
    epoch: Epoch
    exclusive: bool
    orphans: tuple[InodeNumber, ...]
    available: int  # bytes that can be stored
    problems: tuple[str, ...] = ()  # some of those that status has now, cut in length
    measure_s: float = 0.0
    tracing: TracingWanted | None = None
    lends: bool = False  # it knows TakeNumbers and stamps, and answers each request behind all that came before it
    seed: int | None = None  # of name hashes, which order a directory
    leaves_whiteouts: bool = False  # it knows LeaveWhiteout
    leases: bool = False  # it knows TakeLease, ReturnLeases and Renew
    tells_hashes: bool = False  # it knows ReadHashes


class Found(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """An inode, or None: no such name, or no such inode."""

    inode: Inode | None
    read_only: bool = False  # said to a GetInode: its home is another region, to which changes are not sent


class Entries(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """A page of a directory; `complete` when nothing follows."""

    entries: tuple[Listed, ...]
    complete: bool


class EntryRows(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """How a daemon makes Entries: their inodes are rows of the store, which are encoded alike."""

    entries: list[ListedRow]
    complete: bool


class Hashes(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """The next of them, in order; `complete` when nothing follows, and only then may there be none."""

    hashes: tuple[int, ...]
    complete: bool
    seed: int  # a volume that joins regions takes theirs


class Value(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """The value of an extended attribute."""

    value: bytes


class Names(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """Names of extended attributes."""

    names: tuple[bytes, ...]


class Bytes(msgspec.Struct, frozen=True, array_like=True, tag=37):
    """The payload is the bytes."""


class Space(msgspec.Struct, frozen=True, array_like=True, tag=38):
    """Bytes of file data, at the volume's protection: all, and still free; and files."""

    total: int
    available: int
    inodes: int


class Changed(msgspec.Struct, frozen=True, array_like=True, tag=39):
    """The outcome of a Mutate."""

    done: Done


class Stored(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """The files of a Store as they are now (those that still exist), and the bytes that can still be stored."""

    inodes: tuple[Inode, ...]
    available: int


class Acknowledged(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """Done, with nothing to say."""


class Failed(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """The request was refused or failed; nothing changed. `number` is an errno."""

    code: str
    number: int
    message: str


class Leased(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """What was granted of a TakeLease (id 0: nothing), most of its inodes as they are now, and the numbers lent."""

    id: LeaseId
    numbers: tuple[InodeNumber, ...]
    inodes: tuple[Inode, ...]
    first: InodeNumber = InodeNumber(0)
    end: InodeNumber = InodeNumber(0)


class Standing(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """The session's leases: those that stand, and those that it is to return."""

    held: tuple[LeaseId, ...]
    recalled: tuple[LeaseId, ...]


class Lasting(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """As Found; and the daemon would say the same again until it says Stirred."""

    inode: Inode | None


_OfQueries: TypeAlias = Found | Lasting | Entries | Hashes | Value | Names | Bytes | Space | Standing
Reply: TypeAlias = Welcome | _OfQueries | Changed | Stored | Leased | Acknowledged | Failed


class Recall(msgspec.Struct, frozen=True, array_like=True, tag=64):
    """Another mount wants in: send what is dirty, cache only under leases from now on, then say Recalled."""


class Orphaned(msgspec.Struct, frozen=True, array_like=True, tag=65):
    """Another mount removed the last name of these: say Release for those that are not held."""

    numbers: tuple[InodeNumber, ...]


class Granted(msgspec.Struct, frozen=True, array_like=True, tag=66):
    """All other mounts have gone: as after a Welcome that says `exclusive`, until a Recall."""


class LeasesRecalled(msgspec.Struct, frozen=True, array_like=True, tag=67):
    """Somebody waits for these: send what was done under them, then ReturnLeases. It is said until they are gone."""

    ids: tuple[LeaseId, ...]


class Logged(msgspec.Struct, frozen=True, array_like=True, tag=68):
    """A Store at level Eventual is on the disk of the node that leads. It does not count yet: its answer will come."""

    request: RequestNumber


class Stirred(msgspec.Struct, frozen=True, array_like=True, tag=69):
    """What was Lasting is over."""


News: TypeAlias = Recall | Orphaned | Granted | LeasesRecalled  # what is about no call
Push: TypeAlias = News | Logged | Stirred

_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_traced_decoder: msgspec.msgpack.Decoder[Request | Traced] = msgspec.msgpack.Decoder(Request | Traced)
_answer_decoder: msgspec.msgpack.Decoder[Reply | Push] = msgspec.msgpack.Decoder(Reply | Push)


def encode_message(message: Request | Reply | EntryRows | Push) -> bytes:
    """The body of a frame."""
    return _encoder.encode(message)


def decode_request(body: bytes) -> Request:
    """Read a request.

    Raises:
        BadRequest: it is none.
    """
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a request: {error}") from error


def encode_traced(request: Request, context: bytes) -> bytes:
    """The body of a frame with a request that is traced."""
    return _encoder.encode(Traced(context, msgspec.Raw(_encoder.encode(request))))


def decode_traced(body: bytes) -> tuple[Request, bytes]:
    """Read a request, and the context that it came with; empty: it is not traced.

    Raises:
        BadRequest: it is none.
    """
    try:
        message = _traced_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a request: {error}") from error
    if not isinstance(message, Traced):
        return message, b""
    if len(message.context) != CONTEXT_BYTES:
        raise BadRequest(f"the context of a trace has {CONTEXT_BYTES} bytes")
    return decode_request(bytes(message.request)), message.context


def decode_answer(body: bytes) -> Reply | Push:
    """Read a reply or a push.

    Raises:
        BadRequest: it is neither.
    """
    try:
        return _answer_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a reply: {error}") from error
