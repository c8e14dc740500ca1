"""Speculative execution of mutations: runs the state machine's `apply` on the mount's caches. Pure.

With exclusive access or under a write lease, the mount made the latest changes, so its view of the namespace is newer
than the daemon's. If `apply` needs something that is not cached, the attempt ends with `NotCached`. In that case, or if
`apply` refuses the command, the caches are unchanged and the daemon must answer.

Policies and conversions are not cached, so a move into a directory with a different protection goes to the daemon. An
inode's protection here may differ from the daemon's. Applications never see it, and data is stored with the daemon's
value.
"""
# ruff: noqa: ARG002  the signatures are those of State and Store

from collections.abc import Container, Iterator, Sequence
from typing import Final

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.statemachine.apply import apply
from dwd.statemachine.namespace import leases
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import Command, Operation, Rename
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import EntryRecord, PolicyRecord
from dwd.statemachine.schema.state import State
from dwfs.cache.inodes import SPECULATIVE, InodeCache
from dwfs.cache.names import FREE, NameCache
from dwfs.cache.pages import DirectoryPage, page_from_cache

XATTRS_MAX: Final = 4096  # cached values, at most 64 KiB each but usually a few bytes; the oldest is evicted
LISTED_MAX: Final = 8192  # entries; each handle that lists a directory builds a page of them, in a few milliseconds
_XATTRS: Final = b"X"


class NotCached(Exception):
    """The mutation depends on state that this mount has not cached."""


