"""Regions recover from a wall clock that was far ahead."""

import pytest

from dwd.model.cluster_version import CLOCK_ERAS
from dwd.model.units import NS_PER_S
from dwd.statemachine.geo import hybrid_clock
from dwd.statemachine.schema.commands import RaiseVersion
from tests.unit.statemachine.geo.merging_sites import Site, make, quiesce, sites

NOW = 1_800_000_000 * NS_PER_S
YEAR = 365 * 86_400 * NS_PER_S


def _regions() -> list[Site]:
    regions = sites(2)
    for site in regions:
        site.do(RaiseVersion(CLOCK_ERAS), NOW)
    return regions


@pytest.mark.parametrize("years", [3, 200])
def test_a_new_era_restores_replication_file_times_and_the_order_of_changes(years: int) -> None:
    regions = eu, us = _regions()
    for era in (1, 2):
        now, name = NOW + era * 100 * NS_PER_S, b"contested-%d" % era
        make(us, b"future-%d" % era, now + years * YEAR)
        us.clock = now
        assert eu.fetch(us, now) == 0
        assert [hybrid_clock.next_era(site.state, now) for site in regions] == [era - 1, era]
        for site in regions:
            site.do(hybrid_clock.begin_era(era), now)
            site.restart()
        make(us, name, now + NS_PER_S)
        later = make(eu, name, now + 2 * NS_PER_S)
        quiesce(regions, now + 3 * NS_PER_S)
        assert eu.tree() == us.tree()
        assert b"/future-%d" % era in eu.tree()
        assert us.tree()[b"/" + name][0] == later
        assert us.state.inode(later).mtime == now + 2 * NS_PER_S


def test_a_region_of_an_earlier_version_refuses_a_later_era() -> None:
    old, new = sites(2)
    new.do(RaiseVersion(CLOCK_ERAS), NOW)
    for site in (old, new):
        site.do(hybrid_clock.begin_era(1), NOW)
    make(new, b"file", NOW)
    assert (old.fetch(new, NOW), old.state.volume.clock) == (0, NOW)
