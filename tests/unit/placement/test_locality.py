"""Which shards are read first."""

import itertools

import pytest

from dwd.model.ids import ShardIndex
from dwd.model.protection import NO_PROTECTION, Protection
from dwd.placement.locality import ShardLocality, nearest_copy, nearest_first


def reach(index: int, distance: int, *, here: bool = True, doubtful: bool = False) -> ShardLocality:
    """A shard."""
    return ShardLocality(ShardIndex(index), here, doubtful, distance)


HERE, RACK, ZONE, REGION, AWAY = range(5)
IN_ORDER = [
    reach(4, HERE),
    reach(5, HERE),
    reach(1, RACK),
    reach(0, ZONE),
    reach(3, REGION),
    reach(2, AWAY),
    reach(6, HERE, doubtful=True),
    reach(7, AWAY, doubtful=True),
    reach(8, HERE, here=False),
]


def test_sound_ones_then_near_ones_then_data_before_parity() -> None:
    """This node, its rack, its zone, its region, anywhere; a suspected brick comes after the farthest."""
    for shuffled in itertools.islice(itertools.permutations(IN_ORDER), 0, 362_880, 997):
        assert nearest_first(shuffled) == IN_ORDER


@pytest.mark.parametrize("mode", [Protection(1, 1), Protection(1, 2)])
def test_of_copies_the_nearest_is_read(mode: Protection) -> None:
    """Whichever was asked for."""
    for wanted in range(mode.width):
        assert nearest_copy(mode, ShardIndex(wanted), [reach(0, RACK), reach(1, HERE)]) == 1
    assert nearest_copy(mode, ShardIndex(0), [reach(0, RACK), reach(1, HERE, doubtful=True)]) == 0
    assert nearest_copy(mode, ShardIndex(0), [reach(0, AWAY), reach(1, HERE, here=False)]) == 0


def test_what_has_no_copy_is_read_where_it_is() -> None:
    """A shard of data among several, or the only one there is."""
    assert nearest_copy(Protection(4, 2), ShardIndex(3), IN_ORDER) == 3
    assert nearest_copy(NO_PROTECTION, ShardIndex(0), [reach(0, AWAY)]) == 0
