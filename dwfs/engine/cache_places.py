"""Maps of what the disk cache holds of a file. A piece that has since been overwritten fails to decrypt."""

import logging
from collections.abc import Iterator
from itertools import islice
from typing import Final

from dwd.model.errors import DwError
from dwd.model.inode import Inode
from dwd.model.limits import CHUNK_BYTES
from dwfs.cache.fingerprints import Chunk
from dwfs.client.mapped_ranges import RangeMap
from dwfs.engine.cache_store import CacheStore
from dwfs.engine.disk_cache import DiskCache

_VALID_S: Final = 30.0
_CHUNK_PLACES_MAX: Final = 64

log = logging.getLogger("dwfs.engine")


async def map_cached(disk: DiskCache, inode: Inode, offset: int, length: int) -> RangeMap | None:
    """Return the map of a range that starts at a chunk, or None if none of it is cached."""
    revision, places = disk.fingerprints.revision(inode), list[tuple[int, bytes]]()
    for start in range(offset, offset + length, CHUNK_BYTES):
        try:
            chunk = await disk.fingerprints.chunk(inode, revision, start // CHUNK_BYTES)
        except DwError as error:
            log.debug("not mapping inode %d in the disk cache: %s", inode.number, error)
            return None
        if chunk is None or disk.store is None or disk.store.is_bypassed:
            return None
        places += islice(_places(disk.store, chunk, start), _CHUNK_PLACES_MAX)
    return RangeMap.of(tuple(places), _VALID_S) if places else None


def _places(store: CacheStore, chunk: Chunk, start: int) -> Iterator[tuple[int, bytes]]:
    covered = 0
    for piece in store.index.pieces(chunk.name):
        if piece.end > covered:
            skipped, covered = max(0, covered - piece.start), piece.end
            yield start + piece.start + skipped, store.file.place(chunk.key, piece, skipped)
