import random
from collections import Counter

import attrs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.protection import Protection
from dwd.model.units import GIB, KIB, MIB, TIB
from dwd.placement.capacity import capacity, capacity_weights, reserve_bytes, writable_space
from dwd.placement.rendezvous import Candidate, ShardPlacer
from dwd.ports import BrickSpace
from tests.harness.sizes import size


def test_the_reserve_is_five_percent_and_at_most_one_gibibyte() -> None:
    assert reserve_bytes(100 * MIB) == 5 * MIB
    assert reserve_bytes(10 * TIB) == GIB


def test_4_plus_2_on_six_devices_offers_two_thirds_of_the_space() -> None:
    """The reserve and the overhead of shard files are subtracted."""
    spaces = [BrickSpace(total=101 * GIB, free=51 * GIB, device=i) for i in range(6)]
    result = capacity(spaces, Protection(4, 2))
    assert 0.99 * 400 * GIB < result.total <= 400 * GIB
    assert 0.99 * 200 * GIB < result.free <= 200 * GIB


def test_bricks_on_one_device_share_its_capacity() -> None:
    result = capacity([BrickSpace(total=61 * GIB, free=61 * GIB, device=1)] * 6, Protection(4, 2))
    assert 0.99 * 40 * GIB < result.total == result.free <= 40 * GIB


def test_big_brick_cannot_take_two_shards_of_a_segment() -> None:
    """One huge disk among small ones contributes only one shard per segment."""
    small = [BrickSpace(total=11 * GIB, free=11 * GIB, device=i) for i in range(5)]
    huge = BrickSpace(total=11 * TIB, free=11 * TIB, device=9)
    equal = attrs.evolve(huge, total=11 * GIB, free=11 * GIB)
    assert capacity([*small, huge], Protection(4, 2)) == capacity([*small, equal], Protection(4, 2))


def test_a_device_with_only_its_reserve_left_is_full() -> None:
    spaces = [BrickSpace(total=100 * GIB, free=GIB, device=i) for i in range(3)]
    assert capacity(spaces, Protection(1, 2)).free == 0


@pytest.mark.parametrize(("online", "stores"), [(3, False), (4, True), (5, True), (0, False)])
def test_missing_bricks_lower_protection_before_capacity(online: int, stores: bool) -> None:
    """A volume accepts writes as long as k bricks are online."""
    spaces = [BrickSpace(total=10 * GIB, free=10 * GIB, device=i) for i in range(online)]
    assert (capacity(spaces, Protection(4, 2)).free > 0) == stores


def place_round_robin(shards: list[int], segments: int, width: int) -> list[Counter[int]]:
    """Assign each device's shards to the segments round-robin, and return each segment's shards per device."""
    placed: list[Counter[int]] = [Counter() for _ in range(segments)]
    position = 0
    for device, count in enumerate(shards):
        for _ in range(min(count, segments * width - position)):
            placed[position % segments][device] += 1
            position += 1
    return placed


@settings(derandomize=True, deadline=None, max_examples=size(66, 200))
@given(devices=st.lists(st.tuples(st.integers(0, 12), st.integers(1, 4)), min_size=1, max_size=5))
def test_the_reported_capacity_is_exact(devices: list[tuple[int, int]]) -> None:
    """The test places that many segments, and shows that one more does not fit."""
    protection = Protection(2, 1)
    shard = protection.shard_length(SEGMENT_BYTES_MAX) + 8 * KIB
    bricks = [
        BrickSpace(total=20 * TIB, free=GIB + shards * shard, device=device)
        for device, (shards, count) in enumerate(devices)
        for _ in range(count)
    ]
    segments = capacity(bricks, protection).free // SEGMENT_BYTES_MAX
    width = min(protection.width, len(bricks))
    if width < protection.k:
        assert segments == 0
        return
    placed = place_round_robin([min(shards, segments * count) for shards, count in devices], segments, width)
    for segment in placed:
        assert segment.total() == width
        assert all(segment[device] <= count for device, (_, count) in enumerate(devices))
    assert sum(min(shards, (segments + 1) * count) for shards, count in devices) < (segments + 1) * width


@pytest.mark.parametrize("seed", range(size(20, 300)))
def test_the_writable_space_matches_real_placement(seed):
    """Disks, inodes, weights, modes and failure domains are random."""
    rng = random.Random(seed)
    count, nodes = rng.choice([3, 6, 7, 12, 40]), rng.choice([1, 3, 5, 40])
    spaces = {
        brick: BrickSpace(
            total := rng.choice([100, 400, 400, 900]) * MIB, total, brick, inodes=rng.choice([None, 999, 90])
        )
        for brick in range(1, count + 1)
    }
    candidates = [Candidate(n, space.total if seed % 2 else 1, str(n % nodes)) for n, space in spaces.items()]
    placer = ShardPlacer(candidates)
    wanted = placer.fitting(rng.choice([Protection(4, 2), Protection(1, 2), Protection(8, 4), Protection(1, 0)]))
    offered = writable_space(candidates, spaces, wanted, wanted.m).bytes // SEGMENT_BYTES_MAX
    left = {n: (space.free - reserve_bytes(space.total), space.inodes or GIB) for n, space in spaces.items()}
    stored = 0
    while placer.bricks > wanted.m:
        mode, stored = placer.fitting(wanted), stored + 1
        for brick in placer.place(stored, mode):
            left[brick] = left[brick][0] - mode.shard_length(SEGMENT_BYTES_MAX) - 4 * KIB, left[brick][1] - 1
            if min(left[brick]) <= 0:
                placer = ShardPlacer(each for each in candidates if min(left[each.brick]) > 0)
    assert 0.92 * offered <= stored <= 1.1 * offered + 1


def test_a_brick_with_less_than_a_shard_left_does_not_fill_the_volume():
    spaces = {n: BrickSpace(GIB, GIB if n else reserve_bytes(GIB) + 1, n) for n in range(6)}
    found = writable_space([Candidate(n, 1, str(n)) for n in spaces], spaces, Protection(4, 2), 2)
    assert (found.until_first_full, found.bytes > 2.8 * GIB) == (0, True)


def test_new_bricks_are_weighed_on_the_scale_of_the_known_ones():
    small, large, similar = BrickSpace(GIB, 0, 1), BrickSpace(4 * GIB, 0, 2), BrickSpace(GIB - MIB, 0, 3)
    assert capacity_weights([small, large], []) == [0.25, 1]
    assert capacity_weights([large, similar], [(small, 10)]) == [40, 10]
    assert capacity_weights([small], [(small, 1)] * 6) == [1], "bricks on one device divide it"
