"""Filters of names: no name that may be there is said to be free, and they are bounded."""

import math
from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.schema.keys import name_hash
from dwfs.cache.name_filters import BYTES_MAX, MISSES_LEAST, MISSES_LEAST_OF_SMALL, NameFilters
from dwfs.cache.names import FREE, NameCache

_SEED = 7
_NAMES = st.sets(st.binary(min_size=1, max_size=2), max_size=20)


def _misses_until_worth(filters: NameFilters, entries: int, *, is_small: bool = False) -> int | None:
    return next((count for count in range(1, 5000) if filters.missed(ROOT, entries, is_small=is_small)), None)


@given(_NAMES, _NAMES, _NAMES, st.integers(0, 1 << 55))
def test_no_name_that_may_be_there_is_free(stored: set[bytes], put: set[bytes], moved: set[bytes], passed: int) -> None:
    """However far the daemon has come, and though the names themselves are shed."""
    names = NameCache(2)
    its = names.filters.begin(ROOT, len(stored), _SEED)
    for name in put:
        names.put(ROOT, name, InodeNumber(9), 1)
    for name in moved:
        names.drop(ROOT, name, 2)
    its.told((hashed for name in stored if (hashed := name_hash(name, _SEED)) < passed), passed)
    assert FREE not in {names.get(ROOT, name) for name in stored | put | moved}


def test_most_free_names_are_known_until_they_are_forgotten() -> None:
    """Of one directory, or of all."""
    names, others = NameCache(), [b"other-%d" % number for number in range(1000)]
    for forget in (partial(names.forget, ROOT, 1), partial(names.clear, 2)):
        names.filters.begin(ROOT, 5000, _SEED).told((name_hash(b"%d" % each, _SEED) for each in range(5000)), math.inf)
        assert [names.get(ROOT, name) for name in others].count(FREE) > 950
        forget()
        assert ({names.get(ROOT, name) for name in others}, names.filters.held_bytes) == ({None}, 0)


def test_the_dearer_a_filter_is_the_later_it_is_made() -> None:
    """Latest where another must go for it; never where there is one, or where it would not fit."""
    assert _misses_until_worth(NameFilters(), 100_000) == MISSES_LEAST
    assert _misses_until_worth(NameFilters(), 1 << 20) == 128
    assert _misses_until_worth(NameFilters(), 1000, is_small=True) == MISSES_LEAST_OF_SMALL
    assert _misses_until_worth(NameFilters(), BYTES_MAX) is None
    full = NameFilters()
    full.begin(InodeNumber(9), BYTES_MAX // 2, _SEED)
    assert _misses_until_worth(full, 1 << 20) == 4096
    full.begin(ROOT, 1 << 20, _SEED)
    assert (full.get(InodeNumber(9)), full.held_bytes) == (None, 4 << 20)
    assert _misses_until_worth(full, 1 << 20) is None


def test_a_filter_that_is_full_goes() -> None:
    """Names that came and went fill it, too."""
    filters = NameFilters()
    its = filters.begin(ROOT, 0, _SEED)
    for number in range(2 * its.size_bytes):
        filters.changed(ROOT, b"%d" % number)
    assert (filters.get(ROOT), filters.held_bytes) == (None, 0)
