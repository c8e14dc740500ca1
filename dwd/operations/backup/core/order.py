"""The order in which the backups of a target were taken.

Ids are times, so they give that order only while the clock never goes back. A backup that finds a later id than its own
therefore ends an epoch: it marks each backup of the current epoch with the empty file backups/ID.N.epoch. Backups sort
by epoch and then by id. Those without a mark come last, including any that an earlier release adds. One listing
gives the order, even if manifests are damaged or archived.
"""

import math
import re
from collections.abc import Iterable
from typing import Final

from dwd.operations.backup.core.manifest import BACKUP_ID

SKEW_S: Final = 300  # by which the clocks of two hosts may differ
EPOCH_MARK: Final = re.compile(rf"backups/({BACKUP_ID.pattern})\.([0-9]{{1,18}})\.epoch")
_MANIFEST: Final = re.compile(rf"backups/({BACKUP_ID.pattern})\.json")


def is_future(created: float, now: float) -> bool:
    """Return whether a date shows that a clock was or is wrong."""
    return created > now + SKEW_S


class BackupOrder:
    """The backups among the names of a target's files."""

    def __init__(self, names: Iterable[str]) -> None:
        self._epochs: dict[str, int] = {}
        ids = []
        for name in names:
            if found := _MANIFEST.fullmatch(name):
                ids.append(found[1])
            elif found := EPOCH_MARK.fullmatch(name):  # concurrent backups may have written two
                self._epochs[found[1]] = min(int(found[2]), self._epochs.get(found[1], int(found[2])))
        self.ids: list[str] = sorted(ids, key=lambda backup: (self._epochs.get(backup, math.inf), backup))
        self.current = [backup for backup in self.ids if backup not in self._epochs]

    def marks_before(self, backup: str) -> list[str]:
        """Return the files that make a new backup the last. Writing only the first few does not change the order."""
        if not self.current or self.current[-1] < backup:
            return []
        epoch = max(self._epochs.values(), default=0) + 1
        return [f"backups/{earlier}.{epoch}.epoch" for earlier in self.current]
