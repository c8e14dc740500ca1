"""What a change will come to at the daemon: the namespace's own apply(), on what this mount knows. Pure.

Alone on the volume, or under a write lease, a mount knows better than the daemon what the namespace is: it made the
last changes. What apply() asks for and this mount does not know ends the attempt (Unknown); nothing is kept then, nor
when apply() refuses: both are the daemon's to answer.

Not known here are policies and conversions: a move into a directory of another protection is the daemon's to answer. An
inode may have another protection there than here; nobody is shown that, and bytes are stored as the daemon has it.
"""
# ruff: noqa: ARG002  the signatures are those of State and Store

from collections.abc import Container, Iterator, Sequence
from typing import Final

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.namespace import keys, leases
from dwd.namespace.apply import apply
from dwd.namespace.commands import Command, Operation, Rename
from dwd.namespace.outcomes import Done
from dwd.namespace.records import EntryRecord, PolicyRecord
from dwd.namespace.state import State
from dwfs.cache.inodes import AHEAD, InodeCache
from dwfs.cache.names import FREE, NameCache
from dwfs.cache.pages import DirectoryPage, whole_page

XATTRS_MAX: Final = 4096  # values kept, 64 KiB each at most and mostly a few bytes; shed the oldest
LISTED_MAX: Final = 8192  # entries: each handle that lists a directory has a page of them, made in some milliseconds
_XATTRS: Final = b"X"


class Unknown(Exception):
    """This mount does not know what the change depends on."""


class _Elsewhere:
    """The rows that only the daemon has (dwd.namespace.store.Store)."""

    def get(self, key: bytes) -> bytes | None:
        """There is no volume record: counters are the daemon's."""
        if key == keys.VOLUME:
            return None
        raise Unknown

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Inodes of a listing."""
        raise Unknown

    def put(self, key: bytes, value: bytes) -> None:
        """Nothing is ever put."""
        raise Unknown

    def delete(self, key: bytes) -> None:
        """Nor deleted."""
        raise Unknown

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Extents, for the most part."""
        raise Unknown

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """The same."""
        raise Unknown


