"""Hashing of request bodies while they are stored."""

from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing
from typing import Final, TypeVar

import trio

from dwd.model.units import KIB
from dwfs.gateway.core.checksums import Digest

_BATCH_BYTES: Final = 1024 * KIB
_THREAD_BYTES_MIN: Final = 128 * KIB  # less is hashed faster than a thread is woken

_Piece = TypeVar("_Piece", bytes, memoryview)


async def hashed(pieces: AsyncGenerator[_Piece, None], digests: Sequence[Digest]) -> AsyncGenerator[_Piece, None]:
    """Yield the pieces of a body, and add them to digests. Large batches are hashed in a thread."""
    batch: list[bytes] = []
    size = 0
    async with aclosing(pieces):
        async for piece in pieces:
            yield piece
            batch.append(bytes(piece))
            if (size := size + len(piece)) >= _BATCH_BYTES:
                await _add(batch, size, digests)
                batch, size = [], 0
    await _add(batch, size, digests)


async def _add(batch: list[bytes], size: int, digests: Sequence[Digest]) -> None:
    if digests and size >= _THREAD_BYTES_MIN:
        await trio.to_thread.run_sync(_update, batch, digests)
    else:
        _update(batch, digests)


def _update(batch: Iterable[bytes], digests: Sequence[Digest]) -> None:
    for piece in batch:
        for digest in digests:
            digest.update(piece)
