"""The protocol between `dwfs warmup` and a mount.

The command reads the unlisted extended attribute ATTRIBUTE of a file, followed by the number of a chunk, and the mount
caches that chunk. The kernel thus resolves the path and checks the caller's read permission, and no data crosses it.
Without a number, the reply only describes the cache.
"""

from typing import Final

import msgspec

ATTRIBUTE: Final = b"dwfs.warmup."


class WarmupReply(msgspec.Struct, frozen=True, array_like=True):
    """The value of the attribute, in MessagePack. Positions are those of dwfs.cache.disk_index."""

    capacity: int = 0
    head: int = 0
    is_durable: bool = False  # the cache outlasts the mount
    length: int = 0  # of the chunk
    was_fetched: bool = False
    position: int = 0  # of the chunk's oldest piece
    problem: str = ""
    is_fatal: bool = False  # the problem concerns the cache and not the file
