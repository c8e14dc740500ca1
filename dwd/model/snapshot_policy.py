"""The policy for taking Raft snapshots."""

import attrs

from dwd.model.limits import LOG_TRAILING_ENTRIES
from dwd.model.units import MIB


@attrs.frozen
class SnapshotPolicy:
    """Thresholds at which a replica snapshots its state so the log can be truncated. Any one triggers it."""

    entries: int = 100_000  # entries applied since the last snapshot
    bytes: int = 64 * MIB  # command bytes since the last snapshot
    age_s: float = 86_400.0  # time since the last snapshot, if anything was applied
    trailing: int = LOG_TRAILING_ENTRIES  # entries before a snapshot that stay in the log
