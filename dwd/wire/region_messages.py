"""Messages between regions: how one joins, what it fetches from another, and what they tell each other of all.

Rules: JOIN has JoinRegion, for who has a token and is not known yet; REGION has the others, for a node that showed a
certificate of a region that is. A region that lacks something asks for it; nobody is sent anything unasked. Tags and
the order of fields are a format, and share the numbers of peer_messages.py.
"""

from typing import Final, TypeAlias

import msgspec

from dwd.codec.memory import Buffer
from dwd.codec.packing import pack, unpack
from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.limits import PEER_BODY_BYTES_MAX, SEGMENT_BYTES_MAX
from dwd.model.region import NO_REGION, RealmId, RegionId, Seen
from dwd.model.units import KIB
from dwd.namespace.commands import FileData, Shipped
from dwd.namespace.comparing import Look, Moment
from dwd.namespace.merkle import Span, Subtree
from dwd.namespace.missing import Origin
from dwd.namespace.outcomes import Outcome
from dwd.namespace.region_commands import Ballot, PutRealm, PutRegion
from dwd.namespace.sync_messages import Begun, Copied, Portion, Wanted
from dwd.wire.messages import Mutation

FEED_ROWS_MAX: Final = 1024  # of one answer: it is cut there
FEED_BYTES_MAX: Final = 1 << 20  # likewise
FEED_WAIT_S_MAX: Final = 30.0  # refuse
PACKED_SINCE: Final = 5  # version of the protocol
PACKED_AT_ONCE_BYTES: Final = 32 * KIB  # more is packed and unpacked in a thread
REGION_BODY_BYTES_MAX: Final = SEGMENT_BYTES_MAX + (1 << 20)  # drop the connection; of a question, or a change


