"""The storage of multipart uploads in progress.

Each upload has a directory BUCKET/.dwfs-uploads/ID whose extended attribute describes it. Its parts are files in a
directory of the same name at the top of the quota or realm that the key belongs to, which is usually the same
directory. They then count against the right quota, and the object can share their storage.

These directories belong to the gateway's user and are private, so the code here checks no permissions.
"""

import errno
import os
import re
import secrets
import stat
from typing import Final

import attrs
import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.filesystem import FileSystem, Location, new_node
from dwfs.gateway.s3.request import UPLOADS_DIRECTORY

UPLOADS_MAX: Final = 10_000  # per bucket
_XATTR: Final = b"user.dwfs.upload"
_ID: Final = re.compile(r"[0-9a-f]{32}")
_PRIVATE: Final = 0o700
_ATTEMPTS: Final = 20
_GONE: Final = frozenset({errno.ENOENT, errno.ESTALE})


class UploadRecord(msgspec.Struct, frozen=True):
    """The stored description of an upload, in JSON."""

    key: bytes = b""
    uid: int = 0  # of the user who began it
    initiated_ns: int = 0
    parts_in: InodeNumber = InodeNumber(0)  # the directory whose .dwfs-uploads has the parts
    headers: dict[str, str] = {}
    algorithm: str = ""
    checksum_type: str = ""


@attrs.frozen
class StagedUpload:
    """A multipart upload in progress."""

    id: str
    record: UploadRecord


def staging_user() -> Identity:
    """Return the owner of the staging directories and parts."""
    return Identity("gateway", os.geteuid(), os.getegid())


def no_such_upload() -> S3Error:
    """Return the error for an upload that does not exist."""
    return S3Error("NoSuchUpload", "the upload does not exist; it may have been completed, aborted or expired")


def _domain(directory: Inode) -> tuple[int, int, int]:
    """Return what two directories must have in common for their files to share storage."""
    return directory.project, directory.realm, partition_of(directory.number)


class Staging:
    """The multipart uploads of one bucket."""

    def __init__(self, files: FileSystem, bucket: Inode) -> None:
        self._files = files
        self._bucket = bucket
        self._namespace = files.engine.namespace

    async def create(self, target: Location, record: UploadRecord) -> StagedUpload:
        """Begin an upload to a location."""
        area = await self._area(self._bucket)
        if area is not None and area.size >= UPLOADS_MAX:
            raise S3Error("InvalidRequest", f"the bucket has {UPLOADS_MAX} unfinished uploads; abort some first")
        candidates = (self._bucket, *(inode for _, inode in target.ancestors))
        top = next(inode for inode in candidates if _domain(inode) == _domain(target.directory))
        upload = StagedUpload(secrets.token_hex(16), msgspec.structs.replace(record, parts_in=top.number))
        directory = await self._make(self._bucket, upload.id)
        await self._namespace.set_xattr(directory.number, _XATTR, msgspec.json.encode(upload.record))
        if top.number != self._bucket.number:
            await self._make(top, upload.id)
        return upload

    async def find(self, upload_id: str) -> StagedUpload | None:
        """Return an upload, or None."""
        directory = await self._directory(self._bucket, upload_id) if _ID.fullmatch(upload_id) else None
        if directory is None:
            return None
        return StagedUpload(upload_id, _record(directory, await self._files.xattr(directory, _XATTR)))

    async def uploads(self) -> list[StagedUpload]:
        """Return all uploads."""
        area = await self._area(self._bucket)
        if area is None:
            return []
        try:
            entries = [one async for one in self._files.entries(area) if _ID.fullmatch(one[0].decode("latin-1"))]
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return []
        values = await self._files.xattr_of_all([inode for _, inode in entries], _XATTR)
        return [StagedUpload(one[0].decode(), _record(one[1], raw)) for one, raw in zip(entries, values, strict=True)]

    async def parts_directory(self, upload: StagedUpload) -> Inode:
        """Return the directory that has an upload's parts. Raises S3Error if it is gone."""
        top = await self._top(upload)
        directory = None if top is None else await self._directory(top, upload.id)
        if directory is None:
            raise no_such_upload()
        return directory

    async def remove(self, upload: StagedUpload) -> None:
        """Remove an upload and its parts."""
        top = await self._top(upload)
        if top is not None and top.number != self._bucket.number:
            await self._remove(top, upload.id)
        await self._remove(self._bucket, upload.id)

    async def _top(self, upload: StagedUpload) -> Inode | None:
        try:
            return await self._namespace.attributes(upload.record.parts_in) if upload.record.parts_in else None
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return None

    async def _area(self, top: Inode) -> Inode | None:
        """Return a directory's staging area. One that another user could have prepared does not count."""
        try:
            area = await self._files.lookup(top, UPLOADS_DIRECTORY)
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return None
        is_ours = area is not None and area.is_directory and area.uid in {0, os.geteuid()} and not area.mode & 0o077
        return area if is_ours else None

    async def _directory(self, top: Inode, upload_id: str) -> Inode | None:
        area = await self._area(top)
        try:
            return None if area is None else await self._files.lookup(area, upload_id.encode())
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return None

    async def _make(self, top: Inode, upload_id: str) -> Inode:
        for _ in range(_ATTEMPTS):
            try:
                area = await self._area(top) or await self._make_directory(top, UPLOADS_DIRECTORY)
                return await self._make_directory(area, upload_id.encode())
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EEXIST and refusal.number not in _GONE:  # another upload began or ended
                    raise
        raise S3Error("InvalidRequest", f"{UPLOADS_DIRECTORY.decode()} is not the gateway's private directory")

    async def _make_directory(self, parent: Inode, name: bytes) -> Inode:
        made = await self._namespace.make(new_node(staging_user(), parent, name, stat.S_IFDIR, _PRIVATE))
        self._files.forget(made)
        return made

    async def _remove(self, top: Inode, upload_id: str) -> None:
        area, root = await self._area(top), Identity("gateway", 0, 0)
        for _ in range(_ATTEMPTS):
            if area is None or (directory := await self._directory(top, upload_id)) is None:
                break
            try:
                await self._files.remove_tree(root, Location(((b"", area),), upload_id.encode(), directory))
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ENOTEMPTY and refusal.number not in _GONE:  # a part has just arrived
                    raise
        try:
            if area is not None:
                await self._namespace.remove_directory(top.number, UPLOADS_DIRECTORY)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENOTEMPTY and refusal.number not in _GONE:
                raise


def _record(directory: Inode, raw: bytes | None) -> UploadRecord:
    """Decode a record. An upload whose creation was interrupted has none, and only waits to expire."""
    try:
        return msgspec.json.decode(raw or b"", type=UploadRecord)
    except UNDECODABLE:
        return UploadRecord(initiated_ns=directory.ctime)
