"""The answer to FUSE_INIT: three bits more, and only where that is beyond doubt."""

import struct

import pytest

from dwfs.fuse.init_flags import with_our_wishes

_OFFERED = 0xF3FF_FFFB  # what Linux 6.18 offers begins so
_DONT_MASK = 0x40
_PARALLEL_DIROPS = 0x4_0000
_HANDLE_KILLPRIV_V2 = 0x1000_0000
_ALL = _DONT_MASK | _PARALLEL_DIROPS | _HANDLE_KILLPRIV_V2
_FLAGS_AT = 28


def request(*, opcode: int = 26, unique: int = 2, major: int = 7, flags: int = _OFFERED) -> bytes:
    """What the kernel asks: a header of 40 bytes, and 64 more."""
    return struct.pack("=IIQQIIIHH", 104, opcode, unique, 0, 0, 0, 0, 0, 0) + struct.pack(
        "=IIII48x", major, 45, 131_072, flags
    )


def answer(*, length: int = 80, error: int = 0, unique: int = 2, major: int = 7, flags: int = 0x20_1039) -> bytes:
    """What libfuse says: a header of 16 bytes, and 64 more."""
    rest = struct.pack("=HHIIHH32x", 12, 9, 1 << 20, 1, 256, 0)
    return struct.pack("=IiQIIII", length, error, unique, major, 38, 131_072, flags) + rest


def test_three_bits_are_added() -> None:
    """And nothing else."""
    before = answer()
    after = with_our_wishes(request(), before)
    assert after is not None
    differing = [at for at, (one, other) in enumerate(zip(before, after, strict=True)) if one != other]
    assert differing == [_FLAGS_AT, _FLAGS_AT + 2, _FLAGS_AT + 3]
    assert struct.unpack_from("=I", after, _FLAGS_AT)[0] == 0x20_1039 | _ALL


def test_what_is_not_offered_is_not_asked_for() -> None:
    """A kernel before 4.7 has one lookup of a directory at a time, and one before 5.11 asks for capabilities."""
    after = with_our_wishes(request(flags=_OFFERED & ~(_PARALLEL_DIROPS | _HANDLE_KILLPRIV_V2)), answer())
    assert after is not None
    assert struct.unpack_from("=I", after, _FLAGS_AT)[0] == 0x20_1039 | _DONT_MASK


@pytest.mark.parametrize(
    ("offered", "taken"), [(0xFFFF_FFFF, 1 << (36 - 32) | 1 << (44 - 32)), (0x5FD, 1 << (36 - 32)), (0x3, 0)]
)
def test_direct_mappings_and_syncfs_are_requested_where_offered(offered, taken):
    init = bytearray(request())
    struct.pack_into("=I", init, 56, offered)
    after = with_our_wishes(bytes(init), answer())
    assert struct.unpack_from("=I", after, 48)[0] == taken
    assert bool(struct.unpack_from("=I", after, _FLAGS_AT)[0] & 1 << 30) == bool(taken)


def test_a_bit_that_is_there_stays() -> None:
    """A libfuse that asks by itself is not contradicted."""
    there = answer(flags=_ALL)
    assert with_our_wishes(request(), there) == there


@pytest.mark.parametrize(
    ("asked", "said"),
    [
        (request(opcode=1), answer()),
        (request(flags=_OFFERED & ~_DONT_MASK), answer()),
        (request(major=8), answer()),
        (request(unique=3), answer()),
        (request()[:55], answer()),
        (request(), answer(error=-71)),
        (request(), answer(major=6)),
        (request(), answer(length=24)),
        (request(), answer()[:31]),
        (request(), answer()[:64]),
        (request(), b""),
        (b"", answer()),
    ],
)
def test_what_is_not_that_answer_is_left_alone(asked: bytes, said: bytes) -> None:
    """An error, a short message, another request, another protocol, a kernel that does not offer it."""
    assert with_our_wishes(asked, said) is None
