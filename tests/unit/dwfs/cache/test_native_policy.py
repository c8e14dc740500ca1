"""Which reads are left to Python, and the events that end a grant."""

import pytest
from msgspec.structs import replace

from dwd.model.inode import Inode
from dwd.model.units import GIB, KIB, MIB
from dwfs.cache.coherence import Coherence
from dwfs.cache.inodes import SPECULATIVE, InodeCache
from dwfs.cache.leases import Lease, Leases
from dwfs.cache.native_policy import Congestion, Usage, is_worth_mapping, slow_lanes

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


@pytest.mark.parametrize(
    ("late_at", "timely", "is_paused"),
    [((0, 0.5, 1), 9, True), ((0,) * 50, 0, False), ((0, 0.5, 1), 20, False), ((0, 11, 22), 0, False)],
    ids=["lasting", "one stall", "a small share", "far apart"],
)
def test_maps_pause_only_if_many_reads_stay_late(late_at, timely, is_paused):
    congestion = Congestion()
    for now in late_at:
        congestion.record_timely(timely)
        congestion.record_late(now)
    assert (congestion.paused_until > late_at[-1]) == is_paused


def test_the_pause_doubles_up_to_a_limit_while_congestion_recurs():
    congestion, now, pauses = Congestion(), 0, []
    for calm_s in (0, 0, 0, 0, 0, 0, 1000):
        for delay_s in (calm_s, calm_s + 1, calm_s + 2, calm_s + 3):
            congestion.record_late(now + delay_s)
        pauses.append(congestion.paused_until - (now + calm_s + 1))
        now = congestion.paused_until
    assert pauses == [30, 60, 120, 240, 480, 480, 30]
