"""The directory quotas of a volume, as cached by `State`."""

from collections.abc import Iterable
from typing import Final

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.records import QuotaRecord

PENDING: Final = 1 << 62  # with the directory's number, the id of a quota that this region has not begun to count


class QuotaTable:
    """An index of table g."""

    def __init__(self, quotas: Iterable[QuotaRecord]) -> None:
        self.by_id: Final[dict[int, QuotaRecord]] = {}
        self.by_directory: Final[dict[InodeNumber, int]] = {}
        self.scanning: Final[set[int]] = set()
        self.pending: Final[set[int]] = set()
        for quota in quotas:
            self.put(quota)

    def of_directory(self, number: InodeNumber) -> QuotaRecord | None:
        """Return the quota of a directory itself, or None."""
        return self.by_id.get(self.by_directory.get(number, 0))

    def put(self, quota: QuotaRecord) -> None:
        """Add or replace a quota."""
        self.by_id[quota.id] = quota
        self.by_directory[quota.directory] = quota.id
        (self.scanning.add if quota.unscanned else self.scanning.discard)(quota.id)
        if quota.id & PENDING:
            self.pending.add(quota.id)

    def remove(self, project: int) -> None:
        """Remove a quota, which must exist."""
        del self.by_directory[self.by_id.pop(project).directory]
        self.scanning.discard(project)
        self.pending.discard(project)
