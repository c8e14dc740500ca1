"""The removal of directories that look empty but have unfinished multipart uploads, which listings hide."""

import errno
import re
from collections.abc import Awaitable, Callable
from typing import Final, TypeAlias

import attrs

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX
from dwd.model.upload_names import PART_NAME, TEMPORARY_NAME, UPLOAD_ID, UPLOADS_DIRECTORY, is_upload_area
from dwd.statemachine.namespace.retention import check_unsealed
from dwd.wire.messages import Entries, Found, Lookup, ReadDirectory
from dwfs.client.client import Client
from dwfs.client.operation_deadlines import SuspendedDeadline
from dwfs.client.replies import expect
from dwfs.engine.namespace import Namespace

Announce: TypeAlias = Callable[[InodeNumber, bytes], Awaitable[object]]

_PART_OR_TEMPORARY: Final = re.compile(PART_NAME.pattern + b"|" + TEMPORARY_NAME.pattern)


@attrs.frozen
class UploadAreas:
    """The upload areas of a volume, which only the gateway's user can enter."""

    _client: Client
    _namespace: Namespace

    async def remove_directory(
        self, parent: InodeNumber, name: bytes, actor: int = 0, announce: Announce | None = None
    ) -> None:
        """Remove a directory that has no entry except an upload area. As DeleteBucket does, this aborts the uploads.

        An audited mount must `announce` the removals. Otherwise the daemon records them as they arrive, and the journal
        can get so far ahead that leases are not returned in time.
        """
        try:
            await self._namespace.remove_directory(parent, name, actor)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENOTEMPTY or not await self._may_be_empty(parent, name, announce):
                raise
            await self._namespace.remove_directory(parent, name, actor)

    async def _may_be_empty(self, parent: InodeNumber, name: bytes, announce: Announce | None) -> bool:
        try:
            return await self._remove_area(parent, name, announce)
        except NamespaceRefusal as refusal:
            if refusal.number not in {errno.ENOENT, errno.ESTALE}:
                raise
            return True  # the gateway has ended an upload meanwhile

    async def _remove_area(self, parent: InodeNumber, name: bytes, announce: Announce | None) -> bool:
        """Remove a directory's only entry if it is an area with nothing but uploads, and return whether it was."""
        directory = await self._lookup(parent, name)
        if directory is None or directory.size != 1:
            return False
        area = await self._lookup(directory.number, UPLOADS_DIRECTORY)
        if area is None or not is_upload_area(UPLOADS_DIRECTORY, area):
            return False
        check_unsealed(directory)
        with SuspendedDeadline():  # a step for each part
            for upload_id, upload in await self._entries(area):
                if not (upload.is_directory and UPLOAD_ID.fullmatch(upload_id)):
                    return False
                for part_name, part in await self._entries(upload):
                    if not (part.is_regular and _PART_OR_TEMPORARY.fullmatch(part_name)):
                        return False
                    if announce is not None:
                        await announce(upload.number, part_name)
                    await self._namespace.unlink(upload.number, part_name)
                if announce is not None:
                    await announce(area.number, upload_id)
                await self._namespace.remove_directory(area.number, upload_id)
        await self._namespace.remove_directory(directory.number, UPLOADS_DIRECTORY)
        return True

    async def _lookup(self, parent: InodeNumber, name: bytes) -> Inode | None:
        return expect(await self._client.call(Lookup(parent, name)), Found).inode

    async def _entries(self, directory: Inode) -> list[tuple[bytes, Inode]]:
        entries, cookie = list[tuple[bytes, Inode]](), 0
        while True:
            request = ReadDirectory(directory.number, cookie, DIRECTORY_PAGE_ENTRIES_MAX)
            page = expect(await self._client.call(request), Entries)
            entries += [(entry.name, entry.inode) for entry in page.entries]
            if page.complete or not page.entries:
                return entries
            cookie = page.entries[-1].cookie
