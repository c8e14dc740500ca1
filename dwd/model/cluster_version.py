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
NEWEST: Final = 6

_FEATURES: Final = {
    SHARED_FILES: (
        "cluster-wide file locks",
        "atomic appends across mounts",
        "fallocate and hole punching",
        "file clones",
        "O_TMPFILE",
        "snapshots",
        "schedules",
    ),
    NETWORK_ACCESS: ("the HTTP gateway", "directory quotas", "bricks in S3"),
    SECURITY: ("the audit log", "retention and legal holds", "compliance profiles"),
    LEASES_WITH_REGIONS: ("caching in volumes with regions", "joining the extents of fragmented files"),
    PARTITIONS: ("metadata partitions",),
}


def features_after(version: int) -> tuple[str, ...]:
    """Return the features that a volume gains when it is raised from `version` to the newest version."""
    return tuple(name for since, names in _FEATURES.items() if since > version for name in names)


def check_supported(who: str, supports: int, version: int) -> None:
    """Raise ProtocolMismatch if a node that supports versions up to `supports` cannot run at `version`."""
    if supports < version:
        raise ProtocolMismatch(
            f"{who} supports cluster versions up to {supports}, but the cluster requires version {version}; "
            "upgrade dwd on that node"
        )


def require(version: int, since: int, features: str) -> None:
    """Raise UpgradeBlocked if a volume at `version` does not have features that version `since` introduced."""
    if version < since:
        raise UpgradeBlocked(f"{features} require cluster version {since}; run `dwd upgrade finalize` first")
