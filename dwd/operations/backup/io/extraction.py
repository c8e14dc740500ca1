"""Writing files of a backup to a directory of this host.

They are built in a private directory and renamed when they are durable. No other user can redirect a write, and an
interrupted run leaves nothing under the final name.
"""

import errno
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import attrs

from dwd.model.errors import CorruptStore, NamespaceRefusal, NameTaken, NotSafe
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.operations.backup.io.contents import BackupContents
from dwd.operations.backup.io.repository import ShowProgress
from dwd.statemachine.namespace import acl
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
        with file_errors(target), _private_directory(target.parent) as private:
            _check_unused(target)
            draft = private / "draft"
            pending = [(source.number, path, draft)]
            while pending:
                number, path, place = pending.pop()
                with self._reporting(path):
                    pending += self._write(self._contents.inode(number), path, place)
            for inode, place in reversed(list(self.directories.values())[1:]):
                sync_directory(place)
                self._set_attributes(inode, place)
            if os.path.lexists(draft):
                self._publish(source, draft, target)

    def _publish(self, source: Inode, draft: Path, target: Path) -> None:
        _check_unused(target)
        if source.is_directory:  # it must be writable to be moved
            with _opened(draft) as directory:
                sync_directory(directory)
                draft.rename(target)
                self._set_attributes(source, directory)
        else:
            draft.rename(target)
        sync_directory(target.parent)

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
            self._write_data(inode, place)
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
        place.mkdir(0o700)
        self.directories[inode.number], entries = (inode, place), []
        for key, raw in self._contents.rows_of(b"D", inode.number):
            check_name(name := keys.entry_name(key))
            entries.append((records.ENTRY.decode(raw).number, path + b"/" + name, place / os.fsdecode(name)))
        return sorted(entries, reverse=True)  # files that were created together share segments

    def _write_data(self, inode: Inode, place: Path) -> None:
        with place.open("xb") as file, ExitStack() as unless_complete:
            unless_complete.callback(place.unlink)
            for key, raw in self._contents.rows_of(b"E", inode.number):
                extent = records.EXTENT.decode(raw)
                file.seek(keys.extent_offset(key))
                if extent.inline:
                    written = file.write(extent.data)
                else:
                    written = file.write(
                        memoryview(self._contents.segment(extent.segment))[extent.at :][: extent.length]
                    )
                if written != extent.length:
                    raise CorruptStore("the backup lacks a part of its data")
                self.data_bytes += written
                self._show(Progress(self.data_bytes, 0, "bytes", "restored"))
            file.truncate(inode.size)
            os.fsync(file.fileno())
            unless_complete.pop_all()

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
        yield Path(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)


@contextmanager
def _private_directory(parent: Path) -> Iterator[Path]:
    parent.mkdir(0o700, parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".dwfs-restore-", dir=parent) as name, _opened(Path(name)) as private:
        if private.stat().st_uid != os.geteuid():
            raise NotSafe(f"new files in {parent} do not belong to you; give another directory as --to")
        try:
            os.removexattr(private, acl.DEFAULT)
        except OSError as error:
            if error.errno not in {errno.ENODATA, errno.EOPNOTSUPP}:
                raise
        yield private
