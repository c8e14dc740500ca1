"""The metrics that a mount reports to its daemon (see `Measured` in dwd.wire.messages)."""

import msgspec


class OperationTimes(msgspec.Struct, frozen=True, array_like=True):
    """The latency histogram of one FUSE operation since the mount started."""

    operation: str  # one of dwd.wire.metrics_mount.OPERATIONS
    counts: tuple[int, ...]  # one per bucket of dwd.wire.metric.SECONDS_BOUNDS, plus an overflow bucket
    seconds: float  # total time
    failed: int


class MountCounters(msgspec.Struct, frozen=True, array_like=True):
    """A mount's other counters and gauges. Fields may be added but never removed."""

    read_bytes: int = 0
    written_bytes: int = 0
    dirty_bytes: int = 0
    waiting_calls: int = 0
    connections: int = 0
    cpu_s: float = 0.0
    resident_bytes: int = 0
    inode_hits: int = 0  # inode cache
    inode_misses: int = 0
    block_hits: int = 0  # block cache
    block_misses: int = 0
    disk_hits: int = 0  # disk cache
    disk_misses: int = 0
    unstored_incidents: int = 0  # of unapplied changes, which the volume does not have yet
    task_failures: int = 0  # failed attempts of all background tasks
    disk_bytes: int = 0  # of data in the disk cache
    disk_errors: int = 0
    warmed_bytes: int = 0
    worker_restarts: int = 0  # after crashes; reloads do not count
    restarted_s_ago: int = 0
    has_journal: bool = False  # it keeps a local journal, or should
    is_journal_unavailable: bool = False
    journal_bytes: int = 0  # of the records that are not known to be durable in the volume
    journal_waits: int = 0
    replayed_records: int = 0
    unreplayed_journals: int = 0
    native_reads: int = 0
    returned_reads: int = 0  # that native threads gave back
    has_unreachable_nodes: bool = False
