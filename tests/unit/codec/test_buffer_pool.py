"""Memory that is used again."""

import ctypes
import mmap
import subprocess
import sys

from dwd.codec.buffer_pool import STAGED, BufferPool, give_back_freed_memory, held_by, joined


def test_memory_to_work_in_is_used_again() -> None:
    """What was given back is taken next, if it is long enough; two never have the same; few are kept."""
    scratches = BufferPool()
    first, second = scratches.take(100), scratches.take(100)
    assert first.obj is not second.obj
    scratches.give_back(first)
    assert scratches.take(50).obj is first.obj
    scratches.give_back(first)
    assert len(scratches.take(200)) == 200
    for _ in range(100):
        scratches.give_back(memoryview(bytearray(1)))
    assert len(scratches) <= 2


def test_one_piece_is_handed_on() -> None:
    """What is in one piece is not copied; holes and ends may be empty."""
    piece = bytearray(b"abc")
    assert joined([b"", piece, b""]) is piece
    assert joined([piece, memoryview(b"d")]) == b"abcd"
    assert joined([b""]) == b""


def test_it_begins_at_a_page() -> None:
    """A disk would refuse it otherwise."""
    scratch = BufferPool().take(5000)
    assert ctypes.addressof(ctypes.c_char.from_buffer(scratch)) % mmap.PAGESIZE == 0


def test_what_is_large_begins_at_a_huge_page() -> None:
    """And is given back with all else that is not used."""
    scratch = BufferPool().take((2 << 20) + 4096)
    assert ctypes.addressof(ctypes.c_char.from_buffer(scratch)) % (2 << 20) == 0
    assert len(scratch) == (2 << 20) + 4096
    STAGED.give_back(scratch)
    give_back_freed_memory()
    assert not len(STAGED)


def test_what_is_lent_comes_back_with_its_last_view() -> None:
    """Not before: the next read would write over bytes that wait for a socket."""
    scratches = BufferPool()
    part = memoryview(scratches.lend(8192))[100:200]
    assert (len(scratches), held_by(part)) == (0, 8192)
    del part
    assert len(scratches) == 1


def test_what_is_freed_is_kept() -> None:
    """A process that was told so clears no new pages for a piece as long as the last; one that was not, does."""
    program = """
import resource, sys
from dwd.codec.buffer_pool import keep_freed_memory
if sys.argv[1] == "keep":
    assert keep_freed_memory()
def piece():
    return bytes(bytearray(1 << 20))
piece()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(100):
    piece()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
    faults = {way: int(subprocess.check_output([sys.executable, "-c", program, way])) for way in ("keep", "drop")}
    assert faults["keep"] < 1000 < faults["drop"], faults


def test_what_is_freed_is_given_back_in_the_end() -> None:
    """Also what lies between pieces that live, which the allocator keeps for ever."""
    program = """
from pathlib import Path
from dwd.codec.buffer_pool import give_back_freed_memory, keep_freed_memory
def resident():
    return int(Path("/proc/self/statm").read_text().split()[1]) >> 8
assert keep_freed_memory()
kept = []
for _ in range(40):
    piece = bytearray(1 << 20)
    kept.append(bytearray(1 << 20))  # a small one would fit in a hole that the imports have left
    kept.append(piece)
before = resident()
del piece, kept[1::2]
freed = resident()
give_back_freed_memory()
print(before - freed, freed - resident())
"""
    at_once, in_the_end = map(int, subprocess.check_output([sys.executable, "-c", program]).split())
    assert at_once < 10, "MiB: nothing needs to be given back"
    assert in_the_end > 30
