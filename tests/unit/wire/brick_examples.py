"""Examples of the messages between a node and a remote brick."""

from dwd.model.ids import BrickId, InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId, ShardIndex
from dwd.statemachine.schema.commands import Unlink
from dwd.wire import brick_messages as brick
from dwd.wire import peer_messages as wire
from tests.unit.wire.region_examples import REGION_REQUESTS

OPERATION = wire.Forwarded(SessionId(b"s" * 16), RequestNumber(5), RequestNumber(4), Unlink(InodeNumber(2), b"\xff"))
REQUESTS: list[wire.PeerRequest] = [
    wire.Forward((OPERATION,)),
    wire.FetchSnapshot(b"id", 1 << 40),
    wire.ReleaseOrphans((InodeNumber(7), InodeNumber(8))),
    wire.AskStateHash(LogIndex(4096)),
    wire.JudgedState(LogIndex(4096), b"d" * 32, (NodeId(1), NodeId(5)), b"r" * 24),
    wire.AdminCall("node-ls", b"\x80"),
    wire.RenewRequest(b"csr"),
    wire.AuthorityRequest(),
    wire.JoinRequest(b"s" * 32, b"csr", "c", "10.0.0.3:7420", "eu", "a", "r1", witness=True),
    wire.FoundDamaged(((SegmentId(1 << 40 | 5), ShardIndex(2)), (SegmentId(7), ShardIndex(0)))),
    wire.AskAuthority(),
    wire.TakeAuthority(b"certificate", b"key"),
    wire.PrepareVersion(2),
    *REGION_REQUESTS,
]
SHARD_ADDRESS = (BrickId(3), b"u" * 16, SegmentId(1 << 40 | 5), ShardIndex(2))
BRICK_REQUESTS: list[brick.BrickRequest] = [
    brick.ProbeBrick(*SHARD_ADDRESS[:2]),
    brick.WriteShard(*SHARD_ADDRESS),
    brick.ReadShard(*SHARD_ADDRESS, 16384, 4096),
    brick.ReadBody(*SHARD_ADDRESS, 1 << 20),
    brick.VerifyShard(*SHARD_ADDRESS),
    brick.RemoveShard(*SHARD_ADDRESS),
    brick.ListShards(*SHARD_ADDRESS[:2]),
    brick.AskSpace(*SHARD_ADDRESS[:2]),
    brick.QuarantineShard(*SHARD_ADDRESS),
    brick.ListQuarantined(*SHARD_ADDRESS[:2]),
    brick.RestoreShard(*SHARD_ADDRESS, b"d" * 32),
    brick.AskTicketKey(),
]
BRICK_REPLIES: list[brick.BrickReply] = [
    wire.PeerDone(),
    wire.PeerFailed("brick-fault", 5, "broken"),
    brick.ShardBytes((1 << 64) - 1),
    brick.ShardNames(((SegmentId(1 << 40 | 5), ShardIndex(2)),), complete=True),
    brick.BrickSpaceReply(3, 2, 1),
    brick.ShardRestored(is_back=True),
    brick.TicketKey(b"k" * 32, 1.5, b"/data", {3: b"/brick/shards"}),
]
TRACED = (wire.encode_peer(REQUESTS[0]), brick.encode_brick(BRICK_REQUESTS[2]))
