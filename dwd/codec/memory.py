"""Memory for bytes on their way, used again: new memory costs the kernel more than what is done in it.

Every page of it is cleared at the first touch. Where a megabyte was allocated and freed for each piece of a stream,
that was most of what the piece cost (docs/PERFORMANCE.md).
"""

import ctypes
import mmap
import weakref
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, TypeAlias

from dwd.model.limits import FLIGHTS_MAX
from dwd.model.units import MIB

Buffer: TypeAlias = bytes | bytearray | memoryview  # bytes that are not copied for being handed on; nobody changes them
Writable: TypeAlias = bytearray | memoryview

_KEPT_MAX: Final = 2  # of one pool: what a burst once needed is not kept for ever
_STAGED_MAX: Final = 24  # as many shards are written at a time
_POOL_BYTES: Final = 48 * MIB  # a piece is not kept if as many of its length as are kept would be so much
_HUGE_BYTES: Final = 2 * MIB  # of a huge page

GIVE_BACK_S: Final = 60.0  # how long a process keeps what it freed and has no use for
_FREED_BYTES_MAX: Final = 32 * MIB  # kept by the process when they are freed, for each of the allocator's arenas
_ARENAS_MAX: Final = 2  # glibc would have eight for each processor, each with its freed bytes; the GIL leaves them idle
_MAPPED_BYTES_MIN: Final = 16 * MIB  # of one piece: longer ones are given back to the kernel at once
_M_TRIM_THRESHOLD: Final = -1  # of mallopt(3)
_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8

# bytearray(length) clears what is about to be filled; the C API's, given no bytes to copy, does not.
_new_bytearray: Final[Callable[[None, int], bytearray]] = ctypes.PYFUNCTYPE(
    ctypes.py_object, ctypes.c_char_p, ctypes.c_ssize_t
)(("PyByteArray_FromStringAndSize", ctypes.pythonapi))


def keep_freed_memory() -> bool:
    """Let this process keep what it frees, within bounds, for its next pieces; False: this is no GNU C library."""
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is None:
        return False
    settings = {
        _M_TRIM_THRESHOLD: _FREED_BYTES_MAX,
        _M_MMAP_THRESHOLD: _MAPPED_BYTES_MIN,
        _M_ARENA_MAX: _ARENAS_MAX,
    }
    return all(mallopt(setting, value) for setting, value in settings.items())


def give_back_freed_memory() -> None:
    """Give all that was freed to the kernel, some milliseconds long: what is needed soon costs its page faults again.

    A burst leaves 10 to 60 MiB in each process, mostly between pieces that live, where no bound of the allocator's is
    looked at.
    """
    for pool in (STAGED, RECEIVED, PARITY, REBUILT):
        pool.clear()
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)


def uncleared(length: int) -> bytearray:
    """So many bytes of any content, for who fills them all."""
    return _new_bytearray(None, length)


def joined(pieces: Iterable[Buffer]) -> Buffer:
    """All of them in one; what is one piece already is not copied."""
    found = [piece for piece in pieces if piece]
    return found[0] if len(found) == 1 else b"".join(found)


def held_by(piece: Buffer) -> int:
    """How many bytes stay in memory for as long as a piece does: it may be a view of more."""
    return memoryview(memoryview(piece).obj).nbytes


class Scratches:
    """A pool of memory that begins at a page, which is what disks ask for.

    Any thread may take and give back; a thread that was left behind keeps what it has until it ends.
    """

    def __init__(self, kept_max: int = _KEPT_MAX) -> None:
        self._free: deque[memoryview] = deque(maxlen=kept_max)

    def __len__(self) -> int:
        """How many are kept."""
        return len(self._free)

    def take(self, length: int) -> memoryview:
        """At least so many bytes, of any content."""
        try:
            scratch = self._free.pop()
        except IndexError:
            return _new(length)
        return scratch if len(scratch) >= length else _new(length)

    def give_back(self, scratch: memoryview) -> None:
        """It is not used any more."""
        if len(scratch) * len(self._free) < _POOL_BYTES:
            self._free.append(scratch)

    def lend(self, length: int) -> memoryview:
        """So many bytes, of any content, to be handed on: they come back when the last view of them is gone."""
        scratch = self.take(length)
        owner = (ctypes.c_char * len(scratch)).from_buffer(scratch)
        weakref.finalize(owner, self.give_back, scratch)
        return memoryview(owner).cast("B")[:length]

    def allocate(self, length: int) -> Writable:
        """So many bytes, of any content: lent, unless they are too few to keep a piece of the pool for."""
        return self.lend(length) if length >= _HUGE_BYTES else uncleared(length)

    def clear(self) -> None:
        """Keep none of those that are kept now."""
        self._free.clear()


STAGED: Final = Scratches(_STAGED_MAX)  # what all bricks of a process write from and read into
RECEIVED: Final = Scratches(FLIGHTS_MAX)  # segments as they come from a mount: the disks take them from there
PARITY: Final = Scratches(FLIGHTS_MAX)
REBUILT: Final = Scratches(FLIGHTS_MAX)  # each holds the shards that others are computed from, and those


def _new(length: int) -> memoryview:
    """In huge pages, as far as they would be half full.

    A disk takes only so many pieces of memory in one request, and a virtual one pays for each (ADR 7).
    """
    huge = (length + _HUGE_BYTES // 2) // _HUGE_BYTES * _HUGE_BYTES
    if not huge:
        return memoryview(mmap.mmap(-1, max(1, length), mmap.MAP_PRIVATE))
    length = max(length, huge)
    mapped = mmap.mmap(-1, length + _HUGE_BYTES, mmap.MAP_PRIVATE)  # what is never touched takes no memory
    start = -ctypes.addressof(ctypes.c_char.from_buffer(mapped)) % _HUGE_BYTES
    with suppress(OSError):  # a kernel without them
        mapped.madvise(mmap.MADV_HUGEPAGE, start, huge)
    return memoryview(mapped)[start : start + length]
