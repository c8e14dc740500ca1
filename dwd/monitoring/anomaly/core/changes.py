"""Counts of the files that applied commands delete or rewrite."""

from collections.abc import Collection
from typing import Final

import attrs

from dwd.model.ids import InodeNumber
from dwd.monitoring.anomaly.core.series import DELETES, REWRITES
from dwd.statemachine.schema.commands import Operation, RemoveDirectory, Rename, Unlink
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.statemachine.schema.outcomes import Done

_DISTINCT_MAX: Final = 50_000  # further files are counted each time they are rewritten


@attrs.define(eq=False)
class Changes:
    """The changes of one period. A file that is rewritten repeatedly, such as a database, counts once."""

    deletes: int = 0
    rewrites: int = 0
    first_ns: int = 0  # the log time of the first of them
    rewritten: set[InodeNumber] = attrs.Factory(set)

    @property
    def is_burst(self) -> bool:
        """Whether the changes make up more than half of the smallest anomaly."""
        return 2 * self.deletes > DELETES.floor or 2 * self.rewrites > REWRITES.floor

    def count(self, operation: Operation, done: Done, overwritten: Collection[InodeNumber], time_ns: int) -> None:
        """Count a command that has replaced or cut off data of the files in `overwritten`."""
        if overwritten:
            self._rewrite(overwritten)
        elif isinstance(operation, Unlink | RemoveDirectory) or (
            isinstance(operation, ReplaceEntry) and not operation.number
        ):
            self.deletes += 1
        elif isinstance(operation, Rename | ReplaceEntry):
            self._rewrite(done.orphans)
        if not self.first_ns and (self.deletes or self.rewrites):
            self.first_ns = time_ns

    def add(self, deletes: int, rewrites: int, time_ns: int) -> None:
        """Add the counts of another group."""
        self.deletes += deletes
        self.rewrites += rewrites
        if deletes or rewrites:
            self.first_ns = min(self.first_ns or time_ns, time_ns)

    def rewrites_not_in(self, later: "Changes") -> int:
        """Return the number of rewritten files that a later period has not rewritten again."""
        return self.rewrites - len(self.rewritten & later.rewritten)

    def _rewrite(self, numbers: Collection[InodeNumber]) -> None:
        new = set(numbers) - self.rewritten
        self.rewrites += len(new)
        if len(self.rewritten) < _DISTINCT_MAX:
            self.rewritten |= new
