"""The policy for taking Raft snapshots."""

from typing import Final

import attrs

from dwd.model.limits import LOG_TRAILING_ENTRIES
from dwd.model.units import MIB

_EARLY_SHARE: Final = 1 / 8  # of a threshold
_EARLY_INTERVAL_S: Final = 180.0
_EARLY_TIME_SHARE: Final = 0.01  # of the time, at most, goes to early snapshots


@attrs.frozen
class SnapshotPolicy:
    """Thresholds at which a replica snapshots its state so the log can be truncated. Any one triggers it."""

    entries: int = 100_000  # entries applied since the last snapshot
    bytes: int = 64 * MIB  # command bytes since the last snapshot
    age_s: float = 86_400.0  # time since the last snapshot, if anything was applied
    trailing: int = LOG_TRAILING_ENTRIES  # entries before a snapshot that stay in the log
    trailing_bytes: int = 32 * MIB  # their total size, at most

    def is_due(self, entries: float, size: float, age_s: float, duration_s: float) -> bool:
        """Return whether the log has grown enough since the last snapshot, which took `duration_s`.

        The log is kept in memory until a snapshot, so one that is cheap is taken early.
        """
        share = _EARLY_SHARE if age_s >= max(_EARLY_INTERVAL_S, duration_s / _EARLY_TIME_SHARE) else 1
        return entries >= share * self.entries or size >= share * self.bytes or age_s >= self.age_s