class JoinRegion(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """Another cluster wants to be a region -> RegionAccepted. Asked again by the same, it is the same region."""

    secret: bytes  # of the token
    volume: VolumeId
    name: str  # empty: it is to be given one
    addresses: tuple[str, ...]  # where its nodes listen
    authority: bytes  # PEM
    witness: bool = False  # it is to vote, and to have no data


class AskFeed(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The commands that the other region took behind `after` -> Feed, at once or when there are some."""

    after: LogIndex
    wait: float  # seconds, at most
    rate: int = 0  # bytes a second that the answer may come at; 0: no bound. As in all that ask for much
    origin: RegionId = NO_REGION  # of a witness: the commands that it keeps of this region, which may be lost
    stream: int = 0  # questions of one stream get what follows the answer before, whatever `after` says; 0: of none


class FetchSegment(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """The bytes of the segment that a command of the feed names -> SegmentBytes, the bytes as payload."""

    index: LogIndex  # of that command
    rate: int = 0
    exact: bool = False  # who asks can do without some; an older region gets what stands in their place


class AskRegions(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """What the sending region knows of all, and wants to know of the other -> KnownRegions."""

    regions: tuple[PutRegion, ...]
    coming: tuple[LogIndex, int] | None = None  # it takes a whole sync up to that index, and lacks about so many bytes
    awaits_cut: bool = False  # so the other is to say once more how much it has seen (dwd.namespace.cuts)


class TellAcked(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """The sending region has the other's feed up to here, durably: it is not kept for it any more -> PeerDone."""

    index: LogIndex
    homes: tuple[tuple[RealmId, int, RegionId], ...] = ()  # realms that others have taken over: epoch, and home
    passes: bool = False  # it knows that what follows a passable command may count (dwd.namespace.passing)


class BeginSync(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Open a snapshot of the other region's state, in the place of any that was open for us -> SyncBegun."""

    cut: bool = False  # its active-active realms are to be copied: as far as they are settled (dwd.namespace.cuts)


class AskSync(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """A question about that snapshot -> SyncAnswer. May be asked again."""

    sync: int
    wanted: Wanted
    rate: int = 0
    weigh: Copied | None = None  # it is to be said, too, how many bytes the whole sync has to bring beside these


class FetchFiles(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """Ranges of files, each at its place -> SegmentBytes, the bytes as payload."""

    files: tuple[FileData, ...]
    length: int
    rate: int = 0
    moment: LogIndex | None = None  # of the other's log (dwd.namespace.missing); None: an older region gets them as now
    origin: Origin | None = None  # the moment is of a third region's log


class CloseRealm(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """The sending region is about to take a realm over that the other is the home of -> RealmClosed."""

    realm: RealmId
    epoch: int


class ChangeThere(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """A change that a mount of the sending region asks for -> ChangedThere. Sent again, it happens once."""

    session: SessionId  # of the mount
    request: RequestNumber
    answered: RequestNumber
    operation: Mutation


class StoreThere(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """Bytes of files, likewise; ranges point into `data` -> ChangedThere."""

    session: SessionId
    request: RequestNumber
    answered: RequestNumber
    files: tuple[FileData, ...]
    data: bytes


class AskWord(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """The sending region is the home of realms that fail over: does the other stand by it? -> Word."""

    realms: tuple[tuple[RealmId, int], ...]  # each with its epoch; none: is there a way to it at all?


class AskVote(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """The sending region would take the place of a home -> Vote."""

    ballot: Ballot
    trial: bool  # only ask whether it would have it


class PackedRequest(msgspec.Struct, frozen=True, array_like=True, tag=28):
    """Another request, made smaller -> as that one."""

    packed: bytes  # dwd.codec.packing


class AskSessions(msgspec.Struct, frozen=True, array_like=True, tag=29):
    """Whose mounts changed something in the sending region: which are still there -> SessionsThere."""

    sessions: tuple[SessionId, ...]
    orphans: tuple[InodeNumber, ...] = ()  # of the sending region: which of them may such mounts still write to


class AskDigests(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """What the realms of the other region come to -> RealmDigests; refused unless both have the same changes.

    Only regions of protocols 6 and 7 ask it.
    """

    position: Seen  # of the sending region (dwd.namespace.comparing)


class ConfirmRead(msgspec.Struct, frozen=True, array_like=True, tag=31):
    """Somebody reads in a realm of level Strong -> ReadConfirmed; refused unless the other knows the same home."""

    realm: RealmId
    epoch: int
    home: RegionId


class BeginComparing(msgspec.Struct, frozen=True, array_like=True, tag=58):
    """As BeginSync, for questions about the tree of the realms that the other is the home of -> ComparingBegun."""


class AskSubtrees(msgspec.Struct, frozen=True, array_like=True, tag=59):
    """A question about that tree, or about that of a whole sync -> Subtrees. May be asked again."""

    snapshot: int  # the number of the comparison, or of the sync
    spans: tuple[Span, ...]  # none: that was all
    rate: int = 0
    single_home: bool = False  # of the tree without the realms that SyncBegun has named as merging


class AskLeaves(msgspec.Struct, frozen=True, array_like=True, tag=60):
    """Some inodes as they are when the other region has all that the sending one has of them -> Leaves."""

    numbers: tuple[InodeNumber, ...]
    position: Seen  # of the sending region
    with_paths: bool = False


class RegionAccepted(msgspec.Struct, frozen=True, array_like=True, tag=44):
    """What a new region must know."""

    region: RegionId  # which one it is
    group: bytes
    seed: int  # of name hashes
    regions: tuple[PutRegion, ...]  # all, itself included
    realms: tuple[PutRealm, ...]


class Feed(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """Commands in the order of that region's log. What follows them there is counted."""

    entries: tuple[Shipped, ...]
    upto: LogIndex  # that is all there was up to here
    more: int  # commands
    more_bytes: int  # of the data that those name, and of themselves
    torn: bool = False  # what follows `after` was dropped: a whole sync must come
    awaited: bool = False  # somebody waits until these are there: say so at once
    everywhere: LogIndex = LogIndex(0)  # what all regions with data have of it
    after: LogIndex | None = None  # where it begins; None: where it was asked for
    window: int = 1  # so many questions of the stream may wait there at once
    along: tuple[tuple[LogIndex, bytes], ...] = ()  # the bytes of some of the segments, by the index of their commands


class SegmentBytes(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """The payload is the bytes; `checksum` is their XXH3-64."""

    checksum: int
    lacking: tuple[tuple[int, int], ...] | None = None  # (offset, length) in it that cannot be given; None: not said
    is_lost: bool = False  # all of that is missing there, too


class KnownRegions(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """All regions, as the answering one knows them."""

    regions: tuple[PutRegion, ...]
    used: int | None = None  # bytes of files that it has; None: it is older
    turn: int = 0  # its own among those that have to copy (dwd.namespace.cuts); 0: it has not, or is older


class SyncBegun(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """A whole sync has begun."""

    sync: int
    begun: Begun


class RealmClosed(msgspec.Struct, frozen=True, array_like=True, tag=50):
    """Nothing is changed in it there any more; all that was lies before this index."""

    upto: LogIndex


class ChangedThere(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """What it came to. Whoever has the outbox up to `upto` has it."""

    outcome: Outcome
    upto: LogIndex


class Word(msgspec.Struct, frozen=True, array_like=True, tag=52):
    """Whom the other stands by in each realm, and in which epoch; what it cannot promise now is not there."""

    realms: tuple[tuple[RealmId, int, RegionId], ...]


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=53):
    """Whether it has it."""

    objection: str  # empty: it has
    epoch: int  # the latest that the other knows of


class SyncAnswer(msgspec.Struct, frozen=True, array_like=True, tag=49):
    """What was asked for."""

    portion: Portion
    weight: int = 0  # about so many, if that was asked


class PackedReply(msgspec.Struct, frozen=True, array_like=True, tag=54):
    """Another reply, and its payload behind it, made smaller."""

    body: int  # bytes of the reply
    packed: bytes  # dwd.codec.packing


class SessionsThere(msgspec.Struct, frozen=True, array_like=True, tag=55):
    """Those of them that are."""

    sessions: tuple[SessionId, ...]
    held: tuple[InodeNumber, ...] = ()  # of the orphans: those that are orphans there, too, and not reaped
    named: tuple[InodeNumber, ...] = ()  # those that have a name there still


class RealmDigests(msgspec.Struct, frozen=True, array_like=True, tag=56):
    """Of each that it is the home of."""

    digests: tuple[tuple[RealmId, bytes], ...]


class ReadConfirmed(msgspec.Struct, frozen=True, array_like=True, tag=57):
    """All regions that count have that realm's changes in the other's outbox up to here; 0: it takes none."""

    upto: LogIndex


class ComparingBegun(msgspec.Struct, frozen=True, array_like=True, tag=61):
    """A snapshot is open."""

    comparison: int
    version: int  # of what its digests are made of (dwd.namespace.merkle)
    moment: Moment
    lasts: tuple[InodeNumber, ...]  # the highest inode of those that each region has made


class Subtrees(msgspec.Struct, frozen=True, array_like=True, tag=62):
    """One for each span that was asked for."""

    subtrees: tuple[Subtree, ...]


class Leaves(msgspec.Struct, frozen=True, array_like=True, tag=63):
    """What was asked for."""

    look: Look


RegionRequest: TypeAlias = (
    AskFeed
    | FetchSegment
    | AskRegions
    | TellAcked
    | BeginSync
    | AskSync
    | FetchFiles
    | CloseRealm
    | ChangeThere
    | StoreThere
    | AskWord
    | AskVote
    | AskSessions
    | AskDigests
    | ConfirmRead
    | BeginComparing
    | AskSubtrees
    | AskLeaves
)
RegionReply: TypeAlias = (
    Feed
    | SegmentBytes
    | KnownRegions
    | SyncBegun
    | SyncAnswer
    | RealmClosed
    | ChangedThere
    | Word
    | Vote
    | SessionsThere
    | RealmDigests
    | ReadConfirmed
    | ComparingBegun
    | Subtrees
    | Leaves
)

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final[msgspec.msgpack.Decoder[RegionRequest | PackedRequest]] = msgspec.msgpack.Decoder(
    RegionRequest | PackedRequest
)


def decode_region_request(body: bytes) -> RegionRequest | PackedRequest:
    """Read what another region asks: nothing else is decoded for it. Raises BadRequest: it is none."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"not a request of a region: {error}") from error


def pack_request(body: bytes) -> PackedRequest | None:
    """A request of which this is the body; None: it is to be sent as it is."""
    packed = pack(body)
    return None if packed is None else PackedRequest(packed)


def unpack_request(request: PackedRequest) -> RegionRequest:
    """What was packed. Raises BadRequest: it is nothing of the kind, or too large."""
    found = decode_region_request(unpack(request.packed, REGION_BODY_BYTES_MAX))
    if isinstance(found, PackedRequest):
        raise BadRequest("packed twice")
    return found


def pack_reply(body: bytes, payload: Buffer) -> bytes | None:
    """The body of a reply that stands for this one and its payload; None: they are to be sent as they are."""
    packed = pack(b"".join((body, payload)) if payload else body)
    if packed is None:
        return None
    reply = _encoder.encode(PackedReply(len(body), packed))
    return reply if len(reply) <= PEER_BODY_BYTES_MAX else None  # a payload may be longer than a body


def unpack_reply(reply: PackedReply) -> tuple[bytes, bytes]:
    """Body and payload of what was packed. Raises BadRequest: it is nothing of the kind, or too large."""
    both = unpack(reply.packed, PEER_BODY_BYTES_MAX + SEGMENT_BYTES_MAX)
    return both[: reply.body], both[reply.body :]
