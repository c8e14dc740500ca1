"""Filling the tables of files and directories.

The table of directories is also the queue of the walk, so memory use depends on neither the depth nor the width of the
tree.
"""

import stat
from collections.abc import Callable, Iterable, Iterator
from functools import cache, lru_cache
from itertools import groupby, islice
from operator import itemgetter
from typing import Final

import apsw

from dwd.catalog.core.hard_links import meeting_points
from dwd.catalog.core.limits import PATH_CHARACTERS_MAX
from dwd.catalog.core.messages import Row
from dwd.catalog.core.names import escaped, extension_of
from dwd.catalog.core.schema import INTEGER_MAX, ROOT_ID
from dwd.model.errors import CorruptStore
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.store import Store

_SORTED_ENTRIES: Final = 131_072  # sorted by inode number, so that neighboring inodes are read together
_BATCH_ROWS: Final = 4096
_CACHED_PARENTS: Final = 65_536
_TYPES: Final = {
    stat.S_IFREG: "file",
    stat.S_IFDIR: "directory",
    stat.S_IFLNK: "symlink",
    stat.S_IFIFO: "fifo",
    stat.S_IFSOCK: "socket",
    stat.S_IFCHR: "character",
    stat.S_IFBLK: "block",
}
_ADD_ENTRY: Final = "INSERT INTO _entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
_ADD_DIRECTORY: Final = """
    INSERT INTO _directories (parent, inode, depth, uid, gid, protection, entries, name, path)
    VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?)
"""
_ADD_TOTALS: Final = """
    UPDATE _directories SET files = files + ?2, directories = directories + ?3, size = size + ?4,
        allocated = allocated + ?5
    WHERE id = ?1
"""
_LINKED: Final = (
    "SELECT inode, size, allocated, parent FROM _entries WHERE links > 1 AND type != 'directory' ORDER BY 1"
)


class FileTables:
    """The walk of the checkpoints of all groups."""

    _store: Store  # of the current group

    def __init__(self, database: apsw.Connection, default: str, advance: Callable[[int], None]) -> None:
        """Initialize the walk. `default` is the volume's protection, and `advance` gets the number of entries read."""
        self._database, self._advance = database, advance
        self._stubs: dict[InodeNumber, tuple[int, bytes]] = {}  # the directory and name of each partition to be added
        self._directories = self._entries = 0

        @cache
        def protection_name(protection: Protection | None) -> str:
            return default if protection is None else protection.name

        self._protection_name = protection_name

    def add_root(self, store: Store) -> None:
        """Add every entry of the root group that is reachable from the root. Raises CorruptStore."""
        self._store = store
        self._add_directory(None, self._inode(ROOT), 0, "", "/")
        self._walk(ROOT_ID)

    def add_partitions(self, store: Store, roots: Iterable[InodeNumber]) -> None:
        """Add the partitions of another group in place of their stubs. Raises CorruptStore."""
        self._store, first = store, self._directories + 1
        for number in filter(self._stubs.__contains__, roots):
            directory, name = self._stubs.pop(number)
            self._add_entries(directory, [(number, name)])
        self._walk(first)

    def _walk(self, directory: int) -> None:
        while directory <= self._directories:
            self._add_entries(directory)
            directory += 1

    def finish(self) -> None:
        """Compute the totals. Raises CorruptStore."""
        if self._stubs:
            raise CorruptStore(f"no group has the partition of inode {min(self._stubs)}; run `dwd fsck`")
        self._database.executemany(_ADD_TOTALS, self._link_corrections())
        for directory in range(self._directories, ROOT_ID, -1):
            query = "SELECT parent, files, directories + 1, size, allocated FROM _directories WHERE id = ?"
            self._database.execute(_ADD_TOTALS, self._database.execute(query, (directory,)).get)

    def _inode(self, number: InodeNumber) -> Inode:
        raw = self._store.get(keys.inode(number))
        if raw is None:
            raise CorruptStore(f"inode {number} has a name but no record; run `dwd fsck`")
        return records.INODE.decode(raw)

    def _add_directory(self, parent: int | None, inode: Inode, depth: int, name: str, path: str) -> None:
        if len(path) > PATH_CHARACTERS_MAX:
            path = f"<inode {inode.number}>"
        protection = self._protection_name(inode.protection)
        row = (parent, inode.number, depth, inode.uid, inode.gid, protection, inode.size, name, path)
        self._database.execute(_ADD_DIRECTORY, row)
        self._directories += 1

    def _listing(self, number: InodeNumber) -> Iterator[list[tuple[InodeNumber, bytes]]]:
        rows = self._store.range(*keys.rows_of(b"D", number))
        entries = ((records.ENTRY.decode(raw).number, keys.entry_name(key)) for key, raw in rows)
        while chunk := sorted(islice(entries, _SORTED_ENTRIES), key=itemgetter(0)):
            for start in range(0, len(chunk), _BATCH_ROWS):
                yield chunk[start : start + _BATCH_ROWS]

    def _add_entries(self, directory: int, only: list[tuple[InodeNumber, bytes]] | None = None) -> None:
        query = "SELECT inode, depth, iif(depth, path, '') FROM _directories WHERE id = ?"
        own_number, depth, path = self._database.execute(query, (directory,)).get
        files = total_size = total_allocated = 0
        for batch in [only] if only else self._listing(own_number):
            rows: list[Row] = []
            for number, raw_name in batch:
                inode, name = self._inode(number), escaped(raw_name)
                kind = stat.S_IFMT(inode.mode)
                if kind == stat.S_IFDIR:
                    if inode.is_stub:
                        self._stubs[number] = directory, raw_name
                        continue
                    self._add_directory(directory, inode, depth + 1, name, f"{path}/{name}")
                    extension, size, allocated = "", 0, 0
                else:
                    extension, size, allocated = extension_of(name), inode.size, inode.allocated
                    files += 1
                    total_size += size
                    total_allocated += allocated
                rows.append((
                    directory, name, extension, _TYPES[kind], size, allocated, inode.uid, inode.gid, inode.mode - kind,
                    inode.links, number, inode.atime // NS_PER_S, inode.mtime // NS_PER_S, inode.ctime // NS_PER_S,
                    self._protection_name(inode.protection),
                ))  # fmt: skip
            self._database.executemany(_ADD_ENTRY, rows)
            before, self._entries = self._entries, self._entries + len(rows)
            if before // _BATCH_ROWS != self._entries // _BATCH_ROWS:
                self._advance(self._entries)
        if files:  # sparse files can add up to more than 64 bits, where SQLite too changes to floating point
            sizes = (total if total <= INTEGER_MAX else float(total) for total in (total_size, total_allocated))
            self._database.execute(_ADD_TOTALS, (directory, files, 0, *sizes))

    def _link_corrections(self) -> Iterator[Row]:
        @lru_cache(_CACHED_PARENTS)
        def parent_of(directory: int) -> int:
            return int(self._database.execute("SELECT parent FROM _directories WHERE id = ?", (directory,)).get)

        for (_, size, allocated), links in groupby(self._database.execute(_LINKED), itemgetter(0, 1, 2)):
            for directory in meeting_points(map(itemgetter(3), links), parent_of):
                yield directory, -1, 0, -size, -allocated
