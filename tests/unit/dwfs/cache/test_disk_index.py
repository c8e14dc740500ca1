"""What the index of a disk cache finds is where it was put, and of the revision that is asked for."""

import random

from msgspec.structs import replace

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.units import MIB
from dwfs.cache.blocks import BLOCK_BYTES
from dwfs.cache.disk_index import ROOM_BYTES, DiskIndex
from dwfs.cache.inodes import AHEAD


def _inode(number: int = 2, changed: int = 5) -> Inode:
    return Inode(LogIndex(changed), InodeNumber(number), 0o100644, 1, 0, 0, 0, 0, 0, size=MIB)


def _keep(index: DiskIndex, inode: Inode, start: int = 0, end: int = 10) -> int:
    pieces = index.place(inode, start, end)
    for piece in pieces:
        piece.checksum = 0
    return len(pieces)


def test_what_is_found_has_not_been_written_over() -> None:
    """Round and round a small file, with pieces of any length; it never grows, nor does the index."""
    chance, size = random.Random(1), MIB + 1000
    index, owners, hits = DiskIndex(size), dict[int, tuple[Inode, int]](), 0
    for _ in range(3000):
        inode, start = _inode(chance.randrange(3), chance.choice((5,) * 50 + (4,))), chance.randrange(MIB // 2)
        end = start + chance.choice((1, 4096, BLOCK_BYTES, 3 * BLOCK_BYTES))
        found = index.find(inode, start, end)
        for piece in found or ():
            assert {owners[at] for at in range(piece.at, piece.at + piece.length, ROOM_BYTES)} == {(inode, piece.start)}
            assert piece.start <= start < piece.start + piece.length
            start = piece.start + piece.length
        hits += found is not None
        assert found is None or start >= end
        for piece in () if found else index.place(inode, start, end):
            assert piece.at + piece.length <= size
            owners |= dict.fromkeys(range(piece.at, piece.at + piece.length, ROOM_BYTES), (inode, piece.start))
            piece.checksum = 0
        assert len(index._ring) <= size // ROOM_BYTES
    assert hits > 300


def test_a_stream_that_was_cut_anywhere_is_found_however_it_is_cut() -> None:
    """Once it is written; and it is not kept twice."""
    index = DiskIndex(MIB)
    _keep(index, _inode(), 0, 100_000)
    (piece,) = index.place(_inode(), 100_000, 120_000)
    assert index.find(_inode(), 90_000, 110_000) is None
    piece.checksum = 0
    assert index.find(_inode(), 90_000, 110_000) is not None
    assert _keep(index, _inode(), 0, 120_000) == 0


def test_only_a_time_of_access_keeps_the_bytes() -> None:
    """Any other revision finds nothing; one that the daemon has not given keeps nothing."""
    index, before = DiskIndex(MIB), _inode()
    _keep(index, before)
    read, written = replace(_inode(changed=6), atime=1), replace(_inode(changed=7), atime=1, mtime=2)
    assert index.find(read, 0, 10) is None
    index.follow(before, read)
    assert index.find(read, 0, 10) is not None
    index.follow(read, written)
    assert index.find(written, 0, 10) is None
    assert _keep(index, _inode(changed=AHEAD + 1)) == _keep(index, before) == 0
