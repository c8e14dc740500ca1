"""The mount's side of `dwfs warmup` (dwfs.cache.warmup)."""

import errno
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import CHUNK_BYTES
from dwfs.cache.dirty import WriteBuffer
from dwfs.cache.warmup import WarmupReply
from dwfs.client.client import Client
from dwfs.engine.cache_store import CacheStore
from dwfs.engine.disk_cache import DiskCache
from dwfs.engine.flusher import Flusher
from dwfs.engine.inodes import Inodes
from dwfs.engine.metrics import DISK

_ATTEMPTS_MAX: Final = 3
_CHUNKS_MAX: Final = 32  # in memory at once


class Warmer:
    """Copies chunks of files to the disk cache."""

    def __init__(self, client: Client, inodes: Inodes, dirty: WriteBuffer, flusher: Flusher, disk: DiskCache) -> None:
        self._client = client
        self._inodes = inodes
        self._dirty = dirty
        self._flusher = flusher
        self._disk = disk
        self._limit = trio.Semaphore(_CHUNKS_MAX)

    async def answer(self, file: InodeNumber, argument: bytes) -> bytes:
        """Cache the chunk whose number is `argument`, if any, and return the encoded reply. Raises as a read does."""
        if argument and not argument.isdigit():
            raise NamespaceRefusal(errno.EINVAL)
        if (store := self._disk.store) is None:
            return msgspec.msgpack.encode(WarmupReply(problem=self._disk.problem, is_fatal=True))
        reply = await self._warm(store, file, int(argument)) if argument else WarmupReply()
        index, is_durable = store.index, self._disk.fingerprints.is_durable
        return msgspec.msgpack.encode(replace(reply, capacity=index.capacity, head=index.head, is_durable=is_durable))

    async def _warm(self, store: CacheStore, file: InodeNumber, number: int) -> WarmupReply:
        for _ in range(_ATTEMPTS_MAX):
            if (dirty := self._dirty.get(file)) is not None and dirty.bytes:
                await self._flusher.flush_file(file, durable=False)
            async with self._limit:
                reply = await self._attempt(store, await self._inodes.get_stored(file), number)
            if reply is not None:
                return reply
        return WarmupReply(problem="it keeps changing, or has not fully reached this region")

    async def _attempt(self, store: CacheStore, inode: Inode, number: int) -> WarmupReply | None:
        """Cache a chunk of one revision; return None if that is no longer current."""
        fingerprints, length = self._disk.fingerprints, min(CHUNK_BYTES, inode.size - number * CHUNK_BYTES)
        if length <= 0 or not inode.is_regular:
            return WarmupReply()
        revision = fingerprints.revision(inode)
        if (chunk := await fingerprints.chunk(inode, revision, number)) is None:
            return None
        pieces = store.index.find(chunk.name, 0, length)
        if pieces is not None and await store.read(chunk, 0, length, is_urgent=False) is not None:
            return WarmupReply(length=length, position=min(piece.position for piece in pieces))
        data = await self._client.read(inode.number, number * CHUNK_BYTES, length)
        if len(data) != length or chunk not in await fingerprints.confirmed(inode, revision, (number,)):
            return None
        if cause := await store.write([(chunk, 0, data)]):
            return WarmupReply(problem=f"the disk cache cannot be written: {cause}", is_fatal=True)
        DISK.warmed_bytes += length
        pieces = store.index.find(chunk.name, 0, length) or []  # none if already evicted
        return WarmupReply(length=length, was_fetched=True, position=min((p.position for p in pieces), default=0))
