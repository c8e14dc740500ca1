"""The directory quotas of a volume, as cached by `State`."""

from collections.abc import Iterable
from typing import Final

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.records import QuotaRecord


class QuotaTable:
    """An index of table g."""

    def __init__(self, quotas: Iterable[QuotaRecord]) -> None:
        self.by_id: Final[dict[int, QuotaRecord]] = {}
        self.by_directory: Final[dict[InodeNumber, int]] = {}
        self.scanning: Final[set[int]] = set()
        for quota in quotas:
            self.put(quota)

    def put(self, quota: QuotaRecord) -> None:
        """Add or replace a quota."""
        self.by_id[quota.id] = quota
        self.by_directory[quota.directory] = quota.id
        (self.scanning.add if quota.unscanned else self.scanning.discard)(quota.id)

    def remove(self, project: int) -> None:
        """Remove a quota, which must exist."""
        del self.by_directory[self.by_id.pop(project).directory]
        self.scanning.discard(project)
