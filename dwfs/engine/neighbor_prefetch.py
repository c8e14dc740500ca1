"""Prefetch of the small files that are stored next to one being read, and so were written together with it.

Only leased files are fetched. Each request spends credit that reads of small files earn, mostly by hitting the cache,
so scattered reads of a large volume seldom make one.
"""

from functools import partial
from typing import Final

from dwd.model.cluster_version import TREE_PREFETCH
from dwd.model.ids import InodeNumber
from dwd.wire.messages import Neighbors
from dwfs.cache.blocks import BlockCache
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import CacheCounters
from dwfs.client.calls import Call
from dwfs.engine.inodes import Inodes
from dwfs.engine.native_reads import NativeReads

_COST: Final = 32  # a miss earns 1
_EARNED_BY_HIT: Final = 8
_CREDIT_MAX: Final = 8 * _COST


class NeighborPrefetcher:
    """The mount's request for neighbors, of which one is outstanding at a time."""

    def __init__(self, native: NativeReads, coherence: Coherence, inodes: Inodes, blocks: BlockCache) -> None:
        self._native = native
        self._coherence = coherence
        self._inodes = inodes
        self._blocks = blocks
        self._credit = _CREDIT_MAX
        self._call: Call | None = None

    def hit(self) -> None:
        """Record that a small file was read from the block cache."""
        self._credit = min(_CREDIT_MAX, self._credit + _EARNED_BY_HIT)

    def missed(self, number: InodeNumber) -> None:
        """Record that a small file was read from the daemon, and perhaps request its neighbors."""
        self._credit = min(_CREDIT_MAX, self._credit + 1)
        is_possible = self._coherence.version >= TREE_PREFETCH and self._coherence.leases.covers(number)
        if is_possible and self._credit >= _COST and (self._call is None or self._call.is_over):
            self._credit -= _COST
            counters = self._inodes.sample_counters()
            self._call = self._native.request_neighbors(number)
            self._call.when_over(partial(self._store, counters))

    def _store(self, counters: CacheCounters, call: Call) -> None:
        if not isinstance(call.reply, Neighbors) or counters.forgotten != self._inodes.forgotten:
            return  # each file is then read on demand, which reports any error
        for file in call.reply.files:
            is_current = self._inodes.cache.revision(file.number) == file.changed
            if is_current and self._coherence.leases.covers(file.number, counters.changes):
                self._blocks.put(file.number, 0, file.changed, bytes(call.payload[file.at : file.at + file.length]))
