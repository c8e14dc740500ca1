"""Bytewise Reed-Solomon coding over GF(256): computing parity, and reconstructing from any k shards.

The matrix (ISA-L's Cauchy matrix in format version 1) must never change, because stored shards depend on it. With k =
1, parity shards are plain copies. All functions are thread-safe.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Final

from dwd.codec.buffer_pool import PARITY, Buffer, uncleared
from dwd.ec import isal
from dwd.ec.isal import Tables
from dwd.model.errors import SegmentLost
from dwd.model.ids import ShardIndex
from dwd.model.invariants import invariant
from dwd.model.protection import Protection

_PROTECTIONS_CACHED_MAX: Final = 64  # LRU; at most 16 KiB per entry
_DECODERS_CACHED_MAX: Final = 512  # LRU; one entry per erasure pattern


class Codec:
    """The Reed-Solomon codec for one protection (k+m)."""

    def __init__(self, protection: Protection) -> None:
        self.protection = protection

    def encode(self, data: bytearray | memoryview, shard_length: int) -> list[memoryview]:
        """Compute the m parity shards for the k contiguous data shards in `data`, which is not copied.

        With k = 1, the results are views of `data` itself.
        """
        k, m = self.protection.k, self.protection.m
        view = memoryview(data)
        invariant(len(view) >= k * shard_length, "E1", (len(view), k, shard_length))
        shards = [view[i * shard_length : (i + 1) * shard_length] for i in range(k)]
        if k == 1 or m == 0:
            return shards * m if k == 1 else []
        parity = memoryview(PARITY.allocate(m * shard_length))
        targets = [parity[i * shard_length : (i + 1) * shard_length] for i in range(m)]
        isal.encode_data(_encoder(self.protection), shards, targets, shard_length)
        return targets

    def reconstruct(
        self, available: Mapping[ShardIndex, Buffer], wanted: Sequence[ShardIndex], length: int
    ) -> dict[ShardIndex, Buffer]:
        """Reconstruct the wanted shards, or one range of them, from the same range of at least k shards.

        The results are not copied, because that would take as long as computing them. The caller must not modify them.

        Raises:
            SegmentLost: fewer than k shards are available.
        """
        lost = {index: uncleared(length) for index in wanted if index not in available}
        self.reconstruct_into(lost, available, length)
        return {index: available[index] for index in wanted if index in available} | lost

    def reconstruct_into(
        self, targets: Mapping[ShardIndex, Buffer], available: Mapping[ShardIndex, Buffer], length: int
    ) -> None:
        """Like reconstruct(), but write into the caller's buffers: reused memory is much cheaper than new.

        Raises:
            SegmentLost: fewer than k shards are available.
        """
        k = self.protection.k
        for index in (*available, *targets):
            invariant(0 <= index < self.protection.width, "E2", index)
        for index, buffer in (*available.items(), *targets.items()):
            invariant(len(buffer) == length, "E3", (index, len(buffer), length))
        if len(available) < k:
            raise SegmentLost(f"{k} shards are needed, but only {len(available)} are available")
        chosen = tuple(sorted(available)[:k])
        wanted = tuple(sorted(targets))
        if k == 1:
            for target in targets.values():
                memoryview(target)[:] = available[chosen[0]]
        elif wanted:
            tables = _decoder(self.protection, chosen, wanted)
            isal.encode_data(tables, [available[i] for i in chosen], [targets[i] for i in wanted], length)


@functools.lru_cache(_PROTECTIONS_CACHED_MAX)
def _rows(protection: Protection) -> list[bytes]:
    """Return the generator matrix rows. Row i computes shard i from the data shards."""
    k = protection.k
    matrix = isal.cauchy_matrix(protection.width, k)
    return [matrix[i * k : (i + 1) * k] for i in range(protection.width)]


@functools.lru_cache(_PROTECTIONS_CACHED_MAX)
def _encoder(protection: Protection) -> Tables:
    return isal.init_tables(b"".join(_rows(protection)[protection.k :]), protection.k)


@functools.lru_cache(_DECODERS_CACHED_MAX)
def _decoder(protection: Protection, chosen: tuple[ShardIndex, ...], lost: tuple[ShardIndex, ...]) -> Tables:
    """Return the decoding tables: the lost shards' rows times the inverse of the k chosen rows."""
    k, rows = protection.k, _rows(protection)
    inverse = isal.invert_matrix(b"".join(rows[index] for index in chosen), k)
    # A product of matrices is an encoding too: the rows of the inverse take the place of the data shards.
    product = [bytearray(k) for _ in lost]
    lost_rows = isal.init_tables(b"".join(rows[index] for index in lost), k)
    isal.encode_data(lost_rows, [inverse[i * k : (i + 1) * k] for i in range(k)], product, k)
    return isal.init_tables(b"".join(product), k)
