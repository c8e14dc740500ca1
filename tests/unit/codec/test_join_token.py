"""Join tokens: read back as they were made, and never in part."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.codec.join_token import JoinToken, TokenKind, decode_token, encode_token, token_hash
from dwd.model.errors import BadToken
from dwd.model.ids import VolumeId

TOKEN = JoinToken(
    VolumeId(bytes(range(16))), bytes(range(32)), bytes(range(32, 64)), ("10.0.0.1:7420", "[fd00::1]:7420")
)
TEXT = encode_token(TOKEN)
GOLDEN = Path(__file__).parents[2] / "golden"


def test_pinned() -> None:
    """A token that an older version made lets a node of this one in."""
    assert (GOLDEN / "join_token_v1.txt").read_text().strip() == TEXT
    assert decode_token(TEXT) == TOKEN


def test_what_does_not_matter() -> None:
    """White space around it, and case."""
    assert decode_token(f"  {TEXT.upper()}\n") == TOKEN


@given(st.integers(5, len(TEXT) - 1), st.sampled_from("abcdefghijklmnopqrstuvwxyz234567018-ü"))
def test_mistyped(at: int, other: str) -> None:
    """One wrong character anywhere is found."""
    if TEXT[at] != other and at < len(TEXT) - 1:
        with pytest.raises(BadToken):
            decode_token(TEXT[:at] + other + TEXT[at + 1 :])


@pytest.mark.parametrize("text", ["", "dwj1.", "dwj1.aaaa", "dwj2." + TEXT[5:], TEXT[:-9], TEXT * 100, "x" + TEXT])
def test_what_is_no_token(text: str) -> None:
    """A part of one, one of another kind, and too much of it are refused."""
    with pytest.raises(BadToken, match="token"):
        decode_token(text)


@pytest.mark.parametrize(
    "lacking",
    [
        JoinToken(VolumeId(b"v"), bytes(32), bytes(32), ("h:1",)),
        JoinToken(VolumeId(bytes(16)), b"", bytes(32), ("h:1",)),
        JoinToken(VolumeId(bytes(16)), bytes(32), b"short", ("h:1",)),
        JoinToken(VolumeId(bytes(16)), bytes(32), bytes(32), ()),
    ],
)
def test_what_lacks_something(lacking: JoinToken) -> None:
    """A token without a part that joining needs is none, although its check fits."""
    with pytest.raises(BadToken, match="is incomplete"):
        decode_token(encode_token(lacking))


def test_hash() -> None:
    """The state has no secret in it, and two secrets have two hashes."""
    assert TOKEN.secret not in token_hash(TOKEN.secret)
    assert token_hash(TOKEN.secret) != token_hash(bytes(32))


def test_a_token_of_a_region_lets_no_node_in_and_the_other_way_round() -> None:
    """Neither is taken for the other, and what the cluster keeps of the secrets differs."""
    region = encode_token(TOKEN, TokenKind.REGION)
    assert decode_token(region, TokenKind.REGION) == TOKEN
    with pytest.raises(BadToken, match="this is a region token"):
        decode_token(region)
    with pytest.raises(BadToken, match="this is a node token"):
        decode_token(TEXT, TokenKind.REGION)
    assert token_hash(TOKEN.secret) != token_hash(TOKEN.secret, TokenKind.REGION)
