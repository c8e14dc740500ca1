"""Sets of ids, as one bitmap for each run of consecutive ids."""

from collections.abc import Iterator
from typing import Final

from dwd.model.ids import SegmentId

RUN_IDS: Final = 1024  # part of the stored format


def locate(number: int) -> tuple[int, int]:
    """Return the run of an id, and the bitmap that has only that id."""
    return number // RUN_IDS, 1 << number % RUN_IDS


def ids_in(run: int, bitmap: int) -> Iterator[SegmentId]:
    """Yield the ids of a bitmap in ascending order."""
    while bitmap:
        lowest = bitmap & -bitmap
        yield SegmentId(run * RUN_IDS + lowest.bit_length() - 1)
        bitmap ^= lowest


def encode_bitmap(bitmap: int) -> bytes:
    """Return a bitmap in little-endian order, without trailing zeros."""
    return bitmap.to_bytes((bitmap.bit_length() + 7) // 8, "little")


def decode_bitmap(raw: bytes) -> int:
    """Reverse `encode_bitmap`."""
    return int.from_bytes(raw, "little")
