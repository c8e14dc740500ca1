"""A distinct type for each kind of identifier, so that they cannot be mixed up."""

from typing import Final, NewType

VolumeId = NewType("VolumeId", bytes)  # 16 random bytes, chosen when the volume is created
NodeId = NewType("NodeId", int)  # 1-based; a Raft member
BrickId = NewType("BrickId", int)  # 1-based within a volume; never reused
SegmentId = NewType("SegmentId", int)  # epoch in the high bits: see segment_id()
ShardIndex = NewType("ShardIndex", int)  # 0-based position among a segment's k+m shards
InodeNumber = NewType("InodeNumber", int)  # bucket in the high bits: see inode_number()
SessionId = NewType("SessionId", bytes)  # 16 random bytes, chosen by a mount
RequestNumber = NewType("RequestNumber", int)  # increases by one within a session
LogIndex = NewType("LogIndex", int)  # 1-based; 0 is "before the first entry"
LeaseId = NewType("LeaseId", int)  # the log index at which the lease was granted
Term = NewType("Term", int)  # 0 is "before the first election"
Epoch = NewType("Epoch", int)  # counts the starts of a volume's daemon

ROOT: Final = InodeNumber(1)
EVERY_INODE: Final = InodeNumber((1 << 63) - 1)  # higher than any real inode number
NO_LEASE: Final = LeaseId(0)
NO_BRICK: Final = BrickId(0)  # in a segment's brick list: the shard was never placed

BRICKS_PER_NODE_MAX: Final = 999  # refuse; a lifetime limit, because ids are never reused
_BRICKS_OF_A_NODE: Final = 1000
_INODE_COUNTER_BITS: Final = 47
_SEGMENT_COUNTER_BITS: Final = 40


def brick_range(node: NodeId) -> range:
    """Return the brick ids that a node may assign: 3001, 3002, ... for node 3, and 1, 2, ... for node 1.

    The ranges are disjoint, so nodes assign ids without coordination.
    """
    base = 0 if node == 1 else node * _BRICKS_OF_A_NODE
    return range(base + 1, base + BRICKS_PER_NODE_MAX + 1)


def inode_number(bucket: int, counter: int) -> InodeNumber:
    """Combine a bucket (16 bits) and a counter (47 bits). A bucket is the unit of metadata partitioning."""
    return InodeNumber(bucket << _INODE_COUNTER_BITS | counter)


def inode_bucket(number: InodeNumber) -> int:
    """Return the bucket from which an inode number was allocated."""
    return number >> _INODE_COUNTER_BITS


def segment_id(epoch: Epoch, counter: int) -> SegmentId:
    """Combine an epoch (24 bits) and a counter (40 bits).

    A segment from an earlier epoch that no record references can never be committed, so its shards can be garbage
    collected without coordination.
    """
    return SegmentId(epoch << _SEGMENT_COUNTER_BITS | counter)


def segment_epoch(segment: SegmentId) -> Epoch:
    """Return the epoch in which a segment id was allocated. For a partition's segment, see dwd.model.partition_ids."""
    return Epoch(segment >> _SEGMENT_COUNTER_BITS)