class _UncachedStore:
    """A `Store` (dwd.statemachine.schema.store) that stands in for the rows that only the daemon has."""

    def get(self, key: bytes) -> bytes | None:
        """Return None for the volume record, since the daemon keeps the counters; otherwise raise `NotCached`."""
        if key == keys.VOLUME:
            return None
        raise NotCached

    def get_once(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Raise `NotCached`; used for the inodes of a listing."""
        raise NotCached

    def put(self, key: bytes, value: bytes) -> None:
        """Raise `NotCached`; rows are never written here."""
        raise NotCached

    def delete(self, key: bytes) -> None:
        """Raise `NotCached`; rows are never deleted here."""
        raise NotCached

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        """Raise `NotCached`; used mostly for extents."""
        raise NotCached

    def last(self, start: bytes, end: bytes) -> tuple[bytes, bytes] | None:
        """Raise `NotCached`; used mostly for extents."""
        raise NotCached


class SpeculativeState(State):
    """The namespace state as the daemon will have it, to the extent that it is cached."""

    def __init__(self, inodes: InodeCache, names: NameCache) -> None:
        super().__init__(_UncachedStore())
        self._converting = set()
        self._inodes = inodes
        self._names = names
        self.revision = 0  # the latest log index among the inodes that the last command replaced
        self._xattrs: dict[tuple[InodeNumber, bytes], bytes | None] = {}
        self._new_inodes: dict[InodeNumber, Inode] = {}  # this and the next two: written by the current command
        self._new_names: dict[tuple[InodeNumber, bytes], InodeNumber] = {}
        self._new_xattrs: dict[tuple[InodeNumber, bytes], bytes | None] = {}

    def speculate(self, command: Command) -> Done | None:
        """Apply a command to the caches as the daemon will; return None if the daemon must be asked."""
        self._new_inodes, self._new_names, self._new_xattrs = {}, {}, {}
        self.volume.next_number = 0  # the daemon lends inode numbers and ensures that they are unique
        change = self._inodes.changes + 1
        try:
            outcome = apply(self, LogIndex(SPECULATIVE + change), command)
        except NotCached:
            return None
        if not isinstance(outcome, Done):
            return None
        self._inodes.changes = change
        self._commit_staged(change)
        return outcome

    def touched(self, operation: Operation) -> list[InodeNumber] | None:
        """Return the inodes on which an operation needs write leases; None if unknown or no lease suffices.

        No lease covers moving a directory to another parent, because the cycle check depends on all ancestors. Nor
        does one cover a change in two realms, which the daemon refuses.
        """
        self._new_inodes, self._new_names = {}, {}
        try:
            numbers = leases.touched(self, operation)
            if len(numbers) > 1 and len({self.find_inode(number).realm for number in numbers}) > 1:
                return None
            if isinstance(operation, Rename) and operation.parent != operation.new_parent:
                moved = set(numbers) - {operation.parent, operation.new_parent}
                if any(self.find_inode(number).is_directory for number in moved):
                    return None
        except NotCached:
            return None
        return numbers

    def is_free(self, parent: InodeNumber, name: bytes) -> bool:
        """Return whether a name is known not to exist."""
        number = self._names.get(parent, name)
        return self._is_complete(parent) if number is None else number == FREE

    def listing(self, number: InodeNumber, cookie: int, seed: int) -> DirectoryPage | None:
        """Return the entries after a cookie, or None if the directory is not fully cached or is too large."""
        directory = self._inodes.get(number)
        if directory is None or directory.size > LISTED_MAX or not self._names.is_complete(number, directory.size):
            return None
        names = self._names.listed(number)
        inodes = self._inodes.all_of(names.values())
        return None if inodes is None else page_from_cache(names, inodes, cookie, seed)

    def known_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """Return the cached value of an extended attribute, or None if it is absent or not cached."""
        return self._xattrs.get((number, name))

    def forget_xattr(self, number: InodeNumber, name: bytes) -> None:
        """Invalidate an extended attribute that the daemon has changed."""
        self._xattrs.pop((number, name), None)

    def forget_xattrs(self, numbers: Container[InodeNumber]) -> None:
        """Invalidate all extended attributes of these inodes."""
        self._xattrs = {key: value for key, value in self._xattrs.items() if key[0] not in numbers}

    def learn_xattr(self, number: InodeNumber, name: bytes, value: bytes | None) -> None:
        """Cache the value of an extended attribute; None records that it is absent."""
        self._xattrs.pop((number, name), None)
        self._xattrs[number, name] = value
        if len(self._xattrs) > XATTRS_MAX:
            del self._xattrs[next(iter(self._xattrs))]

    def forget(self) -> None:
        """Invalidate all names and extended attributes. The inode cache is cleared separately."""
        self._names.clear(self._inodes.changes)
        self._xattrs.clear()

    def _commit_staged(self, change: int) -> None:
        self.revision = self._inodes.put_speculative(self._new_inodes.values(), change)
        for (parent, name), number in self._new_names.items():
            self._names.put(parent, name, number, change)
        for (parent, name), number in self._new_names.items():
            if number == FREE and self._is_complete(parent):
                self._names.drop(parent, name, change)  # a fully cached directory needs no negative entries
        for (inode, name), value in self._new_xattrs.items():
            self.learn_xattr(inode, name, value)

    def _is_complete(self, parent: InodeNumber) -> bool:
        directory = self._inodes.get(parent)
        return directory is not None and self._names.is_complete(parent, directory.size)

    # Reads by apply()

    @property
    def content_version(self) -> int:
        """A provisional content version, which the daemon's reply replaces."""
        return self.index

    def find_inode(self, number: InodeNumber) -> Inode:
        """Return an inode. Raises NotCached if it is not cached, even if it does not exist."""
        inode = self._new_inodes.get(number) or self._inodes.get(number)
        if inode is None:
            raise NotCached
        return inode

    def find_entry(self, parent: InodeNumber, name: bytes) -> EntryRecord | None:
        """Return a directory entry, or None if it does not exist. Raises NotCached if that is not cached."""
        number = self._new_names.get((parent, name))
        if number is None:
            number = self._names.get(parent, name)
        if number is None and not self._is_complete(parent):
            raise NotCached
        return EntryRecord(LogIndex(0), number, 0) if number else None

    def find_xattr(self, number: InodeNumber, name: bytes) -> bytes | None:
        """Return the value from before the command, or None. Raises NotCached if it is not cached.

        `apply` never reads a value that the same command has written.
        """
        if not self.find_inode(number).xattr_bytes:
            return None
        if (number, name) not in self._xattrs:
            raise NotCached
        return self._xattrs[number, name]

    def live_project(self, inode: Inode) -> int:
        """Return 0 for an inode without a project. Otherwise raise `NotCached`: its quota may have been removed."""
        if inode.project:
            raise NotCached
        return 0

    def policy(self, number: InodeNumber) -> PolicyRecord | None:
        """Return None: policies are not cached."""
        return None

    @property
    def trash_period_s(self) -> int:
        """Zero: the daemon keeps the trash."""
        return 0

    # Writes by apply()

    def put_volume(self) -> None:
        """Do nothing: the daemon keeps the counters."""

    def put_inode(self, inode: Inode) -> Inode:
        """Stage an inode."""
        self.writes += 1
        self._new_inodes[inode.number] = inode
        return inode

    def put_entry(self, parent: InodeNumber, name: bytes, inode: Inode) -> None:
        """Stage a directory entry."""
        self.writes += 1
        self._new_names[parent, name] = inode.number

    def delete_entry(self, parent: InodeNumber, name: bytes) -> None:
        """Stage the removal of a directory entry."""
        self.writes += 1
        self._new_names[parent, name] = FREE

    def put_xattr(self, number: InodeNumber, name: bytes, value: bytes) -> None:
        """Stage the value of an extended attribute."""
        self.writes += 1
        self._new_xattrs[number, name] = value

    def put_orphan(self, number: InodeNumber, expires: int = 0) -> None:
        """Count the write only: `References` tracks orphans."""
        self.writes += 1

    def delete(self, key: bytes) -> None:
        """Stage the removal of an extended attribute. Raises NotCached for any other kind of row."""
        if key[:1] != _XATTRS:
            raise NotCached
        self.writes += 1
        self._new_xattrs[InodeNumber(keys.number_of(key)), keys.xattr_name(key)] = None
