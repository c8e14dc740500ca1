"""Erasure coding: splitting a segment into k data shards, computing m parity shards, and reconstruction.

The code is systematic and bytewise: shard i holds bytes [i*L, (i+1)*L) of the segment, and any range of k shards
determines the same range of every other shard. Start with `dwd.ec.layout`, then read `dwd.ec.reed_solomon`. Only
`dwd.ec.isal` uses the C library.
"""
