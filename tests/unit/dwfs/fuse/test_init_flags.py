"""The FUSE_INIT reply gets three more flags, but only if both messages are clearly recognized."""

import struct

import pytest

from dwfs.fuse.init_flags import patch_init_reply
from tests.unit.dwfs.fuse.init_messages import OFFERED, reply, request

_DONT_MASK = 0x40
_PARALLEL_DIROPS = 0x4_0000
_HANDLE_KILLPRIV_V2 = 0x1000_0000
_ALL = _DONT_MASK | _PARALLEL_DIROPS | _HANDLE_KILLPRIV_V2
_FLAGS_AT = 28


def test_exactly_three_flags_are_added() -> None:
    before = reply()
    after = patch_init_reply(request(), before)
    assert after is not None
    differing = [at for at, (old, new) in enumerate(zip(before, after, strict=True)) if old != new]
    assert differing == [_FLAGS_AT, _FLAGS_AT + 2, _FLAGS_AT + 3]
    assert struct.unpack_from("=I", after, _FLAGS_AT)[0] == 0x20_1039 | _ALL


def test_a_flag_that_the_kernel_does_not_offer_is_not_requested() -> None:
    """Kernels before 4.7 lack parallel directory operations, and those before 5.11 lack KILLPRIV_V2."""
    after = patch_init_reply(request(flags=OFFERED & ~(_PARALLEL_DIROPS | _HANDLE_KILLPRIV_V2)), reply())
    assert after is not None
    assert struct.unpack_from("=I", after, _FLAGS_AT)[0] == 0x20_1039 | _DONT_MASK


@pytest.mark.parametrize(
    ("offered", "taken"), [(0xFFFF_FFFF, 1 << (36 - 32) | 1 << (44 - 32)), (0x5FD, 1 << (36 - 32)), (0x3, 0)]
)
def test_direct_mappings_and_syncfs_are_requested_where_offered(offered, taken):
    init = bytearray(request())
    struct.pack_into("=I", init, 56, offered)
    after = patch_init_reply(bytes(init), reply())
    assert struct.unpack_from("=I", after, 48)[0] == taken
    assert bool(struct.unpack_from("=I", after, _FLAGS_AT)[0] & 1 << 30) == bool(taken)


def test_flags_that_libfuse_already_set_are_kept() -> None:
    complete = reply(flags=_ALL)
    assert patch_init_reply(request(), complete) == complete


@pytest.mark.parametrize(
    ("init_request", "init_reply"),
    [
        (request(opcode=1), reply()),
        (request(flags=OFFERED & ~_DONT_MASK), reply()),
        (request(major=8), reply()),
        (request(unique=3), reply()),
        (request()[:55], reply()),
        (request(), reply(error=-71)),
        (request(), reply(major=6)),
        (request(), reply(length=24)),
        (request(), reply()[:31]),
        (request(), reply()[:64]),
        (request(), b""),
        (b"", reply()),
    ],
)
def test_an_unrecognized_exchange_is_not_modified(init_request: bytes, init_reply: bytes) -> None:
    """The cases are an error, a short message, another request or protocol, and a flag that is not offered."""
    assert patch_init_reply(init_request, init_reply) is None
