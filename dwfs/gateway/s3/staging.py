"""The storage of multipart uploads in progress.

Each upload has a directory BUCKET/.dwfs-uploads/ID whose extended attribute describes it. Its parts are files in a
directory of the same name at the top of the quota or realm that the key belongs to, which is usually the same
directory. They then count against the right quota, and the object can share their storage.

These directories belong to the gateway's user and are private, so the code here checks no permissions.
"""

import errno
import os
import secrets
import stat
from typing import Final

import attrs
import msgspec
import trio

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.upload_names import UPLOAD_ID, UPLOADS_DIRECTORY, UPLOADS_GID
from dwd.statemachine.schema.commands import SetAttributes
from dwfs.gateway.core.creation import ModeRequest
from dwfs.gateway.core.s3_errors import S3Error
from dwfs.gateway.filesystem import FileSystem, Location, new_node

UPLOADS_MAX: Final = 10_000  # per bucket
_XATTR: Final = b"user.dwfs.upload"
_PRIVATE_MODE: Final = 0o700
_REMOVALS_AT_ONCE: Final = 32  # of parts, which then share a log sync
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
    is_private: bool = False
    tags: dict[str, str] = {}
    age_s: float = 0.0  # for how long gateways have seen it, by their monotonic clocks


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
        directory = await self._directory(self._bucket, upload_id) if UPLOAD_ID.fullmatch(upload_id.encode()) else None
        if directory is None:
            return None
        return StagedUpload(upload_id, _record(directory, await self._files.xattr(directory, _XATTR)))

    async def uploads(self) -> list[StagedUpload]:
        """Return all uploads."""
        area = await self._area(self._bucket)
        if area is None:
            return []
        try:
            entries = [entry async for entry in self._files.entries(area) if UPLOAD_ID.fullmatch(entry[0])]
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise
            return []
        values = await self._files.xattr_of_all([inode for _, inode in entries], _XATTR)
        return [
            StagedUpload(entry[0].decode(), _record(entry[1], raw)) for entry, raw in zip(entries, values, strict=True)
        ]

    async def set_age(self, upload: StagedUpload, age_s: float) -> None:
        """Store an upload's age, unless it is gone."""
        value = msgspec.json.encode(msgspec.structs.replace(upload.record, age_s=age_s))
        try:
            if (directory := await self._directory(self._bucket, upload.id)) is not None:
                await self._namespace.set_xattr(directory.number, _XATTR, value)
        except NamespaceRefusal as refusal:
            if refusal.number not in _GONE:
                raise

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
        return await self._files.find_inode(upload.record.parts_in) if upload.record.parts_in else None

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
                if area.gid != UPLOADS_GID:
                    area = await self._namespace.set_attributes(
                        SetAttributes(area.number, _PRIVATE_MODE, gid=UPLOADS_GID)
                    )
                return await self._make_directory(area, upload_id.encode())
            except NamespaceRefusal as refusal:
                if refusal.number != errno.EEXIST and refusal.number not in _GONE:  # another upload began or ended
                    raise
        raise S3Error("InvalidRequest", f"{UPLOADS_DIRECTORY.decode()} is not the gateway's private directory")

    async def _make_directory(self, parent: Inode, name: bytes) -> Inode:
        created = await self._namespace.make(
            new_node(staging_user(), parent, name, stat.S_IFDIR, ModeRequest(mode=_PRIVATE_MODE))
        )
        self._files.forget(created)
        return created

    async def _remove(self, top: Inode, upload_id: str) -> None:
        area = await self._area(top)
        for _ in range(_ATTEMPTS):
            if area is None or (directory := await self._directory(top, upload_id)) is None:
                break
            try:
                await self._remove_parts(directory)
                await self._namespace.remove_directory(area.number, upload_id.encode())
            except NamespaceRefusal as refusal:
                if refusal.number != errno.ENOTEMPTY and refusal.number not in _GONE:  # a part has just arrived
                    raise
        try:
            if area is not None:
                await self._namespace.remove_directory(top.number, UPLOADS_DIRECTORY)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENOTEMPTY and refusal.number not in _GONE:
                raise

    async def _remove_parts(self, directory: Inode) -> None:
        names, failures = iter([name async for name, _ in self._files.entries(directory)]), list[DwError]()

        async def remove() -> None:
            try:
                for name in names:
                    await self._namespace.unlink(directory.number, name)
            except DwError as failure:  # raising here would wrap it in an exception group
                failures.append(failure)

        async with trio.open_nursery() as nursery:
            for _ in range(max(1, min(_REMOVALS_AT_ONCE, directory.size))):
                nursery.start_soon(remove)
        if failures:
            raise failures[0]


def _record(directory: Inode, raw: bytes | None) -> UploadRecord:
    """Decode a record. An upload whose creation was interrupted has none, and only waits to expire."""
    try:
        return msgspec.json.decode(raw or b"", type=UploadRecord)
    except UNDECODABLE:
        return UploadRecord(initiated_ns=directory.ctime)
