"""Fingerprints of file contents, which name and encrypt the entries of a mount's disk cache (ADR 60).

A fingerprint covers inline data and the digests of segments, and no id or log index: a restored volume reuses those for
other data. Equal fingerprints therefore mean equal bytes. The converse does not hold, since compaction moves data.
"""

import hmac
from typing import Final

import msgspec

from dwd.model.inode import Inode
from dwd.model.limits import CHUNK_BYTES
from dwd.model.segment import Extent
from dwd.statemachine.geo.missing_data import is_being_copied
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema.state import State
from dwd.wire.messages import Fingerprints, GetFingerprints

_CHUNKS_MAX: Final = 64  # per reply
_EXTENTS_MAX: Final = 512  # a reply ends with the chunk that reaches this


def fingerprints(state: State, secret: bytes, request: GetFingerprints) -> Fingerprints:
    """Return the fingerprints of consecutive chunks. `secret` derives from the volume's id and key.

    Raises:
        NamespaceRefusal: there is no such inode.
    """
    inode, found, examined = state.inode(request.number), list[bytes](), 0
    key = msgspec.msgpack.encode((secret, state.volume.seed))
    starts = range(request.offset - request.offset % CHUNK_BYTES, inode.size, CHUNK_BYTES)
    for start in starts[: max(1, min(request.count, _CHUNKS_MAX))]:
        end = min(start + CHUNK_BYTES, inode.size)
        extents = list(extents_within(state, inode.number, start, end))
        sources = _sources(state, inode, extents)
        # With the inode number, a user cannot learn the key of another file by writing the same bytes.
        message = msgspec.msgpack.encode((inode.number, start, end, sources))
        found.append(b"" if sources is None else hmac.digest(key, message, "sha256"))
        examined += len(extents)
        if examined >= _EXTENTS_MAX:
            break
    return Fingerprints(inode.content, tuple(found))


def _sources(state: State, inode: Inode, extents: list[tuple[int, Extent]]) -> list[tuple[int | bytes, ...]] | None:
    """Describe the data of some extents, or return None if this region may lack a part of it."""
    if is_being_copied(state, inode):
        return None
    sources: list[tuple[int | bytes, ...]] = []
    for offset, extent in extents:
        if extent.data:
            sources.append((offset, extent.data))
        elif extent.missing or (segment := state.find_segment(extent.segment)) is None:
            return None
        else:
            sources.append((offset, extent.length, extent.at, segment.descriptor))
    return sources
