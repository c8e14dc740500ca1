"""How far a replica has gone, beside its log."""

from pathlib import Path

import pytest

from dwd.codec.high_water_mark import HighWaterMark, decode_reach, encode_reach
from dwd.model.errors import CorruptIdentity
from dwd.model.ids import Term

REACH = HighWaterMark(Term(70_000), 3, 5 << 20)
GOLDEN = Path(__file__).parents[2] / "golden" / "reach_v1.bin"


def test_bytes_have_not_changed() -> None:
    """Another version of the program reads what this one wrote."""
    assert encode_reach(REACH) == GOLDEN.read_bytes()
    assert decode_reach(GOLDEN.read_bytes()) == REACH


def test_every_flipped_byte_is_found() -> None:
    """No damaged file tells a term."""
    raw = encode_reach(REACH)
    for at in range(len(raw)):
        with pytest.raises(CorruptIdentity):
            decode_reach(raw[:at] + bytes([raw[at] ^ 4]) + raw[at + 1 :])