class Foresight(State):
    """The namespace as it will be, as far as it is known here."""

    def __init__(self, inodes: InodeCache, names: NameCache) -> None:
        super().__init__(_Elsewhere())
        self._converting = set()
        self._inodes = inodes
        self._names = names
        self._xattrs: dict[tuple[InodeNumber, bytes], bytes | None] = {}
        self._new_inodes: dict[InodeNumber, Inode] = {}  # by the command in hand, as the next two
        self._new_names: dict[tuple[InodeNumber, bytes], InodeNumber] = {}
        self._new_xattrs: dict[tuple[InodeNumber, bytes], bytes | None] = {}

    def foresee(self, command: Command) -> Done | None:
        """Change what is known as the daemon will; None: ask it."""
        self._new_inodes, self._new_names, self._new_xattrs = {}, {}, {}
        self.volume.next_number = 0  # who lends the numbers sees to it that none is used twice
        change = self._inodes.changes + 1
        try:
            outcome = apply(self, LogIndex(AHEAD + change), command)
        except Unknown:
            return None
        if not isinstance(outcome, Done):
            return None
        self._inodes.changes = change
        self._keep(change)
        return outcome

    def touched(self, operation: Operation) -> list[InodeNumber] | None:
        """What a change needs write leases on; None: that is not known, or no lease is enough.

        A directory is not moved into another by one: whether that closes a cycle depends on all that are above.
        """
        self._new_inodes, self._new_names = {}, {}
        try:
            numbers = leases.touched(self, operation)
            if isinstance(operation, Rename) and operation.parent != operation.new_parent:
                moved = set(numbers) - {operation.parent, operation.new_parent}
                if any(self.find_inode(number).is_directory for number in moved):
                    return None
        except Unknown:
            return None
        return numbers

    def is_free(self, parent: InodeNumber, name: bytes) -> bool:
        """Whether it is known that nothing has this name."""
        number = self._names.get(parent, name)
        return self._is_whole(parent) if number is None else number == FREE

    def listing(self, number: InodeNumber, cookie: int, seed: int) -> DirectoryPage | None:
        """What follows a cookie in a directory, if all of it is known here, and it is not too large."""
        directory = self._inodes.get(number)
        if directory is None or directory.size > LISTED_MAX or not self._names.is_whole(number, directory.size):
            return None
        names = self._names.listed(number)
        inodes = self._inodes.all_of(names.values())
        return None if inodes is None else whole_page(names, inodes, cookie, seed)

    def known_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """The value of an extended attribute, if there is one and it is known."""
        return self._xattrs.get((number, name))

    def forget_xattr(self, number: InodeNumber, name: bytes) -> None:
        """The daemon has changed it."""
        self._xattrs.pop((number, name), None)

    def forget_xattrs(self, numbers: Container[InodeNumber]) -> None:
        """Others may have changed all that these have."""
        self._xattrs = {key: value for key, value in self._xattrs.items() if key[0] not in numbers}

    def learn_xattr(self, number: InodeNumber, name: bytes, value: bytes | None) -> None:
        """What it is; None: there is none."""
        self._xattrs.pop((number, name), None)
        self._xattrs[number, name] = value
        if len(self._xattrs) > XATTRS_MAX:
            del self._xattrs[next(iter(self._xattrs))]

    def forget(self) -> None:
        """All but inodes, whose cache forgets them."""
        self._names.clear(self._inodes.changes)
        self._xattrs.clear()

    def _keep(self, change: int) -> None:
        self._inodes.foresee(self._new_inodes.values(), change)
        for (parent, name), number in self._new_names.items():
            self._names.put(parent, name, number, change)
        for (parent, name), number in self._new_names.items():
            if number == FREE and self._is_whole(parent):
                self._names.drop(parent, name, change)  # all that is not known is free there
        for (inode, name), value in self._new_xattrs.items():
            self.learn_xattr(inode, name, value)

    def _is_whole(self, parent: InodeNumber) -> bool:
        directory = self._inodes.get(parent)
        return directory is not None and self._names.is_whole(parent, directory.size)

    # What apply() asks

    def find_inode(self, number: InodeNumber) -> Inode:
        """An inode. Raises Unknown: also where there is none."""
        inode = self._new_inodes.get(number) or self._inodes.get(number)
        if inode is None:
            raise Unknown
        return inode

    def find_entry(self, parent: InodeNumber, name: bytes) -> EntryRecord | None:
        """Where a name leads, or None. Raises Unknown."""
        number = self._new_names.get((parent, name))
        if number is None:
            number = self._names.get(parent, name)
        if number is None and not self._is_whole(parent):
            raise Unknown
        return EntryRecord(LogIndex(0), number, 0) if number else None

    def find_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """The value before the command, or None; apply() asks for none that it has put. Raises Unknown."""
        if not self.find_inode(number).xattr_bytes:
            return None
        if (number, name) not in self._xattrs:
            raise Unknown
        return self._xattrs[number, name]

    def policy(self, number: InodeNumber) -> PolicyRecord | None:
        """See above."""
        return None

    # What apply() changes

    def put_volume(self) -> None:
        """Counters are the daemon's."""

    def put_inode(self, inode: Inode) -> Inode:
        """Keep an inode."""
        self.writes += 1
        self._new_inodes[inode.number] = inode
        return inode

    def put_entry(self, parent: InodeNumber, name: bytes, inode: Inode) -> None:
        """Let a name lead to an inode."""
        self.writes += 1
        self._new_names[parent, name] = inode.number

    def delete_entry(self, parent: InodeNumber, name: bytes) -> None:
        """Remove a name."""
        self.writes += 1
        self._new_names[parent, name] = FREE

    def put_xattr(self, number: InodeNumber, name: bytes, value: bytes) -> None:
        """Keep a value."""
        self.writes += 1
        self._new_xattrs[number, name] = value

    def put_orphan(self, number: InodeNumber) -> None:
        """Orphans are in References."""
        self.writes += 1

    def delete(self, key: bytes) -> None:
        """An extended attribute goes; all else that apply() may delete is the daemon's alone."""
        if key[:1] != _XATTRS:
            raise Unknown
        self.writes += 1
        self._new_xattrs[InodeNumber(keys.number_of(key)), keys.xattr_name(key)] = None
