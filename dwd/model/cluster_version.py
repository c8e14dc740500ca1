"""Cluster versions. A volume uses only the log commands and rows of its version, which never decreases."""

from typing import Final

from dwd.model.errors import ProtocolMismatch, UpgradeBlocked

BASELINE: Final = 1  # a volume without a version row
SHARED_FILES: Final = 2  # cluster-wide locks, atomic appends, fallocate, clones and unnamed files
DATA_PROTECTION: Final = 2  # snapshots, the documents that store schedules, and portable conflict names
NETWORK_ACCESS: Final = 3  # content versions and ReplaceEntry, which the HTTP gateway needs, and directory quotas
EXTERNAL_STORAGE: Final = 3  # bucket bricks, and the log in PostgreSQL
SECURITY: Final = 4  # encryption, compression, the audit log, retention and compliance profiles
LEASES_WITH_REGIONS: Final = 5  # inode leases in a volume that has regions
DIRECTORY_PREFETCH: Final = 5  # TryReadDirectory
JOINED_EXTENTS: Final = 5  # Relocate joins adjacent extents
PARTITIONS: Final = 6  # metadata partitions and their groups
RETURNING_MOUNTS: Final = 7  # suspended sessions, and the replay of changes after a lease was lost
TRASH: Final = 7  # the trash, and ListSnapshots
SPACE_GRANTS: Final = 7  # ReserveSpace
LEAVING_REGIONS: Final = 7  # DissolveRegionGroup, and snapshots and partitions in a volume that was a region
ASSEMBLED_FILES: Final = 7  # MakeUnmetered and ReplaceOnCredit
GROWING_DOWNLOADS: Final = 7  # FindOldData
ALERT_FORMATS: Final = 7  # the format of an alert receiver, which earlier releases ignore
ALERT_SHARES: Final = 7  # the total of an alert rule, which earlier releases ignore
UNCOPIED_REALMS: Final = 7  # a forced promotion dissolves a nested realm whose first full resync is unfinished
RESTORED_REALMS: Final = 7  # a dissolved active-active realm is copied when it turns out to exist
TREE_PREFETCH: Final = 7  # ReadTree and ReadNeighbors
COMBINED_CHANGES: Final = 7  # MakeNodes
SHARED_DIRECTORIES: Final = 7  # ShareDirectory, ReserveName and GetAccess
MANY_HOSTS: Final = 7  # sessions that survive a takeover
SCOPED_TOKENS: Final = 7  # OpenScopedSession and Confine
LARGE_CLUSTERS: Final = 7  # more than 64 nodes, and fewer heartbeats to idle learners
WRITE_FENCES: Final = 7  # SetFence, CheckFences and ReportWriters
LOCATED_READS: Final = 7  # Locate, OpenReader and ReadLocated
FINGERPRINTS: Final = 7  # GetFingerprints
COMBINED_FEATURES: Final = 7  # snapshots, seals, quotas, file operations and buckets in a volume with regions
AUDITED_MOUNTS: Final = 7  # Access and Identify
SPANNING_FEATURES: Final = 7  # write barriers, and snapshots, quotas and seals that span groups
QUORUM_SPACE: Final = 7  # AskMetadataSpace
DEGRADED_WRITES: Final = 7  # UpdateFailoverFence and AskFailoverFence
UPLOAD_POLICIES: Final = 8  # an upload takes over the protection policy of the file that it replaces
CLOCK_ERAS: Final = 8  # the hybrid clock of regions begins a new era after it was far ahead
TRASH_RECOUNTS: Final = 8  # RecountTrash
TERM_MARKS: Final = 8  # each leader logs a random id, by which old copies of a cluster or region are recognized
LOCAL_JOURNALS: Final = 8  # MarkJournal, MarkedBatch, ClaimJournal and GetJournalKey
DATA_CERTIFICATES: Final = 8  # GetDataCertificate
MAPPED_READS: Final = 8  # MapReads, MapNeighbors, ReportReads and AskTicketKey
BRICK_INDEX: Final = 8  # the index from bricks to segments, and repair, scrub and sweep on each node
BOUNDED_COMMANDS: Final = 8  # tombstones, ReapTombstones, the index of saved rows and ReviewSavedRows
RESUMED_FILES: Final = 8  # TransferPart
NEWEST: Final = 8

# What each version enables, for `dwd upgrade status` and the upgrade guide. Run scripts/reference after a change.
FEATURES: Final = {
    SHARED_FILES: (
        "cluster-wide file locks",
        "atomic appends across mounts",
        "fallocate and hole punching",
        "SEEK_HOLE",
        "file clones",
        "O_TMPFILE",
        "overlayfs upper layers in a cluster",
        "snapshots",
        "schedules",
        "users",
        "alert rules and receivers",
        "portable names for conflict copies",
    ),
    NETWORK_ACCESS: ("the HTTP gateway", "directory quotas", "bricks in S3", "the log in PostgreSQL"),
    SECURITY: (
        "encryption and compression",
        "the audit log",
        "the role auditor",
        "retention and legal holds",
        "compliance profiles",
    ),
    LEASES_WITH_REGIONS: ("caching in volumes with regions", "joining the extents of fragmented files"),
    PARTITIONS: ("metadata partitions",),
    RETURNING_MOUNTS: (
        "mounts that resume after a long outage",
        "space grants",
        "the trash",
        ".snapshots directories",
        "more than 64 nodes",
        "scoped tokens",
        "audited mounts",
        "mounts on standbys",
        "disk caches that survive a remount",
        "leaving a group of regions",
        "snapshots, retention and quotas with regions or groups",
        "buckets, replicated users, compliance profiles, fallocate, O_TMPFILE and conditional writes with regions",
        "degraded writes",
        "write fences for imports",
        "multipart uploads that count once against a quota",
        "downloads of files that are being appended to",
        "alert receivers with --format, and PagerDuty",
        "alert thresholds as a percentage of a total",
    ),
    UPLOAD_POLICIES: (
        "local journals, which keep closed files when a mount fails",
        "native reads",
        "repair, scrub and health without scans of the volume",
        "limits of background work that apply to the cluster",
        "exact free space with a trash that shares data",
        "uploads that keep a file's protection mode",
        "regions that recover from a wrong clock",
        "detection of old copies of a region or of most nodes",
        "truncation in constant time, and snapshot deletion without a scan",
        "full resyncs that resume within a file",
    ),
}


def features_after(version: int) -> tuple[str, ...]:
    """Return the features that a volume gains when it is raised from `version` to the newest version."""
    return tuple(name for since, names in FEATURES.items() if since > version for name in names)


def check_supported(node_name: str, supports: int, version: int) -> None:
    """Raise ProtocolMismatch if a node that supports versions up to `supports` cannot run at `version`."""
    if supports < version:
        raise ProtocolMismatch(
            f"{node_name} supports cluster versions up to {supports}, but the cluster requires version {version}; "
            "upgrade dwd on that node"
        )


def require(version: int, since: int, features: str) -> None:
    """Raise UpgradeBlocked if a volume at `version` does not have features that version `since` introduced."""
    if version < since:
        raise UpgradeBlocked(f"{features} require cluster version {since}; run `dwd upgrade finalize` first")
