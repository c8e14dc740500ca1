"""The paths of accessed files. An inode does not store its name, so the mount supplies it and the state confirms it."""

from collections.abc import Mapping
from typing import Final, TypeAlias

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.mount_audit import FilePath
from dwd.model.partition_ids import partition_of
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State

_DEPTH_MAX: Final = 256  # with the next limit, two paths fit in an admin call
_PATH_BYTES_MAX: Final = 4096
_SCANNED_MAX: Final = 20_000  # entries, to find the name of a directory
_NAMES_MAX: Final = 4096
_UNKNOWN: Final = b"?"

Links: TypeAlias = Mapping[InodeNumber, tuple[InodeNumber, bytes]]  # the claimed directory and name of each inode


class PathFinder:
    """A finder of paths, which remembers the directory names that it had to search for."""

    def __init__(self) -> None:
        self._names: BoundedMap[InodeNumber, bytes] = BoundedMap(_NAMES_MAX)

    def find(self, state: State, number: InodeNumber, name: bytes, links: Links) -> FilePath:
        """Return the path of an inode, or of the entry `name` in it.

        An inode that the state lacks has its claimed name, because the mount may have yet to send its creation.
        """
        names, directories = [name] if name else [], list[InodeNumber]()
        is_verified, has_links, partition = True, False, 0
        while number != ROOT:
            inode, (parent, name) = state.find_inode(number), links.get(number, (None, _UNKNOWN))
            if inode is not None and inode.is_directory:
                if inode.parent == ROOT and not state.partitions.is_root:
                    partition = partition_of(number)
                    break
                directories.append(number)
                found = self._name_of(state, inode, name)
                parent, name, is_verified = inode.parent, found or name, is_verified and bool(found)
            elif inode is not None:
                is_verified &= parent is not None and _is_linked(state, parent, name, number)
                has_links |= inode.links > 1
            if not parent or len(names) >= _DEPTH_MAX:
                names.append(_UNKNOWN)
                is_verified = False
                break
            names.append(name)
            number = parent
        path = b"/".join((b"", *reversed(names)))
        if len(path) > _PATH_BYTES_MAX:
            path, is_verified = b"%b...%b" % (path[: _PATH_BYTES_MAX // 2], path[-_PATH_BYTES_MAX // 2 :]), False
        return FilePath(path, tuple(directories), is_verified, has_links or not is_verified, partition)

    def from_root(self, root: State, path: FilePath) -> FilePath:
        """Complete a path that another group has found."""
        if not path.partition:
            return path
        if (record := root.partitions.by_id.get(path.partition)) is None:
            return FilePath(b"/" + _UNKNOWN + path.path, path.directories, is_verified=False, may_be_elsewhere=True)
        top = self.find(root, record.root, b"", {record.root: (InodeNumber(0), record.name)})
        return FilePath(
            top.path + path.path,
            path.directories + top.directories,
            path.is_verified and top.is_verified,
            path.may_be_elsewhere or top.may_be_elsewhere,
        )

    def _name_of(self, state: State, directory: Inode, claimed: bytes) -> bytes:
        number, parent = directory.number, directory.parent
        for name in (claimed, self._names.get(number)):
            if name and _is_linked(state, parent, name, number):
                return name
        if directory.links and self._names.get(number) != b"":  # a search that has failed is not repeated
            rows = state.store.range(*keys.rows_of(b"D", parent), _SCANNED_MAX)
            found = (keys.entry_name(key) for key, raw in rows if records.ENTRY.decode(raw).number == number)
            self._names[number] = next(found, b"")
            return self._names[number]
        return b""


def _is_linked(state: State, parent: InodeNumber, name: bytes, number: InodeNumber) -> bool:
    entry = state.find_entry(parent, name)
    return entry is not None and entry.number == number
