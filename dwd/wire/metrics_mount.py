"""The metrics of mounts, which their node shows: summed over all mounts of the node, and a few for each."""

from typing import Final

from dwd.wire.metric import OTHER, Label, counter, gauge, histogram

MOUNTS_MAX: Final = 64  # that have series of their own; what is beyond is in OTHER
OPERATIONS: Final = (
    *("create", "flush", "fsync", "fsyncdir", "getattr", "getxattr", "link", "listxattr", "lookup", "mkdir"),
    *("mknod", "open", "opendir", "read", "readdir", "readlink", "releasedir", "removexattr"),
    *("rename", "rmdir", "setattr", "setxattr", "statfs", "symlink", "unlink", "write"),
)
_OPERATION: Final = Label("operation", OPERATIONS)
_MOUNT: Final = Label("mount", most=MOUNTS_MAX + 1)

FUSE_SECONDS: Final = histogram(
    "dwfs_fuse_operation_duration_seconds",
    "How long requests of the kernel took, from when a mount began with them until it had the answer.",
    _OPERATION,
)
FUSE_ERRORS: Final = counter(
    "dwfs_fuse_operation_errors_total",
    "Requests of the kernel that failed; no such file, or not permitted, is an answer and no failure.",
    _OPERATION,
)
FUSE_READ: Final = counter("dwfs_fuse_read_bytes_total", "Bytes that mounts gave to read calls.")
FUSE_WRITTEN: Final = counter("dwfs_fuse_written_bytes_total", "Bytes that mounts took from write calls.")
CACHES: Final = ("inodes", "blocks", "disk")
CACHE_LOOKUPS: Final = counter(
    "dwfs_mount_cache_lookups_total",
    "Looks of mounts into what they remember: inodes, blocks of files around small reads, and their disk caches.",
    Label("cache", CACHES),
    Label("result", ("hit", "miss")),
)
MOUNT_OPERATIONS: Final = counter("dwfs_mount_operations_total", "Requests of the kernel that ended.", _MOUNT)
MOUNT_SECONDS: Final = counter("dwfs_mount_operation_seconds_total", "The time that they took.", _MOUNT)
MOUNT_ERRORS: Final = counter("dwfs_mount_operation_errors_total", "Those of them that failed.", _MOUNT)
MOUNT_DIRTY: Final = gauge("dwfs_mount_dirty_bytes", "Bytes written and not stored by the daemon yet.", _MOUNT)
MOUNT_WAITING: Final = gauge("dwfs_mount_waiting_calls", "Requests to the daemon without an answer yet.", _MOUNT)
MOUNT_CONNECTIONS: Final = counter("dwfs_mount_connections_total", "Connections made to the daemon.", _MOUNT)
MOUNT_CPU: Final = counter("dwfs_mount_cpu_seconds_total", "Processor time of the mount's process.", _MOUNT)
MOUNT_RESIDENT: Final = gauge("dwfs_mount_resident_memory_bytes", "Memory of the mount's process.", _MOUNT)
MOUNT_REPORTED: Final = gauge(
    "dwfs_mount_report_timestamp_seconds", f"When the mount told its figures last; {OTHER}: the oldest.", _MOUNT
)

MOUNT_METRICS: Final = (
    *(FUSE_SECONDS, FUSE_ERRORS, FUSE_READ, FUSE_WRITTEN, CACHE_LOOKUPS),
    *(MOUNT_OPERATIONS, MOUNT_SECONDS, MOUNT_ERRORS),
    *(MOUNT_DIRTY, MOUNT_WAITING, MOUNT_CONNECTIONS, MOUNT_CPU, MOUNT_RESIDENT, MOUNT_REPORTED),
)
