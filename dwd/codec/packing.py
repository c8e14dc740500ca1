"""Bytes made smaller for a slow link, where that pays: one zstd frame, which says how long its content is.

Rules: a sample decides, so what cannot be made smaller costs next to nothing. What somebody else has packed gets as
much room as was expected and no more, whatever it says of itself.
"""

from typing import Final

import zstandard

from dwd.codec.memory import Buffer
from dwd.model.errors import BadRequest
from dwd.model.units import KIB

PACK_BYTES_MIN: Final = 512  # less is sent as it is: nothing would be gained
_LEVEL: Final = 1  # 270 MB/s of source code on one core; level 3 saves a twelfth more, and takes three times as long
_SAMPLES: Final = 8
_SAMPLE_BYTES: Final = 4 * KIB
_PAYS: Final = 0.9  # of its length, at most


def pack(raw: Buffer) -> bytes | None:
    """A zstd frame of these bytes; None: it would not be much shorter than they are."""
    if len(raw) < PACK_BYTES_MIN or not is_promising(raw):
        return None
    return _packed(raw)


def is_promising(raw: Buffer) -> bool:
    """By pieces from all over it, where there is enough to take some from: in a bounded time, however long it is."""
    if len(raw) <= 2 * _SAMPLES * _SAMPLE_BYTES:
        return True
    step, view = len(raw) // _SAMPLES, memoryview(raw)
    return _packed(b"".join(view[at : at + _SAMPLE_BYTES] for at in range(0, step * _SAMPLES, step))) is not None


def _packed(raw: Buffer) -> bytes | None:
    found = zstandard.ZstdCompressor(level=_LEVEL, write_checksum=True).compress(raw)
    return found if len(found) <= _PAYS * len(raw) else None


def unpack(packed: bytes, bytes_max: int) -> bytes:
    """What pack() was given.

    Raises:
        BadRequest: it is no such frame, or would come to more bytes than that.
    """
    try:
        length = zstandard.frame_content_size(packed)  # decompress() would make as much room as is written there
        if not 0 <= length <= bytes_max:
            raise BadRequest(f"packed bytes would come to {length} bytes; {bytes_max} are the most that may come")
        return zstandard.ZstdDecompressor().decompress(packed, allow_extra_data=False)
    except zstandard.ZstdError as error:
        raise BadRequest(f"not bytes that were packed: {error}") from error
