"""The names under which the kernel knows its inodes, from which an audited mount reports paths. Pure.

An inode's entries last until the kernel forgets it. They may be outdated, so the daemon verifies them.
"""

from collections.abc import Iterator
from typing import TypeAlias

from dwd.model.ids import InodeNumber
from dwd.model.mount_audit import LINKS_MAX

Name: TypeAlias = tuple[InodeNumber, bytes]


class KnownLinks:
    """The names of each inode, and the inode of each name."""

    def __init__(self) -> None:
        self._names: dict[InodeNumber, dict[Name, None]] = {}  # the most recently used last
        self._numbers: dict[Name, InodeNumber] = {}
        self.moved: set[InodeNumber] = set()  # renamed or linked by changes that the daemon may not have yet

    def __contains__(self, number: InodeNumber) -> bool:
        return number in self._names

    def add(self, number: InodeNumber, name: Name | None) -> None:
        """Record a name of an inode, or that the kernel has reached it without one."""
        names = self._names.setdefault(number, {})
        if name is None:
            return
        self.remove(name)
        oldest = next(iter(names), None)
        if oldest is not None and (self._numbers.get(oldest) != number or len(names) >= LINKS_MAX):
            self._discard(number, oldest)
            del names[oldest]
        names[name], self._numbers[name] = None, number

    def remove(self, name: Name) -> InodeNumber | None:
        """Remove a name and return its inode. An inode keeps its last name, since it may still be open."""
        number = self._numbers.pop(name, None)
        if number is not None and len(self._names[number]) > 1:
            del self._names[number][name]
        return number

    def rename(self, old: Name, new: Name, *, exchange: bool) -> None:
        """Record a rename by this mount."""
        source, replaced = self.remove(old), self.remove(new)
        for number, name in ((source, new), (replaced if exchange else None, old)):
            if number is not None:
                self.add(number, name)
                self.moved.add(number)

    def forget(self, number: InodeNumber) -> None:
        """Drop an inode that the kernel has forgotten."""
        for name in self._names.pop(number, ()):
            self._discard(number, name)
        self.moved.discard(number)

    def upward(self, number: InodeNumber) -> Iterator[tuple[InodeNumber, InodeNumber, bytes]]:
        """Yield the number, directory and name of an inode and of the directories above it, as far as known."""
        for _ in range(LINKS_MAX):
            if not (names := self._names.get(number)):
                return
            parent, name = next(reversed(names))
            yield number, parent, name
            number = parent

    def _discard(self, number: InodeNumber, name: Name) -> None:
        if self._numbers.get(name) == number:
            del self._numbers[name]
