"""Headings and displayed values for admin responses.

Field names and values are released JSON identifiers and cannot change, so text output has labels of its own. A field
that is not listed here is shown under its name, with spaces for underscores.
"""

from typing import Final

# Keys are "field", or "Struct.field" where the meaning depends on the response.
_LABELS: Final = {
    "UsageReport.age_s": "age of the data",
    "UsageReport.as_of": "data as of",
    "UsageReport.largest": "largest subdirectories",
    "UsageReport.more": "further subdirectories",
    "achieved_percent": "achieved %",
    "availability_percent": "availability %",
    "budget_left_percent": "budget left %",
    "budget_spent_percent": "budget spent %",
    "coverage_percent": "data coverage %",
    "downtime_s": "downtime",
    "latency_percent": "within threshold %",
    "target_percent": "target %",
    "SloSettingsReport.latency_ms": "latency threshold (ms)",
    "answered_by": "reported by",
    "arrived": "changes received",
    "arrived_in_time": "received within target",
    "at_fallback": "at fallback protection",
    "authority": "CA",
    "away": "awaiting offline bricks",
    "balancing": "left to rebalance",
    "began_to_listen": "started listening",
    "begun": "rotation started",
    "by_margin": "degraded, by remaining redundancy",
    "bytes_done": "done",
    "bytes_left": "remaining",
    "bytes_total": "total",
    "changing": "membership changing",
    "clock_lag_s": "clock lag",
    "closed": "frozen",
    "compared_seconds": "since last comparison",
    "data_modified": "data as of",
    "evidence": "reason",
    "AssessmentReport.evidence": "evidence",
    "ControlRow.evidence": "evidence",
    "nvd_imported": "NVD records imported",
    "nvd_modified": "NVD data modified",
    "nvd_records": "NVD records",
    "fips_provider": "FIPS provider",
    "nist_approved": "NIST-approved",
    "exposed": "data at risk",
    "fail_on": "severity threshold",
    "fails_over": "auto failover",
    "fate": "impact",
    "foreground": "foreground I/O",
    "forwards": "forwards writes",
    "held": "used",
    "here": "local",
    "home": "primary",
    "hurried": "started manually",
    "in_time_share": "share within target",
    "lag_seconds": "lag",
    "least": "minimum to move",
    "leaving": "on ejected bricks",
    "left_out": "not compared",
    "limit_bytes": "byte limit",
    "limit_inodes": "inode limit",
    "margin": "remaining redundancy",
    "concentrated": "concentrated in one failure domain",
    "mended": "shards repaired",
    "mending": "awaiting repair",
    "now": "mode for new data",
    "operations_most": "operations limit per second",
    "pin_seconds": "snapshots pinned for",
    "pause_s": "longest pause (s)",
    "protection_now": "protection for new data",
    "rate": "rate per second",
    "rate_is": "rate source",
    "rate_most": "configured limit",
    "rpo_seconds": "RPO",
    "rto_seconds": "RTO",
    "rpo_target_seconds": "RPO target",
    "volume_rpo_seconds": "RPO of the real volume",
    "rto_target_seconds": "RTO target",
    "recovery_seconds": "recovery time",
    "seconds": "duration",
    "seconds_left": "time remaining",
    "some": "examples",
    "standing": "admin state",
    "uncompared": "comparison error",
    "under_way": "in progress",
    "uptime_s": "uptime",
    "waits": "waiting for",
    "wal_bytes": "WAL size",
    "wanted": "target mode",
    "zero_margin": "without redundancy",
    "AuthorityReport.other": "other trusted CA",
    "BrickRow.metadata": "metadata mirror",
    "HealReport.rate": "current limit",
    "RegionRow.limits": "limits (MiB/s)",
    "HealthFinding.evidence": "evidence",
    "MountStatus.label": "mount point",
    "OkToStopReport.left": "voters remaining",
    "OkToStopReport.needed": "quorum",
    "ScrubReport.margin": "time to spare",
    "SegmentPlacementRow.margin": "redundancy",
}
_VALUES: Final = {
    ("state", "whole"): "healthy",
    ("state", "away"): "offline",
    ("subject", "data folder"): "data directory",
    ("subject", "authority"): "certificate authority",
    ("fate", "zero-margin"): "no redundancy",
}

# Columns that only --wide shows.
_WIDE: Final = {
    "PastAction": {"kind", "group"},
    "PlannedAction": {"kind", "group"},
    "AlertRow": {"nodes", "acknowledged", "notified"},
    "ReceiverRow": {"to", "group_wait", "repeat"},
    "BrickRow": {"domain", "held", "metadata", "since"},
    "BackupRow": {"volume", "signer"},
    "ConversionProgress": {"started", "files", "files_total"},
    "HealthRow": {"since"},
    "JobRow": {"node"},
    "NodeRow": {"region", "zone", "rack", "since"},
    "RegionRow": {
        "addresses", "limit", "limits", "arrived", "arrived_in_time", "in_time_share", "loss", "one_way",
        "compared_seconds", "left_out", "applied", "out_of_sync",
    },
}  # fmt: skip
# Fields that hold sentences, lists or structs. Without --wide they are printed below their row, unless empty.
_NOTES: Final = frozenset({
    "AlertRow.comment",
    "PastAction.reason", "PlannedAction.reason",
    "advice", "detail", "differing_paths", "evidence", "kept", "muted_until", "problem", "remedy", "some", "summary",
    "uncompared", "waits", "winner", "ConflictBranch.files", "CveException.reason", "operator_duty",
})  # fmt: skip


def label(struct: type, field: str) -> str:
    """Return the heading for a field of a response."""
    return _LABELS.get(f"{struct.__name__}.{field}") or _LABELS.get(field) or field.replace("_", " ")


def shown_value(field: str, value: str) -> str:
    """Return the text for the value of a field."""
    return _VALUES.get((field, value), value)


def is_wide(struct: type, field: str) -> bool:
    """Return whether a column is shown only with --wide."""
    return field in _WIDE.get(struct.__name__, ())


def is_note(struct: type, field: str) -> bool:
    """Return whether a field is printed below its row instead of in a column."""
    return field in _NOTES or f"{struct.__name__}.{field}" in _NOTES
