"""One example of each message between regions."""

from typing import Final

from dwd.model.identity import Identity, Role
from dwd.model.ids import InodeNumber, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.region import RealmId, RegionAdminState, RegionId
from dwd.model.user import User
from dwd.statemachine.geo.comparison import LeafSample, ReplicationPosition
from dwd.statemachine.geo.merkle import Leaf
from dwd.statemachine.geo.resync_messages import FileCopy, Listing, ResyncPage, ResyncQuery, ResyncSnapshot
from dwd.statemachine.schema.commands import FileData, Shipped, Unlink
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import Ballot, PutRealm, PutRegion
from dwd.wire import region_messages as wire
from dwd.wire.peer_messages import PeerReply, PeerRequest

_ROOT: Final = InodeNumber(1)
_VOLUME: Final = VolumeId(b"w" * 16)
_REGION: Final = PutRegion(RegionId(2), "b", ("10.1.0.1:7420",), _VOLUME, b"authority", RegionAdminState.ACTIVE)
_REALM: Final = PutRealm(RealmId(0), _ROOT, RegionId(1), 1)
_INODE: Final = Inode(LogIndex(5), InodeNumber(2), 0o100644, 1, 3, 4, 5, 6, 7, parent=_ROOT)
_QUERY: Final = ResyncQuery(
    region=RegionId(2),
    realms=(RealmId(0),),
    roots=(),
    names=True,
    position=(_ROOT, 0),
    until=InodeNumber(9),
    basis=((RegionId(1), LogIndex(3)),),
    copied=LogIndex(4),
    send_in_full=(_ROOT,),
)
_PAGE: Final = ResyncPage(
    (InodeNumber(3), 0),
    (_ROOT,),
    (FileCopy(_INODE, ((b"user.x", b"y"),), ((0, 5, True),), 0, 5),),
    (Listing(_ROOT, ((b"n", InodeNumber(2)),), 0, 7),),
)
_POSITION: Final = ReplicationPosition(LogIndex(9), ((RegionId(1), LogIndex(3)),), (RealmId(0),))

REGION_REQUESTS: Final[list[PeerRequest]] = [
    wire.JoinRegion(b"s" * 32, _VOLUME, "b", ("10.1.0.1:7420",), b"authority", witness=True),
    wire.AskFeed(LogIndex(7), 10.0, 5, RegionId(3), 1 << 60),
    wire.FetchSegment(LogIndex(8)),
    wire.AskRegions((_REGION,)),
    wire.AcknowledgeFeed(LogIndex(9), ((RealmId(0), 3, RegionId(1)),)),
    wire.BeginSync(),
    wire.AskSync(1 << 60, _QUERY),
    wire.CloseRealm(RealmId(0), 1),
    wire.ForwardChange(SessionId(b"s" * 16), RequestNumber(5), RequestNumber(4), Unlink(_ROOT, b"n")),
    wire.StoreThere(SessionId(b"s" * 16), RequestNumber(6), RequestNumber(5), (FileData(_ROOT, ((0, 1, 0),)),), b"x"),
    wire.RenewPrimaryLease(((RealmId(0), 3),)),
    wire.AskVote(
        Ballot(RealmId(0), 4, RegionId(2), (3, RegionId(1)), LogIndex(7), (RegionId(1), RegionId(2))), trial=True
    ),
    wire.FetchFiles((FileData(InodeNumber(2), ((0, 5, 0),)),), 5),
    wire.PackedRequest(b"packed"),
    wire.AskSessions((SessionId(b"s" * 16),)),
    wire.AskDigests(((RegionId(1), LogIndex(3)),)),
    wire.ConfirmRead(RealmId(0), 3, RegionId(1)),
    wire.BeginComparing(),
    wire.AskSubtrees(1 << 60, ((InodeNumber(16), 1),)),
    wire.AskLeaves((_ROOT,), _POSITION.position, with_paths=True),
    wire.ReportProfiles(wire.Profiles(LogIndex(7), ("hipaa", "soc2"), ("hipaa",))),
    wire.EnableProfile("hipaa", dry_run=True),
    wire.MergeUsers((wire.UserCopy("A" * 10, User(Identity("ann", 1, 2, (), Role.USER), 3), (("part", 4),)),)),
    wire.ConfirmSeals(RealmId(0), 2, RegionId(1)),
    wire.UpdateFailoverFence(LogIndex(9), LogIndex(7)),
    wire.AskFailoverFence(RegionId(1)),
]
REGION_REPLIES: Final[list[PeerReply]] = [
    wire.RegionAccepted(RegionId(2), b"g" * 16, 7, (_REGION,), (_REALM,)),
    wire.Feed(
        (Shipped(LogIndex(8), 9, Unlink(_ROOT, b"\xff")),),
        LogIndex(8),
        3,
        4,
        everywhere=LogIndex(6),
        after=LogIndex(7),
        window=16,
        along=((LogIndex(8), b"x"),),
    ),
    wire.SegmentBytes((1 << 64) - 1),
    wire.KnownRegions((_REGION,)),
    wire.SyncBegun(1 << 60, ResyncSnapshot(LogIndex(9), (_REALM,))),
    wire.RealmFrozen(LogIndex(7)),
    wire.ForwardedChangeReply(Refused(17), LogIndex(7)),
    wire.SyncAnswer(_PAGE),
    wire.PrimaryLeaseReply(((RealmId(0), 3, RegionId(1)),)),
    wire.Vote("it has more of the last home", 3),
    wire.CompressedReply(3, b"packed"),
    wire.LiveSessionsReply((SessionId(b"s" * 16),)),
    wire.RealmDigests(((RealmId(0), b"d"),)),
    wire.ReadConfirmed(LogIndex(7)),
    wire.ComparisonStarted(1 << 60, 1, _POSITION, (InodeNumber(9),)),
    wire.Subtrees(((b"d", b""),)),
    wire.Leaves(LeafSample(_POSITION, (Leaf(_ROOT, LogIndex(5), 0o100000, RealmId(0), b"d", b"c"),), ((_ROOT, b"/"),))),
    wire.Profiles(LogIndex(7), ("soc2",)),
    wire.ProfileProblems((("problem", "remedy"),)),
    wire.UsersMerged(accepts=True, digest=b"d", problems=("problem",)),
    wire.FailoverFence(LogIndex(9), ((RealmId(0), 3),)),
]
