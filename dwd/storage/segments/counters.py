"""Statistics of segment reads and writes since startup."""

import attrs


@attrs.define
class SegmentStatistics:
    """Counters of segment I/O."""

    segments_written: int = 0
    bytes_written: int = 0
    data_written: int = 0  # before compression and encryption
    shards_failed: int = 0  # could not be written; the segment was kept without them
    fallbacks: int = 0  # segments written with weaker protection than wanted
    reads: int = 0
    bytes_read: int = 0
    bytes_located: int = 0
    bytes_read_directly: int = 0  # the part that mounts have read from shard files
    polled: int = 0  # ranges that a disk supplied without a thread handoff
    reconstructed: int = 0  # ranges reconstructed from other shards
    damaged: int = 0  # shards that failed a check when read
    missing: int = 0  # shards missing from their brick
    hedges: int = 0  # ranges reconstructed because their shard was slow
    hedges_won: int = 0  # hedges that finished before the slow read
    shards_rebuilt: int = 0
    shards_delegated: int = 0  # that the node of their target brick fetched and decoded
    bytes_rebuilt: int = 0
    encoding_s: float = 0.0  # thread time spent on parity, digests and checksums
    decoding_s: float = 0.0  # thread time spent on reconstruction
