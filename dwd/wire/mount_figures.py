"""What a mount counts, as it tells its daemon (messages.Measured)."""

import msgspec


class OperationTimes(msgspec.Struct, frozen=True, array_like=True):
    """How long one kind of request of the kernel took, since the mount began: how many fell into each bucket."""

    operation: str  # one of dwd.wire.metrics_mount.OPERATIONS
    counts: tuple[int, ...]  # by dwd.wire.metric.SECONDS_BOUNDS, and what took longer
    seconds: float  # all of them
    failed: int


class MountFigures(msgspec.Struct, frozen=True, array_like=True):
    """What else a mount knows of itself. Fields are only ever added."""

    read_bytes: int = 0
    written_bytes: int = 0
    dirty_bytes: int = 0
    waiting_calls: int = 0
    connections: int = 0
    cpu_s: float = 0.0
    resident_bytes: int = 0
    inode_hits: int = 0  # looked for among the inodes that it remembers, and found
    inode_misses: int = 0
    block_hits: int = 0  # the same of blocks of files
    block_misses: int = 0
    disk_hits: int = 0  # the same of reads in its disk cache
    disk_misses: int = 0
