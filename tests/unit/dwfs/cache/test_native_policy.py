"""Which reads are left to Python, and the events that end a grant."""

import pytest
from msgspec.structs import replace

from dwd.model.inode import Inode
from dwd.model.units import GIB, KIB, MIB
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import SPECULATIVE, InodeCache
from dwfs.cache.leases import Lease, Leases
from dwfs.cache.native_policy import Usage, is_worth_mapping, slow_lanes

FILE = replace(Inode(*[0] * (len(Inode.__struct_fields__) - len(Inode.__struct_defaults__))), number=9, content=3)
EVENTS = {
    "new contents": lambda coherence, cache: cache.put(replace(FILE, changed=5, content=5)),
    "a local change": lambda coherence, cache: cache.put_speculative([replace(FILE, changed=SPECULATIVE)], 1),
    "an eviction": lambda coherence, cache: cache.put(replace(FILE, number=10)),
    "an invalidation": lambda coherence, cache: cache.clear(),
    "a returned lease": lambda coherence, cache: coherence.leases.remove(coherence.leases.find(1)),
    "a recall": lambda coherence, cache: coherence.recall(),
    "a new connection": lambda coherence, cache: coherence.welcome(exclusive=True),
}


@pytest.mark.parametrize("event", EVENTS)
def test_a_file_is_watched_until_its_data_may_change(event):
    coherence = Coherence(Leases(lambda: 0.0))
    cache = InodeCache(1, coherence.watch)
    coherence.leases.add(Lease(1, False, (9,), 0, 0.0, 0, 0), 0.0)
    coherence.watch.watched[9] = FILE
    cache.put(replace(FILE, changed=4, atime=77))
    assert coherence.watch.watched
    EVENTS[event](coherence, cache)
    assert not coherence.watch.watched


def test_a_map_is_requested_only_if_it_will_be_used():
    assert is_worth_mapping(MIB, 128 * KIB, 1, 1, is_written=False)
    assert is_worth_mapping(GIB, 4096, 3, 1, is_written=False)
    assert not is_worth_mapping(GIB, 4096, 2, 2, is_written=False), "a header and a footer"
    assert not is_worth_mapping(4096 * GIB, 4096, 10_000, 1, is_written=False)
    assert not is_worth_mapping(GIB, 4096, 20, 20, is_written=True), "a database that will soon write again"


def test_only_slow_predictable_reads_without_the_kernels_read_ahead_need_the_mounts():
    distant = Usage(reads=100, bytes=100 * 128 * KIB, regular_reads=98, peak_bytes=256 * KIB, seconds=2.0)
    assert distant.needs_read_ahead
    for change in ({"seconds": 0.05}, {"regular_reads": 3}, {"peak_bytes": 4 * MIB}):
        assert not distant._replace(**change).needs_read_ahead


def test_a_lane_is_slow_only_beside_faster_ones():
    assert slow_lanes({1: 0.002, 2: 0.003, 3: 0.3}) == [3]
    assert slow_lanes({1: 0.2, 2: 0.2, 3: 0.3}) == slow_lanes({1: 0.0001, 2: 0.01}) == slow_lanes({}) == []
