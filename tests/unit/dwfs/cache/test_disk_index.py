"""The disk cache index returns only data that is still in place."""

import random

from dwd.model.units import MIB
from dwfs.cache.disk_index import ALIGNMENT_BYTES, ALLOCATION_BYTES, FRAME_BYTES, DiskIndex, Piece


def _pages(piece: Piece) -> range:
    return range(piece.position % MIB, piece.position % MIB + piece.length, ALIGNMENT_BYTES)


def test_a_hit_never_points_to_overwritten_data() -> None:
    """Pieces of any length wrap around a small file many times, and the index is rebuilt from outdated records."""
    rng, index, owners, hits = random.Random(1), DiskIndex(MIB), dict[int, Piece](), 0
    for step in range(3000):
        if step % 100 == 0:
            index = DiskIndex(MIB, set(owners.values()))
        name, start = bytes([rng.randrange(3)]), rng.randrange(MIB // 2)
        end = start + rng.choice((1, 4096, FRAME_BYTES, 3 * FRAME_BYTES))
        found = index.find(name, start, end)
        for piece in found or ():
            assert {owners[at] for at in _pages(piece)} == {piece}
            assert piece.start <= start < piece.end
            start = piece.end
        hits += found is not None
        assert found is None or start >= end
        if found is None:
            index.publish(piece := index.allocate(name, start, end - start, b""))
            assert _pages(piece).stop <= MIB
            owners |= dict.fromkeys(_pages(piece), piece)
        assert len(index._ring) <= MIB // ALLOCATION_BYTES
        assert index.data_bytes == sum(piece.length for piece in index._ring)
    assert hits > 300


def test_a_piece_is_found_only_if_it_is_written_before_its_space_is_reused() -> None:
    index = DiskIndex(MIB)
    late, last = (index.allocate(name, 0, MIB // 2, b"") for name in (b"late", b"last"))
    assert index.find(b"last", 0, 1) is None
    index.publish(late)
    index.publish(last)
    assert (index.find(b"late", 0, 1), index.find(b"last", 0, 1)) == (None, [last])
