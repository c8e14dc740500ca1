"""Mount metrics, exported by the node: totals over all its mounts, and a few per-mount series."""

from typing import Final

from dwd.wire.metric import OTHER, Label, counter, gauge, histogram

MOUNTS_MAX: Final = 64  # mounts with their own series; the rest are aggregated under OTHER
OPERATIONS: Final = (
    *("create", "flush", "fsync", "fsyncdir", "getattr", "getxattr", "link", "listxattr", "lookup", "mkdir"),
    *("mknod", "open", "opendir", "read", "readdir", "readlink", "releasedir", "removexattr"),
    *("rename", "rmdir", "setattr", "setxattr", "statfs", "symlink", "unlink", "write"),
    *("copy_file_range", "fallocate", "flock", "getlk", "lseek", "setlk", "syncfs"),
)
# A gateway's requests, which have no series of their own here. A bulk request takes as long as its data needs.
GATEWAY_REQUEST: Final = "http"
GATEWAY_BULK_REQUEST: Final = "http_bulk"
GATEWAY_OPERATIONS: Final = (GATEWAY_REQUEST, GATEWAY_BULK_REQUEST)
_OPERATION: Final = Label("operation", OPERATIONS)
_MOUNT: Final = Label("mount", most=MOUNTS_MAX + 1)

FUSE_SECONDS: Final = histogram(
    "dwfs_fuse_operation_duration_seconds",
    "Latency of FUSE requests, from when the mount starts handling one until its reply is ready.",
    _OPERATION,
)
FUSE_ERRORS: Final = counter(
    "dwfs_fuse_operation_errors_total",
    "FUSE requests that failed. Ordinary results such as 'no such file' or 'permission denied' are not counted.",
    _OPERATION,
)
FUSE_READ: Final = counter("dwfs_fuse_read_bytes_total", "Bytes read through mounts.")
FUSE_WRITTEN: Final = counter("dwfs_fuse_written_bytes_total", "Bytes written through mounts.")
CACHES: Final = ("inodes", "blocks", "disk")
CACHE_LOOKUPS: Final = counter(
    "dwfs_mount_cache_lookups_total",
    "Lookups in the mounts' inode cache, block cache (for small reads) and disk cache.",
    Label("cache", CACHES),
    Label("result", ("hit", "miss")),
)
MOUNT_OPERATIONS: Final = counter("dwfs_mount_operations_total", "FUSE requests completed by the mount.", _MOUNT)
MOUNT_SECONDS: Final = counter(
    "dwfs_mount_operation_seconds_total", "Total time the mount spent on FUSE requests.", _MOUNT
)
MOUNT_ERRORS: Final = counter("dwfs_mount_operation_errors_total", "FUSE requests that failed on the mount.", _MOUNT)
MOUNT_TASK_FAILURES: Final = counter(
    "dwfs_mount_task_failures_total", "Failed attempts of the mount's background tasks. Its log names them.", _MOUNT
)
MOUNT_NATIVE_READS: Final = counter("dwfs_mount_native_reads_total", "Reads that native threads have answered.", _MOUNT)
MOUNT_RETURNED_READS: Final = counter(
    "dwfs_mount_returned_reads_total", "Native reads that failed or were slow, and were repeated in Python.", _MOUNT
)
MOUNT_RESTARTS: Final = counter(
    "dwfs_mount_worker_restarts_total", "Workers of the mount that have died and been replaced.", _MOUNT
)
MOUNT_DIRTY: Final = gauge(
    "dwfs_mount_dirty_bytes", "Bytes written to the mount but not yet stored by the daemon.", _MOUNT
)
MOUNT_WAITING: Final = gauge(
    "dwfs_mount_waiting_calls", "Requests from the mount to the daemon that are awaiting a reply.", _MOUNT
)
MOUNT_CONNECTIONS: Final = counter(
    "dwfs_mount_connections_total", "Connections the mount has made to the daemon.", _MOUNT
)
MOUNT_CPU: Final = counter("dwfs_mount_cpu_seconds_total", "CPU time used by the mount process.", _MOUNT)
MOUNT_RESIDENT: Final = gauge("dwfs_mount_resident_memory_bytes", "Resident memory of the mount process.", _MOUNT)
MOUNT_DISK_BYTES: Final = gauge("dwfs_mount_disk_cache_bytes", "File data in the mount's disk cache.", _MOUNT)
MOUNT_DISK_ERRORS: Final = counter(
    "dwfs_mount_disk_cache_errors_total",
    "Failed or timed-out I/O and damaged entries in the mount's disk cache.",
    _MOUNT,
)
MOUNT_WARMED: Final = counter(
    "dwfs_mount_warmup_bytes_total", "Bytes that `dwfs warmup` has fetched into the mount's disk cache.", _MOUNT
)
MOUNT_JOURNAL: Final = gauge(
    "dwfs_mount_journal_bytes", "Records in the mount's local journal that may not be durable in the volume.", _MOUNT
)
MOUNT_JOURNAL_WAITS: Final = counter(
    "dwfs_mount_journal_waits_total", "Times that the mount's local journal was full or unavailable.", _MOUNT
)
MOUNT_REPLAYED: Final = counter(
    "dwfs_mount_journal_replayed_records_total", "Records of earlier processes that the mount has applied.", _MOUNT
)
MOUNT_REPORTED: Final = gauge(
    "dwfs_mount_report_timestamp_seconds",
    f"Time of the mount's last metrics report; for mount={OTHER}, the oldest such time.",
    _MOUNT,
)

MOUNT_METRICS: Final = (
    *(FUSE_SECONDS, FUSE_ERRORS, FUSE_READ, FUSE_WRITTEN, CACHE_LOOKUPS),
    *(MOUNT_OPERATIONS, MOUNT_SECONDS, MOUNT_ERRORS, MOUNT_TASK_FAILURES),
    *(MOUNT_DIRTY, MOUNT_WAITING, MOUNT_CONNECTIONS, MOUNT_CPU, MOUNT_RESIDENT, MOUNT_REPORTED),
    *(
        MOUNT_DISK_BYTES,
        MOUNT_DISK_ERRORS,
        MOUNT_WARMED,
        MOUNT_JOURNAL,
        MOUNT_JOURNAL_WAITS,
        MOUNT_REPLAYED,
        MOUNT_RESTARTS,
        MOUNT_NATIVE_READS,
        MOUNT_RETURNED_READS,
    ),
)
