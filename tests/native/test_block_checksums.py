"""The native checksums are those of the stored format."""

import random

import pytest
import xxhash

from dwd.codec.blocks import block_bytes, block_checksums, checksum_of
from dwd.model.units import KIB, MIB
from dwd.system.native._native import checksums


@pytest.mark.parametrize("length", [0, 1, 240, 241, 16 * KIB, 16 * KIB + 1, 4 * MIB + 5])
def test_checksums_match_the_reference(length):
    data, block = memoryview(random.Random(length).randbytes(length + 1))[1:], block_bytes(length)
    expected = tuple(xxhash.xxh3_64_intdigest(data[at : at + block]) for at in range(0, length, block))
    assert (block_checksums(data), checksum_of(data)) == (expected, xxhash.xxh3_64_intdigest(data))


def test_a_block_size_must_be_positive():
    with pytest.raises(ValueError, match="not positive"):
        checksums(b"data", 0)
