"""Writing files of a backup to a directory of this host.

They are built in a private directory or an unnamed file, and get their name when they are durable. No other user can
redirect a write, and an interrupted run leaves nothing under the final name. A tree is that private directory itself:
on a mount, nothing can be renamed out of a partition, and a removed directory would go to the trash.
"""

import errno
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import BinaryIO, Final

import attrs

from dwd.model.errors import CorruptStore, NamespaceRefusal, NameTaken, NotSafe
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.operations.backup.io.contents import BackupContents
from dwd.operations.backup.io.repository import ShowProgress
from dwd.statemachine.namespace import acl
from dwd.statemachine.namespace.tombstones import live_rows
from dwd.statemachine.namespace.tree import check_name
from dwd.statemachine.schema import keys, records
from dwd.system.host.durable_files import file_errors, sync_directory
from dwd.wire.admin.protocol import Progress

_PROBLEMS_MAX: Final = 100  # listed; the rest are only counted
_UNSUPPORTED: Final = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL})
_OF_ONE_PATH: Final = _UNSUPPORTED | {errno.ENAMETOOLONG, errno.EEXIST, errno.EFBIG, errno.EMLINK, errno.EACCES}
_DIRECTORY: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


@attrs.define(eq=False)
class Extraction:
    """One file or tree. An error on one path is reported, and the others are still written."""

    _contents: BackupContents
    _show: ShowProgress
    files: int = 0
    data_bytes: int = 0
    directories: dict[InodeNumber, tuple[Inode, Path]] = attrs.field(factory=dict)  # parents first
    problems: list[str] = attrs.field(factory=list)
    problems_total: int = 0
    warnings: set[str] = attrs.field(factory=set)
    _links: dict[InodeNumber, Path] = attrs.field(factory=dict)

    def run(self, source: Inode, path: bytes, target: Path) -> None:
        """Write the inode at `path` in the volume to the new path `target`. Raises Refusal, Fault."""
        with file_errors(target):
            target.parent.mkdir(0o700, parents=True, exist_ok=True)
            _check_unused(target)
            if source.is_regular and (file := _unnamed_file(target.parent)) is not None:
                with file:
                    self._restore_unnamed(source, path, file, target)
            else:
                self._restore_in_directory(source, path, target)
            sync_directory(target.parent)

    def _restore_unnamed(self, source: Inode, path: bytes, file: BinaryIO, target: Path) -> None:
        draft = _path_of(file.fileno())
        _make_private(draft, acl.ACCESS, target.parent)
        with self._reporting(path):
            self._write_data(source, file)
            self._set_attributes(source, draft)
            os.link(draft, target, src_dir_fd=file.fileno())  # with a descriptor, Python follows the link in /proc
            os.fsync(file.fileno())
            self.files += 1

    def _restore_in_directory(self, source: Inode, path: bytes, target: Path) -> None:
        with (
            tempfile.TemporaryDirectory(prefix=".dwfs-restore-", dir=target.parent) as name,
            _opened(Path(name)) as private,
        ):
            _make_private(private, acl.DEFAULT, target.parent)
            _make_private(private, acl.ACCESS, target.parent)
            draft = private if source.is_directory else private / "draft"
            pending = [(source.number, path, draft)]
            while pending:
                number, path, place = pending.pop()
                with self._reporting(path):
                    pending += self._write(self._contents.inode(number), path, place)
            for inode, place in reversed(list(self.directories.values())[1:]):
                sync_directory(place)
                self._set_attributes(inode, place)
            _check_unused(target)
            if source.is_directory:
                sync_directory(draft)
                Path(name).rename(target)
                self._set_attributes(source, draft)
            elif os.path.lexists(draft):
                draft.rename(target)

    @contextmanager
    def _reporting(self, path: bytes) -> Iterator[None]:
        try:
            yield
        except (CorruptStore, NamespaceRefusal, OSError) as error:
            if isinstance(error, OSError) and error.errno not in _OF_ONE_PATH:
                raise
            self.problems_total += 1
            if len(self.problems) < _PROBLEMS_MAX:
                self.problems.append(f"{shown_name(path)}: {error.strerror if isinstance(error, OSError) else error}")

    def _write(self, inode: Inode, path: bytes, place: Path) -> list[tuple[InodeNumber, bytes, Path]]:
        """Create one inode, and return its entries."""
        if inode.is_directory:
            return self._write_directory(inode, path, place)
        if inode.number in self._links:
            os.link(self._links[inode.number], place, follow_symlinks=False)
        elif inode.is_regular:
            with place.open("xb") as file, ExitStack() as unless_complete:
                unless_complete.callback(place.unlink)
                self._write_data(inode, file)
                unless_complete.pop_all()
        elif inode.is_symlink:
            place.symlink_to(os.fsdecode(inode.target))
        else:
            os.mknod(place, inode.kind | 0o600, inode.device)
        if inode.links == 1 or self._links.setdefault(inode.number, place) is place:
            self._set_attributes(inode, place)
        self.files += 1
        return []

    def _write_directory(self, inode: Inode, path: bytes, place: Path) -> list[tuple[InodeNumber, bytes, Path]]:
        if inode.number in self.directories:
            raise CorruptStore("the backup has this directory under two names")
        if self.directories:  # the first is the private directory
            place.mkdir(0o700)
        self.directories[inode.number], entries = (inode, place), []
        for key, raw in self._contents.rows_of(b"D", inode.number):
            check_name(name := keys.entry_name(key))
            entries.append((records.ENTRY.decode(raw).number, path + b"/" + name, place / os.fsdecode(name)))
        return sorted(entries, reverse=True)  # files that were created together share segments

    def _write_data(self, inode: Inode, file: BinaryIO) -> None:
        for key, raw in live_rows(*(self._contents.rows_of(table, inode.number) for table in (b"E", b"5"))):
            extent = records.EXTENT.decode(raw)
            file.seek(keys.extent_offset(key))
            if extent.inline:
                written = file.write(extent.data)
            else:
                written = file.write(memoryview(self._contents.segment(extent.segment))[extent.at :][: extent.length])
            if written != extent.length:
                raise CorruptStore("the backup lacks a part of its data")
            self.data_bytes += written
            self._show(Progress(self.data_bytes, 0, "bytes", "restored"))
        file.truncate(inode.size)
        os.fsync(file.fileno())

    def _set_attributes(self, inode: Inode, place: Path) -> None:
        """Apply what this user and file system allow. What is left out never gives anyone more access."""
        mode, follows = stat.S_IMODE(inode.mode), not inode.is_symlink
        try:
            os.chown(place, inode.uid, inode.gid, follow_symlinks=follows)
        except OSError as error:
            self._omit("owners", error)
            mode &= ~(stat.S_ISUID | stat.S_ISGID | stat.S_IRWXG)
        for key, raw in self._contents.rows_of(b"X", inode.number) if inode.xattr_bytes else ():
            try:
                os.setxattr(place, keys.xattr_name(key), records.XATTR.decode(raw).value, follow_symlinks=follows)
            except OSError as error:
                self._omit("extended attributes or ACLs", error)
                mode &= ~(stat.S_IRWXG | stat.S_IRWXO) if keys.xattr_name(key) == acl.ACCESS else mode
        if follows:
            place.chmod(mode)
        os.utime(place, ns=(inode.atime, inode.mtime), follow_symlinks=follows)

    def _omit(self, attributes: str, error: OSError) -> None:
        self.warnings.add(f"some {attributes} could not be restored: {error.strerror}")


def _check_unused(target: Path) -> None:
    if os.path.lexists(target):
        raise NameTaken(f"{target} exists, and a restore overwrites nothing; give another directory as --to")


@contextmanager
def _opened(directory: Path) -> Iterator[Path]:
    """Provide a path that keeps referring to a directory if that is renamed."""
    descriptor = os.open(directory, _DIRECTORY)
    try:
        yield _path_of(descriptor)
    finally:
        os.close(descriptor)


def _path_of(descriptor: int) -> Path:
    return Path(f"/proc/self/fd/{descriptor}")


def _unnamed_file(parent: Path) -> BinaryIO | None:
    """Return a new file without a name, or None if the file system does not support that."""
    try:
        return os.fdopen(os.open(parent, os.O_TMPFILE | os.O_WRONLY, 0o600), "wb")
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return None
        raise


def _make_private(draft: Path, inherited_acl: bytes, parent: Path) -> None:
    if draft.stat().st_uid != os.geteuid():
        raise NotSafe(f"new files in {parent} do not belong to you; give another directory as --to")
    try:
        os.removexattr(draft, inherited_acl)
    except OSError as error:
        if error.errno not in {errno.ENODATA, errno.EOPNOTSUPP}:
            raise
