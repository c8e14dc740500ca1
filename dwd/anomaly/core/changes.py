"""Counts of the files that applied commands delete or rewrite."""

from typing import Final

import attrs

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema.commands import (
    Operation,
    RemoveDirectory,
    Rename,
    SetAttributes,
    StoreData,
    Unlink,
)
from dwd.statemachine.schema.file_commands import ReplaceEntry
from dwd.statemachine.schema.outcomes import Done

_DISTINCT_MAX: Final = 50_000  # further files are counted each time they are rewritten


@attrs.define(eq=False)
class Changes:
    """The changes of one interval. A file that is rewritten repeatedly, such as a database, counts once."""

    deletes: int = 0
    rewrites: int = 0
    first_ns: int = 0  # the log time of the first of them
    _rewritten: set[InodeNumber] = attrs.Factory(set)
    _overwritten: set[InodeNumber] = attrs.Factory(set)  # those that were not truncated or replaced

    def count(self, operation: Operation, done: Done, growth: int, time_ns: int) -> None:
        """Count a command that has changed the volume's file data by `growth` bytes."""
        if isinstance(operation, StoreData):
            self._count_overwritten(operation, growth)
        elif isinstance(operation, SetAttributes):
            self._rewrite([operation.number] if growth < 0 else [])
        elif isinstance(operation, Unlink | RemoveDirectory) or (
            isinstance(operation, ReplaceEntry) and not operation.number
        ):
            self.deletes += 1
        elif isinstance(operation, Rename | ReplaceEntry):
            self._rewrite(list(done.orphans))
        if not self.first_ns and (self.deletes or self.rewrites):
            self.first_ns = time_ns

    def _count_overwritten(self, operation: StoreData, growth: int) -> None:
        """Attribute the bytes that did not add to the volume to files, and first to those already overwritten."""
        written = {
            file.number: sum(length for _, length, _ in file.ranges) + sum(len(data) for _, data in file.inline)
            for file in operation.files
        }
        left = sum(written.values()) - growth
        if left <= 0:
            return
        left -= sum(length for number, length in written.items() if number in self._overwritten)
        for number, length in written.items():
            if 0 < length <= 2 * left and number not in self._rewritten:
                left -= length
                self._rewrite([number])
                if len(self._overwritten) < _DISTINCT_MAX:
                    self._overwritten.add(number)

    def _rewrite(self, numbers: list[InodeNumber]) -> None:
        new = set(numbers) - self._rewritten
        self.rewrites += len(new)
        if len(self._rewritten) < _DISTINCT_MAX:
            self._rewritten |= new
