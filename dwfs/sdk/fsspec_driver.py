"""The fsspec driver for `dwfs://` URLs. It caches no metadata, so it sees the changes of other clients at once."""

import errno
import os
import posixpath
import stat
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from glob import has_magic
from pathlib import PurePosixPath
from types import TracebackType
from typing import IO, Any, Final

from fsspec import AbstractFileSystem
from fsspec.callbacks import DEFAULT_CALLBACK, Callback
from fsspec.spec import AbstractBufferedFile
from fsspec.utils import other_paths, stringify_path

from dwfs.sdk.client import Client
from dwfs.sdk.entries import Entry
from dwfs.sdk.errors import PreconditionFailed
from dwfs.sdk.transport import BLOCK_BYTES
from dwfs.sdk.unwinding import unwinding_error

_SPOOL_BYTES: Final = 32 << 20  # a larger file waits for its upload in a temporary file
_PERMISSIONS: Final = 0o1777  # a copy does not keep setuid and setgid


class DwfsFileSystem(AbstractFileSystem):  # type: ignore[misc]
    """A volume as an fsspec file system.

    `endpoint`, `token`, `ca_file`, `timeout`, `balance` and `weights` are those of `Client`. `snapshot` selects a
    read-only snapshot. Writing a file makes its missing parent directories.
    """

    protocol = "dwfs"
    root_marker = "/"
    cachable = False  # a cached instance would keep the token of an earlier environment

    def __init__(  # noqa: PLR0913  # fsspec passes storage options as keywords
        self,
        endpoint: str | Sequence[str] | None = None,
        token: str | None = None,
        *,
        ca_file: str | None = None,
        timeout: float = 120,
        balance: str | None = None,
        weights: str | Sequence[float] | None = None,
        snapshot: str | None = None,
        **options: Any,
    ) -> None:
        super().__init__(**options)
        client = Client(endpoint, token, ca_file=ca_file, timeout=timeout, balance=balance, weights=weights)
        self.client = client if snapshot is None else client.at_snapshot(snapshot)

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(item) for item in path]
        return "/" + stringify_path(path).removeprefix("dwfs://").strip("/")

    def info(self, path: str, **options: Any) -> dict[str, Any]:
        """Describe a path, following symbolic links."""
        path = self._strip_protocol(path)
        try:
            return _details(path, self.client.stat(path))
        except NotADirectoryError as error:
            raise FileNotFoundError(errno.ENOENT, error.strerror, path) from error

    def exists(self, path: str, **options: Any) -> bool:
        """Return whether a path exists. Unlike the inherited method, raise an error if the gateway cannot tell."""
        return self.client.exists(self._strip_protocol(path))

    def isdir(self, path: str) -> bool:
        """Return whether a path is a directory."""
        return self._type(path) == "directory"

    def isfile(self, path: str) -> bool:
        """Return whether a path is a regular file."""
        return self._type(path) == "file"

    def _type(self, path: str) -> str | None:
        try:
            return str(self.info(path)["type"])
        except FileNotFoundError:
            return None

    def ls(self, path: str, detail: bool = True, **options: Any) -> list[Any]:
        """List a directory in name order. The listing of a file is that file."""
        path = self._strip_protocol(path)
        try:
            found = [self._listed(posixpath.join(path, entry.name), entry) for entry in self.client.scandir(path)]
        except NotADirectoryError:
            found = [self.info(path)]
        found.sort(key=lambda details: details["name"])
        return found if detail else [details["name"] for details in found]

    def _listed(self, path: str, entry: Entry) -> dict[str, Any]:
        if entry.type == "symlink":
            with suppress(OSError):  # a link that cannot be followed is listed as a link
                return _details(path, self.client.stat(path)) | {"islink": True}
        return _details(path, entry)

    def walk(self, path: str, *arguments: Any, on_error: Any = None, **options: Any) -> Any:
        """Walk a tree. By default only a missing directory is skipped, so that an outage is not an empty dataset."""
        return super().walk(path, *arguments, on_error=on_error or _raise_unless_missing, **options)

    def modified(self, path: str) -> datetime:
        """Return the time of the last change to the contents."""
        return datetime.fromtimestamp(self.info(path)["mtime"], UTC)

    def mkdir(self, path: str, create_parents: bool = True, **options: Any) -> None:
        """Make a directory that does not exist."""
        path = self._strip_protocol(path)
        if create_parents:
            self.client.mkdir(posixpath.dirname(path), parents=True)
        self.client.mkdir(path)

    def makedirs(self, path: str, exist_ok: bool = False) -> None:
        """Make a directory and its missing parents."""
        if exist_ok:
            self.client.mkdir(self._strip_protocol(path), parents=True)
        else:
            self.mkdir(path)

    def rmdir(self, path: str) -> None:
        """Remove an empty directory."""
        path = self._strip_protocol(path)
        if self.client.stat(path, follow=False).type != "directory":
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        self.client.delete(path)

    def rm_file(self, path: str) -> None:
        """Remove a file."""
        self.client.delete(self._strip_protocol(path))

    def rm(self, path: str | list[str], recursive: bool = False, maxdepth: int | None = None) -> None:
        """Remove paths or the matches of patterns. A recursive removal does not follow symbolic links."""
        if maxdepth is not None:
            raise NotImplementedError("rm does not support maxdepth")
        for match in reversed(self.expand_path(path)):
            self.client.delete(match, recursive=recursive)

    def mv(self, path1: Any, path2: Any, recursive: bool = False, maxdepth: int | None = None, **options: Any) -> None:
        """Move files. Each path is renamed atomically, unless it crosses a quota or a realm or merges directories."""
        if maxdepth is not None:
            raise NotImplementedError("mv does not support maxdepth")
        moves = self._moves(path1, path2, recursive=recursive)
        if len(set(moves.values())) < len(moves):
            raise ValueError("several paths would be moved to the same target")
        for source, target in moves.items():
            self.client.mkdir(posixpath.dirname(target), parents=True)
            self._move(source, target, recursive=recursive)

    def _moves(self, path1: Any, path2: Any, *, recursive: bool) -> dict[str, str]:
        """Return the target of each source, by the rules of `copy`."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        if isinstance(target, list):
            sources = source if isinstance(source, list) else self.expand_path(source)
            return dict(zip(sources, target, strict=True))
        if isinstance(source, list):
            return {match: posixpath.join(target, posixpath.basename(match)) for match in self.expand_path(source)}
        if has_magic(source):
            sources = [match for match in self.expand_path(source) if recursive or not self.isdir(match)]
            moves = dict(zip(sources, other_paths(sources, target, exists=len(sources) == 1), strict=True))
            # What is below a matched directory moves with it.
            return {
                move: moves[move]
                for move in moves
                if not any(str(parent) in moves for parent in PurePosixPath(move).parents)
            }
        moves_contents = stringify_path(path1).endswith("/")
        if source != target and not moves_contents and (stringify_path(path2).endswith("/") or self.isdir(target)):
            target = posixpath.join(target, posixpath.basename(source))
        return {source: target}

    def _move(self, source: str, target: str, *, recursive: bool) -> None:
        """Rename a path, or else move it file by file. A symbolic link can only be renamed."""
        try:
            self.client.rename(source, target)
        except OSError as error:
            if error.errno not in {errno.EXDEV, errno.ENOTEMPTY}:
                raise
            entry = self.client.stat(source, follow=False)
            is_nested = posixpath.commonpath((source, target)) in {source, target}  # a merge could overwrite sources
            if entry.type == "file":
                self.client.copy(source, target, mode=entry.mode & _PERMISSIONS)
                if self.client.stat(source, follow=False).etag != entry.etag:
                    raise PreconditionFailed(f"{source}: the file changed while it was being moved") from None
            elif entry.type == "directory" and recursive and not is_nested:
                self.client.mkdir(target, mode=entry.mode & _PERMISSIONS | stat.S_IRWXU, parents=True)
                for name in [child.name for child in self.client.scandir(source)]:
                    self._move(posixpath.join(source, name), posixpath.join(target, name), recursive=True)
            else:
                raise
            self.client.delete(source)

    def cp_file(self, path1: str, path2: str, **options: Any) -> None:
        """Copy a file on the server. The copy of a directory is an empty directory."""
        source, target = self._strip_protocol(path1), self._strip_protocol(path2)
        try:
            self.client.copy(source, target, parents=True)
        except IsADirectoryError:
            if not self.isdir(source):
                raise
            self.makedirs(target, exist_ok=True)

    def cat_file(self, path: str, start: int | None = None, end: int | None = None, **options: Any) -> bytes:
        """Return a slice of a file."""
        path, etag = self._strip_protocol(path), None
        if (start or 0) < 0 or (end or 0) < 0:
            entry = self.client.stat(path)
            (start, end, _), etag = slice(start, end).indices(entry.size), entry.etag
        return self.client.read(path, start or 0, end, if_match=etag)

    def pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **options: Any) -> None:
        """Store bytes as a file."""
        if self._intrans:
            super().pipe_file(path, value, mode, **options)
        else:
            self.client.write(self._strip_protocol(path), value, parents=True, exclusive=mode == "create")

    def put_file(
        self, lpath: str, rpath: str, callback: Callback = DEFAULT_CALLBACK, mode: str = "overwrite", **options: Any
    ) -> None:
        """Upload a local file without buffering it."""
        if self._intrans or os.path.isdir(lpath):
            super().put_file(lpath, rpath, callback, mode, **options)
            return
        with open(lpath, "rb") as local:
            callback.set_size(os.fstat(local.fileno()).st_size)

            def piece() -> bytes:
                callback.relative_update(len(data := local.read(BLOCK_BYTES)))
                return data

            self.client.write(self._strip_protocol(rpath), iter(piece, b""), parents=True, exclusive=mode == "create")

    def _open(self, path: str, mode: str = "rb", **options: Any) -> "DwfsFile":
        return DwfsFile(self, path, mode, **options)


class DwfsFile(AbstractBufferedFile):  # type: ignore[misc]
    """An open file. Reads fail if the file changes meanwhile. Writes replace it atomically when it is closed."""

    closed: bool
    _spool: IO[bytes] | None = None
    _appends_to: str | None = None  # the ETag of the contents that an append extends

    def __init__(self, fs: DwfsFileSystem, path: str, mode: str = "rb", **options: Any) -> None:
        self._client = fs.client
        self._earlier_error = None if mode == "rb" else sys.exception()  # not a failure of this writer
        if mode == "xb" and fs.exists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        super().__init__(fs, path, mode, **options)
        if mode == "rb" and self.details["type"] == "directory":
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)

    def __exit__(self, kind: type[BaseException] | None, error: object, trace: TracebackType | None) -> None:
        if kind is not None and self.writable():
            self._abandon()
        self.close()

    def __del__(self) -> None:
        if not self.closed and self.writable() and not self.tell():  # pyarrow drops the file if it rejects a schema
            self._abandon()
        super().__del__()

    def close(self) -> None:
        """Close the file. What was written is stored, unless the call is part of the cleanup after an exception."""
        if self.writable() and (error := unwinding_error()) is not None and error is not self._earlier_error:
            error.add_note(f"dwfs:/{self.path} was left unchanged")
            self._abandon()
        self._earlier_error = None
        super().close()

    def _abandon(self) -> None:
        """Keep the old file instead of storing part of the new one."""
        self.discard()
        self.closed = True

    def _fetch_range(self, start: int, end: int) -> bytes:
        return self._client.read(self.path, start, end, if_match=self.details["etag"])

    def _initiate_upload(self) -> None:
        self._spool = tempfile.SpooledTemporaryFile(_SPOOL_BYTES)  # noqa: SIM115
        if self.mode == "ab" and self._client.exists(self.path):
            self._appends_to = self._client.stat(self.path).etag
            for piece in self._client.stream(self.path, if_match=self._appends_to):
                self._spool.write(piece)

    def _upload_chunk(self, final: bool = False) -> bool:
        if self._spool is None:
            raise ValueError(f"{self.path}: the upload was discarded")
        self._spool.write(self.buffer.getbuffer())
        if final and self.autocommit:
            self.commit()
        return True

    def commit(self) -> None:
        """Store the file."""
        if self._spool is None:
            return
        with self._spool as spool:
            self._spool, small = None, spool.tell() <= _SPOOL_BYTES
            spool.seek(0)
            new = self.mode == "xb" or (self.mode == "ab" and self._appends_to is None)
            body = spool.read() if small else spool
            self._client.write(self.path, body, parents=True, exclusive=new, if_match=self._appends_to)

    def discard(self) -> None:
        """Drop what was written."""
        if self._spool is not None:
            self._spool.close()
            self._spool = None


def _raise_unless_missing(error: OSError) -> None:
    if not isinstance(error, FileNotFoundError):
        raise error


def _details(path: str, entry: Entry) -> dict[str, Any]:
    return {
        "name": path,
        "type": "link" if entry.type == "symlink" else entry.type,
        "size": 0 if entry.type == "directory" else entry.size,
        "islink": entry.type == "symlink",
        "mode": entry.mode,
        "uid": entry.uid,
        "gid": entry.gid,
        "ino": entry.inode,
        "mtime": entry.mtime_ns / 1e9,
        "etag": entry.etag,
    }
