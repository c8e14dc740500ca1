"""The fingerprints that a mount has learned, each valid for one revision of a file on one connection (ADR 60)."""

import hashlib
from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from dwd.model.bounded_map import BoundedMap
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwfs.cache.disk_index import ALLOCATION_BYTES

_NAME_BYTES: Final = 16


class Chunk(msgspec.Struct, frozen=True, gc=False):
    """The contents of a chunk, as the disk cache identifies them. Only the name is stored."""

    key: bytes
    name: bytes


def chunk_of(fingerprint: bytes) -> Chunk:
    """Return the chunk that has a fingerprint."""
    return Chunk(fingerprint, hashlib.sha256(fingerprint).digest()[:_NAME_BYTES])


@attrs.define(eq=False)
class Revision:
    """One revision of a file, and how it is being read."""

    changed: LogIndex
    connection: int  # a restored daemon may reuse a log index
    requests: int = 0  # for fingerprints


class FingerprintTable:
    """The latest revision of each file, and the chunks of revisions by their number. The oldest are forgotten."""

    def __init__(self, cache_bytes: int) -> None:
        limit = max(1024, cache_bytes // ALLOCATION_BYTES)
        self._revisions: BoundedMap[InodeNumber, Revision] = BoundedMap(limit)
        self.chunks: BoundedMap[tuple[Revision, int], Chunk] = BoundedMap(limit)

    def revision(self, inode: Inode, connection: int) -> Revision:
        """Return the record of this revision of a file, which replaces that of any other."""
        known = self._revisions.get(inode.number)
        if known is None or known.changed != inode.changed or known.connection != connection:
            known = self._revisions[inode.number] = Revision(inode.changed, connection)
        return known

    def follow(self, before: Inode, after: Inode) -> None:
        """Carry a file's chunks over to a new revision that differs only in an atime sent by this mount."""
        known = self._revisions.get(before.number)
        if known is None or known.changed != before.changed:
            return
        if replace(before, changed=after.changed, atime=after.atime) == after:
            known.changed = after.changed
