"""What the log says: commands, with everything chosen that apply() must not choose (D3).

A command is logged and replayed; a request (dwd.wire.messages) is what a client asks. The tags and
the order of fields are a format: add at the end, never change (docs/FORMATS.md).
"""

from typing import TypeAlias

import msgspec

from dwd.model.authority import RotationStage
from dwd.model.cluster import NodeStanding, ReadLevel
from dwd.model.ids import BrickId, InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.region import RegionId, Seen
from dwd.model.segment import Segment
from dwd.model.topology import Standing
from dwd.namespace.lease_commands import OfLeases
from dwd.namespace.records import ConversionState
from dwd.namespace.region_commands import (
    AboutRegions,
    Confirm,
    Contest,
    Cut,
    PutRealm,
    SettleConflict,
)
from dwd.namespace.whiteouts import LeaveWhiteout


class MakeNode(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    """Create a file, directory, link or special file under a free name.

    `masked`: the permissions that the maker's umask took from the mode. A parent with a default list gives them back,
    for there the umask does not count. Whoever does not know this field gives fewer permissions, never more.
    """

    parent: InodeNumber
    name: bytes
    number: InodeNumber
    mode: int
    uid: int
    gid: int
    device: int = 0
    target: bytes = b""
    masked: int = 0


class Link(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Give a file another name."""

    number: InodeNumber
    parent: InodeNumber
    name: bytes


class Unlink(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Remove the name of anything but a directory."""

    parent: InodeNumber
    name: bytes


class RemoveDirectory(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Remove an empty directory."""

    parent: InodeNumber
    name: bytes


class Rename(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Move a name; `exchange` swaps two, `replace` says whether the target may exist."""

    parent: InodeNumber
    name: bytes
    new_parent: InodeNumber
    new_name: bytes
    replace: bool = True
    exchange: bool = False


class SetAttributes(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Change what is not None. `privileged`: the caller's writes keep setuid and setgid."""

    number: InodeNumber
    mode: int | None = None
    uid: int | None = None
    gid: int | None = None
    size: int | None = None
    atime: int | None = None
    mtime: int | None = None
    privileged: bool = False


class SetXattr(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Set an extended attribute; `create` and `replace` as XATTR_CREATE and XATTR_REPLACE."""

    number: InodeNumber
    name: bytes
    value: bytes
    create: bool = False
    replace: bool = False


class RemoveXattr(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Remove an extended attribute."""

    number: InodeNumber
    name: bytes


class FileData(msgspec.Struct, frozen=True, array_like=True):
    """What one file gains in a StoreData: bytes in the segment, bytes right here, and late attributes."""

    number: InodeNumber
    ranges: tuple[tuple[int, int, int], ...] = ()  # (file offset, length, offset in the segment)
    inline: tuple[tuple[int, bytes], ...] = ()  # (file offset, bytes)
    mtime: int | None = None
    atime: int | None = None


class StoreData(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """File bytes that are durable on bricks, or that ride along inline (D2). Files that are gone are passed over."""

    segment: Segment | None
    files: tuple[FileData, ...]


class Relocation(msgspec.Struct, frozen=True, array_like=True):
    """An extent whose bytes were copied to a new place; void if it changed since `changed`."""

    number: InodeNumber
    offset: int
    length: int
    changed: int  # of the extent when it was read
    at: int  # in the new segment


class Relocate(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Point extents at a segment that the compactor or the inline mover has written."""

    segment: Segment
    moves: tuple[Relocation, ...]


class Reap(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Delete inodes that have no name and that nobody holds, a bounded number of extents at a time."""

    numbers: tuple[InodeNumber, ...]


class ForgetSegments(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Drop the records of dead segments whose shards are removed."""

    segments: tuple[SegmentId, ...]


class OpenSession(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """A mount appears, or one that is open comes back at a node; what it did is remembered until CloseSession."""

    session: SessionId
    label: str
    node: NodeId = NodeId(0)  # that it hangs on; 0: of before there were several
    daemon: bool = False  # it is the node's own: it holds no orphans, and no grace ends it


class CloseSession(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """A mount is gone for good."""

    session: SessionId


class OpenEpoch(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """A daemon starts: the outcome's value is an epoch that no other start has."""

    node: NodeId = NodeId(0)  # 0: of before there were several


class MakeVolume(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """The first command of a volume: its root directory and the seed of its name hashes."""

    seed: int
    uid: int
    gid: int
    mode: int


class SetProtection(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """Hand a protection down to one file or directory; void for one with a policy of its own. No time changes."""

    number: InodeNumber
    protection: Protection | None  # None: the volume's
    changed: LogIndex = LogIndex(0)  # void if it changed since: it may be elsewhere by now. 0: whatever it is


class SetPolicy(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """Set a protection on a directory or file itself; None takes its policy away, and it has its parent's again."""

    number: InodeNumber
    protection: Protection | None
    reverts: bool = False  # it goes back to what was set before: what stands there now is not to be gone back to


class Rehouse(msgspec.Struct, frozen=True, array_like=True, tag=19):
    """Shards of a segment are on other bricks now; refused when its bricks are no longer `old`."""

    segment: SegmentId
    old: tuple[BrickId, ...]
    new: tuple[BrickId, ...]


class PutBrick(msgspec.Struct, frozen=True, array_like=True, tag=20):
    """Register a brick, or say something else of it; one that is removed stays so. See fences.py on `seen`."""

    id: BrickId
    uuid: bytes
    node: NodeId
    weight: float
    standing: Standing
    domain: str
    note: str
    seen: LogIndex | None = None


class PutConversion(msgspec.Struct, frozen=True, array_like=True, tag=21):
    """Begin a conversion, or say something else of one that was `seen` (fences.py)."""

    number: InodeNumber
    protection: Protection | None
    previous: Protection | None
    state: ConversionState
    seen: LogIndex | None = None


class DropConversion(msgspec.Struct, frozen=True, array_like=True, tag=22):
    """A conversion or an arrival is done, if it is the one that was `seen` (fences.py); that none is there is fine."""

    number: InodeNumber
    seen: LogIndex | None = None


class NoteScrub(msgspec.Struct, frozen=True, array_like=True, tag=23):
    """How far the scrub has come."""

    started: int  # ns since 1970
    cursor: SegmentId
    finished: int  # ns since 1970; 0: it is under way
    segments: int
    bytes: int
    damaged: int


class PutNode(msgspec.Struct, frozen=True, array_like=True, tag=24):
    """Register the first node, or say something else of one; one that is removed stays so. See fences.py on `seen`."""

    id: NodeId
    name: str
    address: str
    region: str
    zone: str
    rack: str
    standing: NodeStanding
    witness: bool
    seen: LogIndex | None = None


class PutToken(msgspec.Struct, frozen=True, array_like=True, tag=25):
    """Let one node join with a secret; tokens that have expired are forgotten."""

    hash: bytes  # blake3 of the secret
    expires: int  # ns since 1970


class UseToken(msgspec.Struct, frozen=True, array_like=True, tag=26):
    """A node joins: the outcome's value is its id. Asked again by the same key, it is the same id."""

    hash: bytes
    name: str
    address: str
    region: str
    zone: str
    rack: str
    witness: bool
    key: bytes  # blake3 of the public key that the node will prove itself with


class SetReadLevel(msgspec.Struct, frozen=True, array_like=True, tag=27):
    """Say how fresh reads of these must be; those that are gone are passed over. No time changes."""

    numbers: tuple[InodeNumber, ...]
    level: ReadLevel | None  # None: the volume's


class SetVolumeReadLevel(msgspec.Struct, frozen=True, array_like=True, tag=28):
    """Say how fresh reads must be of what has no level of its own."""

    level: ReadLevel


class BeginRotation(msgspec.Struct, frozen=True, array_like=True, tag=29):
    """Another authority is to sign the nodes' certificates; its key is with all of `nodes`, and never in the log."""

    old: bytes  # PEM, certificates
    new: bytes
    nodes: tuple[NodeId, ...]  # void if one is present that is not among them
    seen: LogIndex  # of the authority's record (fences.py)


class AdvanceRotation(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """Every node has done what the stage before was for; void if that was not what was `seen` (fences.py)."""

    stage: RotationStage
    seen: LogIndex


class TakeNumbers(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """A session is lent inode numbers to use in rising order, in place of those that it had left. Value: the first."""

    number: InodeNumber  # the first
    count: int


# What users see, and what is therefore written to the outbox and applied by other regions.
Shippable: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | StoreData
    | PutRealm
    | Confirm
    | SettleConflict
)


class Shipped(msgspec.Struct, frozen=True, array_like=True):
    """One command of another region, as its outbox has it; the segment of a StoreData is one of ours."""

    index: LogIndex  # of that region's log
    time: int  # ns since 1970: likewise
    operation: Shippable
    seen: Seen = ()  # what that region had of the others: only in active-active realms
    meant: tuple[InodeNumber, ...] | None = None  # where its names led there; None: of a realm that has a home
    passable: bool = False  # what follows may count without its bytes: see passing.py


class Replicate(msgspec.Struct, frozen=True, array_like=True, tag=35):
    """Apply what a region shipped, up to `upto` of its outbox; void if we are not at `after`. Value: where we are."""

    region: RegionId
    after: LogIndex
    entries: tuple[Shipped, ...]
    upto: LogIndex
    everywhere: LogIndex = LogIndex(0)  # what all regions with data have of it: a witness keeps nothing up to there
    says_passable: bool = False  # an older daemon logs every entry as one that is not


class Transfer(msgspec.Struct, frozen=True, array_like=True, tag=36):
    """Rows of a whole sync, put as another region has them. From the first to the last, its realms stand still."""

    region: RegionId
    upto: LogIndex  # of that region's log: when it had them so
    through: InodeNumber = InodeNumber(0)  # every inode up to this one is as of `upto` now; EVERY_INODE: it is done
    inodes: tuple[Inode, ...] = ()  # what is ours of them stays ours: protection and read level
    entries: tuple[tuple[InodeNumber, bytes, InodeNumber], ...] = ()  # (parent, name, inode; 0: no such name any more)
    xattrs: tuple[tuple[InodeNumber, bytes, bytes | None], ...] = ()  # None: it has none of this name now
    removed: tuple[InodeNumber, ...] = ()  # inodes that are no more
    holes: tuple[tuple[InodeNumber, int, int], ...] = ()  # (file, start, end): cut out before the data is laid
    data: StoreData | None = None  # in a segment of ours
    realms: tuple[PutRealm, ...] = ()  # in the first and the last: all that it knows
    seen: Seen = ()  # in the first and the last: what that region had of others
    contests: tuple[Contest, ...] = ()  # of `inodes`
    cut: Cut | None = None  # in the first and the last of a copy of active-active realms


OfRegions: TypeAlias = Replicate | Transfer | AboutRegions
Operation: TypeAlias = (
    MakeNode
    | Link
    | Unlink
    | RemoveDirectory
    | Rename
    | SetAttributes
    | SetXattr
    | RemoveXattr
    | StoreData
    | Relocate
    | Reap
    | ForgetSegments
    | OpenSession
    | CloseSession
    | OpenEpoch
    | MakeVolume
    | SetProtection
    | SetPolicy
    | Rehouse
    | PutBrick
    | PutConversion
    | DropConversion
    | NoteScrub
    | PutNode
    | PutToken
    | UseToken
    | SetReadLevel
    | SetVolumeReadLevel
    | BeginRotation
    | AdvanceRotation
    | TakeNumbers
    | LeaveWhiteout
    | OfLeases
    | OfRegions
)


class Command(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An operation with its time, and the request that it answers (session b"" for the daemon's own)."""

    time: int  # ns since 1970, chosen by the leader; never goes back within a log
    operation: Operation
    session: SessionId = SessionId(b"")
    request: RequestNumber = RequestNumber(0)
    answered: RequestNumber = RequestNumber(0)  # the session has seen every outcome up to here
    stamp: int = 0  # ns since 1970: what files get for it, where a mount has shown that already; 0: `time`


encode_command = msgspec.msgpack.Encoder().encode
decode_command = msgspec.msgpack.Decoder(Command).decode
