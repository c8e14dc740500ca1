"""Packed bytes: what comes back is what went in, and no more room is taken than was expected."""

import random
from contextlib import suppress

import pytest
import zstandard
from hypothesis import given
from hypothesis import strategies as st

from dwd.codec.compression import PACK_BYTES_MIN, pack, unpack
from dwd.model.errors import BadRequest
from dwd.model.units import MIB

TEXT = b"".join(b"line %d of a log\n" % number for number in range(250_000))[: 4 * MIB]
NOISE = random.Random(1).randbytes(4 * MIB)


@pytest.mark.parametrize("raw", [TEXT, TEXT[:PACK_BYTES_MIN], bytearray(TEXT[:70_000]), memoryview(TEXT)[5:99_999]])
def test_what_pays_is_packed(raw: bytes) -> None:
    """And comes back as it was."""
    packed = pack(raw)
    assert packed is not None
    assert len(packed) < len(raw) / 2
    assert unpack(packed, len(raw)) == raw


def test_what_does_not_pay_is_left_alone() -> None:
    """Noise, what is mostly noise, and what is short."""
    for raw in (NOISE, NOISE[:1000], NOISE[: 3 * MIB] + bytes(100_000), TEXT[: PACK_BYTES_MIN - 1]):
        assert pack(raw) is None


def test_a_sample_decides(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of noise only a little is ever looked at."""
    seen: list[int] = []
    compressor = zstandard.ZstdCompressor

    class Watched:
        def __init__(self, level: int, write_checksum: bool) -> None:
            self._inner = compressor(level=level, write_checksum=write_checksum)

        def compress(self, raw: bytes) -> bytes:
            """As it does."""
            seen.append(len(raw))
            return self._inner.compress(raw)

    monkeypatch.setattr(zstandard, "ZstdCompressor", Watched)
    assert pack(NOISE) is None
    assert sum(seen) < 40_000


def test_a_bomb_is_refused() -> None:
    """By what it says of itself, before room is made; and one that says nothing, too."""
    bomb = zstandard.ZstdCompressor().compress(bytes(100 * MIB))
    assert len(bomb) < 20_000
    with pytest.raises(BadRequest, match=f"{100 * MIB} bytes; the limit is {4 * MIB}"):
        unpack(bomb, 4 * MIB)
    silent = zstandard.ZstdCompressor(write_content_size=False).compress(bytes(100 * MIB))
    with pytest.raises(BadRequest):
        unpack(silent, 4 * MIB)


def test_damage_is_named() -> None:
    """Whatever was cut, changed or put behind it."""
    packed = pack(TEXT[:100_000])
    assert packed is not None
    for wrong in (b"", packed[:-1], packed + b"x", b"x" + packed, packed[:50] + packed[60:]):
        with pytest.raises(BadRequest):
            unpack(wrong, MIB)


@given(st.binary(max_size=300))
def test_any_bytes_are_unpacked_or_refused(raw: bytes) -> None:
    """Nothing else is ever raised."""
    with suppress(BadRequest):
        assert len(unpack(raw, 1000)) <= 1000
