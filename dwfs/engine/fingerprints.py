"""Requests for the fingerprints under which the disk cache keeps the chunks of files (ADR 60).

Below cluster version 7 the mount makes up random ones, which last as long as the revision and the connection.
"""

import os
from collections.abc import Collection
from typing import Final

from dwd.model.cluster_version import FINGERPRINTS
from dwd.model.inode import Inode
from dwd.model.limits import CHUNK_BYTES
from dwd.wire.messages import Fingerprints, GetFingerprints
from dwfs.cache.fingerprints import Chunk, FingerprintTable, Revision, chunk_of
from dwfs.client.client import Client
from dwfs.client.replies import expect

_KEY_BYTES: Final = 32
_DOUBLINGS_MAX: Final = 6  # requests start small, because the file may soon change again


class Fingerprinter:
    """The source of one mount's fingerprints. Chunks are numbered from the start of their file."""

    def __init__(self, client: Client, table: FingerprintTable) -> None:
        self._client = client
        self._table = table

    @property
    def is_durable(self) -> bool:
        """Whether fingerprints come from the daemon, and so outlast the connection."""
        return self._client.version >= FINGERPRINTS

    def revision(self, inode: Inode) -> Revision:
        """Return the record of a revision that the daemon has assigned."""
        return self._table.revision(inode, self._client.connections)

    def known(self, revision: Revision, number: int) -> Chunk | None:
        """Return a chunk if that needs no request."""
        return self._table.chunks.get((revision, number))

    async def chunk(self, inode: Inode, revision: Revision, number: int) -> Chunk | None:
        """Return a chunk, or None if the file has changed or the region lacks its data. Raises as `Client.call`."""
        if (known := self.known(revision, number)) is not None:
            return known
        if self.is_durable:
            revision.requests += 1
            await self._request(inode, revision, number, 1 << min(revision.requests - 1, _DOUBLINGS_MAX))
        else:
            self._table.chunks[revision, number] = chunk_of(os.urandom(_KEY_BYTES))
        return self.known(revision, number)

    async def confirmed(self, inode: Inode, revision: Revision, numbers: Collection[int]) -> set[Chunk | None]:
        """Return what these chunks are now, if the file's contents have not changed. Raises as `Client.call`.

        Data may be cached only if its chunk was the same before and after it was fetched, because a read returns the
        latest contents and not those of a revision.
        """
        if not self.is_durable:
            return {self.known(revision, number) for number in numbers}
        found, end = set[Chunk | None](), 0
        for number in sorted(numbers):
            if number >= end:
                chunks = await self._request(inode, revision, number, max(numbers) - number + 1)
                found.update(chunks)
                end = number + len(chunks)
        return found

    async def _request(self, inode: Inode, revision: Revision, first: int, count: int) -> list[Chunk | None]:
        reply = expect(await self._client.call(GetFingerprints(inode.number, first * CHUNK_BYTES, count)), Fingerprints)
        if reply.content != inode.content or revision.connection != self._client.connections:
            return []
        chunks = [chunk_of(value) if value else None for value in reply.values]
        for number, chunk in enumerate(chunks, first):
            if chunk is not None:
                self._table.chunks[revision, number] = chunk
        return chunks
