"""RowOverlay: order is made when it is asked for, and is right whenever that is."""

import random

import pytest

from dwd.metastore import row_overlay
from dwd.metastore.row_overlay import RowOverlay

ALL = (b"", b"\xff" * 3)


def keys(overlay: RowOverlay, start: bytes, end: bytes, rows_max: int = 1000, *, reverse: bool = False) -> list[bytes]:
    """Of a page."""
    return [key for key, _ in overlay.page(start, end, rows_max, reverse=reverse)]


def test_pages_are_in_order_whatever_came_between_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rows that are put before, between and after pages stand where they belong, once each, with their newest value."""
    monkeypatch.setattr(row_overlay, "_RUN_ROWS", 512)
    chance = random.Random(4)
    overlay = RowOverlay()
    expected: dict[bytes, bytes | None] = {}
    for step in range(3000):
        key = chance.randbytes(2)
        value = None if step % 7 == 0 else b"%d" % step
        overlay.rows[key] = value
        expected[key] = value
        if step % 20 == 0:
            start, end = sorted(chance.randbytes(chance.randrange(3)) for _ in range(2))
            assert keys(overlay, start, end, 5000) == sorted(one for one in expected if start <= one < end)
        if step % 50 == 0:
            assert overlay.page(*ALL, 5000, reverse=False) == sorted(expected.items())
    assert len(overlay) == len(expected)
    assert list(overlay.in_order()) == sorted(expected.items())


def test_a_page_has_its_start_but_not_its_end() -> None:
    """A range is half open, from either side, and cut where it was asked to be."""
    overlay = RowOverlay()
    for key in (b"c", b"a", b"d", b"b"):
        overlay.rows[key] = b""
    assert keys(overlay, b"a", b"d") == [b"a", b"b", b"c"]
    assert keys(overlay, b"a", b"d", 2) == [b"a", b"b"]
    assert keys(overlay, b"b", b"e", 2, reverse=True) == [b"d", b"c"]
