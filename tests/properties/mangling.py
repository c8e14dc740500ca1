"""How bytes go wrong: at random, by a flip, a cut, a splice, a length that lies; and from within, sealed again.

Rules: everything is drawn from the random numbers that are given, so hypothesis can repeat and shrink it. A mangling
from within knows what the bytes say (values of msgpack, fields of numbers, words of text) and spoils that: what the
checksum before it would have caught is caught by what stands behind.
"""

from collections.abc import Callable
from random import Random
from typing import Any, Final

import attrs
import msgspec

_BYTES_MAX: Final = 3000  # of random ones
_LYING: Final = [0, 1, 0x7F, 0x80, 0xFF, 0x7FFF, 0xFFFF, 0x7FFFFFFF, 0xFFFFFFFF, (1 << 63) - 1, 1 << 63, (1 << 64) - 1]
_HEADS: Final = [
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\xff\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdb\x7f\xff\xff\xff",
    b"\xc1",
    b"\xd9\x02\xff\xfe",
]
_VALUES: Final[list[Any]] = [
    0, 1, -1, 255, 1 << 31, (1 << 63) - 1, 1 << 63, (1 << 64) - 1, -(1 << 63),
    0.0, -1.5, float("nan"), float("inf"), 1e300,
    True, False, None, b"", b"\0" * 16, b"x" * 300, "", "x" * 300, "\0", "\u202e", "1" * 5000,
    [], [[]], [0] * 300, {}, {"a": 1}, {1: 2},
]  # fmt: skip
_WORDS: Final = [
    "", "0", "-1", "9" * 5000, "1e999", "nan", "[" * 3000, "{a=" * 500, '"', "\\", "\x00", "\ud800", "\u202e", "=",
    "\n", "[a]\n",
    "a.b", "+", "/", ":", "99999", str(1 << 64), "-" + "9" * 40, "٣", "replica", "raid6(", "'''", "0x",
    "2026-13-40", "\u017f", "\u0130",
]  # fmt: skip

Mangling = Callable[[Random, bytes], bytes]


def random_bytes(draw: Random, _: bytes) -> bytes:
    """Nothing that was ever written."""
    return draw.randbytes(draw.choice([0, 1, 5, 24, 100, draw.randrange(_BYTES_MAX)]))


def flipped(draw: Random, raw: bytes) -> bytes:
    """A few bits are others."""
    changed = bytearray(raw)
    for _ in range(draw.randint(1, 4) if raw else 0):
        changed[draw.randrange(len(changed))] ^= 1 << draw.randrange(8)
    return bytes(changed)


def cut(draw: Random, raw: bytes) -> bytes:
    """The end is missing, or the beginning."""
    at = draw.randint(0, len(raw))
    return raw[:at] if draw.random() < 0.7 else raw[at:]


def extended(draw: Random, raw: bytes) -> bytes:
    """More follows than should."""
    return raw + draw.choice([b"\0", b"\0" * 5000, raw, draw.randbytes(40)])


def spliced(draw: Random, raw: bytes) -> bytes:
    """A piece is missing, doubled, or stands elsewhere."""
    start, end, at = (draw.randint(0, len(raw)) for _ in range(3))
    piece = raw[min(start, end) : max(start, end)]
    rest = raw if draw.random() < 0.5 else raw[: min(start, end)] + raw[max(start, end) :]
    return rest[:at] + piece + rest[at:]


def lying(draw: Random, raw: bytes) -> bytes:
    """A number in it is one that breaks things, or a value claims to be huge."""
    at = draw.randint(0, len(raw))
    if draw.random() < 0.5:
        return raw[:at] + draw.choice(_HEADS) + raw[at + draw.randint(0, 6) :]
    size = draw.choice([1, 2, 4, 8])
    number = (draw.choice(_LYING) & ((1 << 8 * size) - 1)).to_bytes(size, draw.choice(["little", "big"]))
    return raw[:at] + number + raw[at + size :]


def nested(draw: Random, _: bytes) -> bytes:
    """Deeper than anybody needs."""
    return draw.choice([b"\x91", b"\x81\x01", b"\x92\x01"]) * draw.choice([50, 2000, 100_000])


OUTER: Final[tuple[Mangling, ...]] = (random_bytes, flipped, cut, extended, spliced, lying, nested)


def other_values(draw: Random, raw: bytes) -> bytes:
    """What msgpack says, with another value somewhere."""
    try:
        value = msgspec.msgpack.decode(raw)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
        return flipped(draw, raw)
    for _ in range(draw.randint(1, 3)):
        value = _other(draw, value)
    return msgspec.msgpack.encode(value)


def _other(draw: Random, value: Any) -> Any:
    if isinstance(value, list) and value and draw.random() < 0.85:
        changed = list(value)
        at = draw.randrange(len(changed))
        match draw.randrange(8):
            case 0:
                del changed[at]
            case 1:
                changed.insert(at, draw.choice(_VALUES))
            case 2:
                changed[at] = draw.choice(changed)
            case _:
                changed[at] = _other(draw, changed[at])
        return changed
    if isinstance(value, dict) and value and draw.random() < 0.85:
        key = draw.choice(list(value))
        return value | {key: _other(draw, value[key])}
    if isinstance(value, int) and draw.random() < 0.5:
        return max(-(1 << 63), min((1 << 64) - 1, value + draw.choice([-1, 1, 255, 1 << 32])))
    if isinstance(value, bytes) and value and draw.random() < 0.5:
        return draw.choice(OUTER[1:4])(draw, value)
    return draw.choice(_VALUES)


def other_words(draw: Random, raw: bytes) -> bytes:
    """Text with words in it that nobody expects."""
    text = raw.decode("utf-8", "surrogateescape")
    for _ in range(draw.randint(1, 3)):
        start, end = sorted((draw.randint(0, len(text)), draw.randint(0, len(text))))
        text = text[:start] + draw.choice(_WORDS) + text[draw.choice([start, end]) :]
    return text.encode("utf-8", "surrogatepass" if draw.random() < 0.1 else "surrogateescape") if _fits(text) else raw


def _fits(text: str) -> bool:
    return not any(0xD800 <= ord(char) < 0xDC80 or 0xDD00 <= ord(char) < 0xE000 for char in text)


@attrs.frozen
class Inside:
    """How to get at what is inside of sealed bytes, how to seal it again, and what spoils it."""

    opened: Callable[[bytes], bytes]
    sealed: Callable[[bytes, bytes], bytes]  # what is inside now, and the bytes as they were
    manglings: tuple[Mangling, ...]

    def mangled(self, draw: Random, raw: bytes) -> bytes:
        """Spoilt inside, and sealed."""
        try:
            inner = self.opened(raw)
        except ValueError:  # spoilt before, as much of the corpus is: then all of it goes inside
            inner = raw
        return self.sealed(draw.choice(self.manglings)(draw, inner), raw)


def mangled(draw: Random, seeds: tuple[bytes, ...], inside: Inside | None) -> bytes:
    """One of the valid ones, spoilt once or twice."""
    raw = draw.choice(seeds)
    if inside is not None and draw.random() < 0.5:
        raw = inside.mangled(draw, raw)
        if draw.random() < 0.7:
            return raw
    for _ in range(draw.randint(1, 2)):
        raw = draw.choice(OUTER)(draw, raw)
    return raw
