"""Examples of the commands and messages that came with the brick index."""

from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.statemachine.schema import repair_commands as commands
from dwd.wire import brick_messages as brick
from dwd.wire.peer_messages import FoundUnreferenced, SweepBrick

SEGMENT = Segment(1, 1 << 40 | 13, Protection(1, 2), 100, 100, (1, 0, 0), b"d" * 32, Protection(4, 2))
OPERATIONS = (
    commands.IndexSegments(),
    commands.MigrateSegments(((SEGMENT.id, SEGMENT.bricks, (1, 2, 0)), (7, (1,), (2,)))),
    commands.UpdateShardQueues(
        tuple(commands.QueueChange(queue, 3, 2, 9, b"\5", True) for queue in commands.ShardQueue)
    ),
)
PEER_REQUESTS = (SweepBrick(3, at_once=True), FoundUnreferenced(((3, SEGMENT.id, 2),)))
BRICK_REQUESTS = (
    brick.ListShardsFrom(3, b"u" * 16, 200),
    brick.RemoveShards(3, b"u" * 16, ((SEGMENT.id, 2),)),
    brick.AskTraffic(3, b"u" * 16),
    brick.PrepareShard(3, b"u" * 16, SEGMENT, 1, (0,)),
)
BRICK_REPLIES = (brick.TrafficReply(1 << 40, 7), brick.ShardPrepared(is_ready=True))
