"""Regression histories of the regions state machine with many promotions. A step is: command, region, argument."""

import os
import random
from collections.abc import Callable
from functools import partial
from typing import Final
from unittest.mock import patch

import pytest

from dwd.geo.core import divergence
from dwd.model.cluster_version import NEWEST, UNCOPIED_REALMS
from dwd.model.region import ROOT_REALM
from dwd.statemachine.cluster.version import WITH_PARTIAL_RESYNCS
from dwd.statemachine.geo import primary_change
from dwd.statemachine.schema import region_rows
from tests.harness.sizes import sampled, size
from tests.properties.regions_machine import Regions
from tests.unit.statemachine.geo.sites import Site
from tests.unit.statemachine.volume import DIRECTORY, FILE

_HISTORIES: Final = size(20, 200, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 40
_PROMOTIONS: Final = {
    "the primary of a realm that is not known yet": (
        "realm 0 67, ship 0 1, promote 1 0, sync 1 0, forget 0 0, promote 0 0, promote 1 3, promote 2 0, make 0 35, "
        "sync 1 2"
    ),
    "a region has divergent changes in a dissolved realm": (
        "realm 0 57, sync 0 1, promote 1 0, promote 2 0, sync 1 0, promote 0 0, promote 1 1, sync 2 1"
    ),
    "the same, and the winner comes last": (
        "promote 2 0, realm 0 21, sync 0 1, promote 1 2, sync 1 0, promote 1 9, sync 2 1, promote 0 8"
    ),
    "two realms of one directory during a resync": (
        "realm 0 33, make 0 9, promote 2 0, realm 2 53, sync 2 1, promote 1 0, ship 1 2, begin 2 0, force 0 0"
    ),
    "a realm nested in an unconfirmed one": (
        "realm 0 73, mkdir 0 11, sync 0 2, make 0 8, promote 1 9, ship 1 2, forget 0 0, realm 0 86, force 2 7, ship 2 0"
    ),
    "a realm that is made where its maker has dissolved one": (
        "realm 0 59, promote 1 2, ship 0 2, ship 1 2, sync 1 0, force 2 9, promote 0 4, mkdir 0 2, realm 0 22"
    ),
    "promoted from a later epoch of the same primary": (
        "make 0 61, realm 0 55, promote 1 0, sync 0 2, sync 1 0, promote 0 0, sync 0 1, promote 1 0, sync 1 2"
    ),
    "a realm around another comes by a sync": (
        "mkdir 0 1, realm 0 2, sync 0 1, realm 0 1, sync 0 1, promote 1 2, sync 1 2"
    ),
    "a realm in one that was dissolved": (
        "mkdir 0 14, realm 0 47, mkdir 0 20, begin 0 2, sync 0 1, promote 1 0, ship 1 2, realm 0 75, force 2 7, "
        "begin 2 0"
    ),
    "a third region has a realm that its primary has just dissolved": (
        "realm 0 25, promote 2 9, mkdir 0 7, ship 0 1, realm 0 50, ship 2 1, sync 1 0, force 0 7"
    ),
    "a realm comes before its name": ("mkdir 0 1, realm 0 2, ship 0 2, promote 2 1, sync 2 1, promote 1 0"),
    "one region promotes two partially resynced realms": (
        "mkdir 0 51, promote 1 0, ship 1 0, force 0 3, sync 0 1, realm 0 31, sync 0 2, promote 1 7, begin 1 0, "
        "force 0 7"
    ),
    "the root of a partially resynced realm has not arrived": (
        "mkdir 0 23, realm 0 50, sync 0 1, sync 1 2, force 2 9, ship 2 0, sync 0 1, force 1 3"
    ),
    "a region that dissolved a realm also loses the enclosing one": (
        "realm 0 11, promote 2 0, begin 1 0, sync 0 1, sync 2 0, mkdir 2 5, ship 2 1, force 1 1, promote 0 0"
    ),
    "a divergent file in a divergent directory": ("realm 0 1, sync 0 1, promote 1 1, mkdir 0 1, make 0 2, ship 0 1"),
    "two realms of one directory, one of them in a third": (
        "mkdir 0 1, mkdir 0 2, sync 0 2, realm 0 3, sync 0 1, promote 1 0, promote 2 0, realm 2 3, realm 1 2, "
        "sync 2 0, promote 0 0"
    ),
}


def _replay(history: str) -> Regions:
    return _continue_with(Regions(), history)


def _continue_with(regions: Regions, history: str) -> Regions:
    commands: dict[str, Callable[[int, int], None]] = {
        "realm": partial(regions.realm, closed=False),
        "ship": partial(regions.ship, rows=5, again=False),
        "sync": partial(regions.sync, steps=99, descends=True),
        "begin": partial(regions.sync, steps=1, descends=False),
        "make": partial(regions.make, name=b"a", mode=FILE),
        "mkdir": partial(regions.make, name=b"b", mode=DIRECTORY),
        "write": lambda site, node: regions.write(site, node, 0, b"%d" % regions.sites[site].now, inline=True),
        "force": partial(regions.force, steps=99),
        "promote": regions.promote,
        "forget": regions.forget,
    }
    for command, site, which in map(str.split, history.split(", ")):
        commands[command](int(site), int(which))
    return regions


@pytest.mark.parametrize("name", _PROMOTIONS)
def test_regions_converge_after_each_regression_history(name: str) -> None:
    """They end intact and with no resync refused, once an operator has followed the advice of each refusal."""
    _replay(_PROMOTIONS[name]).teardown()


def test_a_realm_stays_nested_in_one_that_its_new_primary_does_not_know() -> None:
    """Otherwise a full resync of the outer realm would name a directory that it does not transfer."""
    regions = _replay("mkdir 0 1, realm 0 2, ship 0 1, promote 1 1, realm 0 1, ship 0 2, ship 1 2")
    _, inner, outer = region_rows.realms(regions.sites[2].state).values()
    assert (inner.primary, inner.above) == (regions.sites[1].region, outer.id)


@pytest.mark.parametrize("is_old", [False, True])
def test_claims_to_unknown_realms_are_not_recorded_while_an_older_node_exists(is_old: bool) -> None:
    """The older node would write different rows."""
    with patch.object(primary_change, "all_apply_as", lambda _, labels: not is_old or labels != WITH_PARTIAL_RESYNCS):
        regions = _replay("realm 0 1, promote 1 0, ship 0 1")
    assert any(region.passed for region in region_rows.regions(regions.sites[1].state)) != is_old


def _with_a_directory_recorded_in_the_wrong_realm(version: int = NEWEST) -> Regions:
    """Region 2 has /d/b, without its name, from before /d became a realm. It learns of that realm from region 3."""
    regions = _continue_with(Regions(version), "mkdir 0 1")
    regions.sync(0, 1, 5, descends=False)
    return _continue_with(regions, "realm 0 1, sync 0 2, sync 2 1")


def _live_realms(site: Site) -> int:
    return sum(bool(realm.root) for realm in region_rows.realms(site.state).values())


def test_two_forced_promotions_leave_a_directory_one_name() -> None:
    """The outer and the inner realm have different winners."""
    regions = _continue_with(_with_a_directory_recorded_in_the_wrong_realm(), "force 1 1, sync 1 2, promote 2 0")
    regions.sync(1, 0, 3, descends=True)
    regions.force(0, 7, 99)
    regions.teardown()


def test_a_forced_promotion_that_loses_the_inner_realm_leaves_a_directory_one_name() -> None:
    """One forced promotion is enough, if a region with a complete copy takes the inner realm."""
    _continue_with(_with_a_directory_recorded_in_the_wrong_realm(), "force 1 1, promote 2 1").teardown()


def test_a_realm_stays_uncopied_when_its_primary_changes() -> None:
    """The new primary's position must not pass for that of a finished resync."""
    regions = _continue_with(_with_a_directory_recorded_in_the_wrong_realm(), "promote 2 1, begin 2 1, force 1 1")
    assert _live_realms(regions.sites[1]) == 1
    regions.teardown()


@pytest.mark.parametrize(
    ("history", "realms"),
    [
        ("realm 0 1, begin 0 1", 1),
        ("realm 0 1, ship 0 1, begin 0 1", 2),
        ("realm 0 1, sync 0 1, begin 0 1", 2),
    ],
)
def test_a_forced_promotion_dissolves_only_a_realm_that_was_never_complete(history: str, realms: int) -> None:
    """Any other nested realm keeps its settings."""
    regions = _replay(f"{history}, force 1 0")
    assert _live_realms(regions.sites[1]) == realms
    regions.teardown()


def test_a_forced_promotion_keeps_an_uncopied_realm_before_version_7() -> None:
    """Logs of released versions replay to the same state."""
    regions = _continue_with(_with_a_directory_recorded_in_the_wrong_realm(UNCOPIED_REALMS - 1), "force 1 1")
    assert [realm.primary for realm in region_rows.realms(regions.sites[1].state).values() if realm.root] == [2, 2]


_WRITTEN: Final = "write 0 1, ship 0 1, write 0 1, ship 0 2, promote 1 0, promote 2 0, ship 0 1"


def test_a_file_that_only_lacks_a_write_is_not_divergent() -> None:
    """The loser of two promotions had less of the old primary than the winner."""
    regions = _replay(f"{_WRITTEN}, ship 2 1")
    loser = regions.sites[1].state
    realm = region_rows.realms(loser)[ROOT_REALM]
    assert realm.diverged_after is not None
    assert not divergence.to_keep(loser, realm)
    regions.teardown()


def test_the_checker_finds_a_write_of_the_loser_that_is_not_exported() -> None:
    """The exemption for older versions does not hide a real loss."""
    regions = _replay(f"{_WRITTEN}, write 1 1")
    with patch.object(divergence, "to_keep", return_value=set()), pytest.raises(AssertionError):
        _continue_with(regions, "ship 2 1")


_COMMAND_WEIGHTS: Final = {
    "promote": 3,
    "force": 3,
    "realm": 2,
    "mkdir": 2,
    "make": 1,
    "write": 1,
    "ship": 2,
    "sync": 3,
}


@pytest.mark.parametrize("seed", sampled(range(_FIRST, _FIRST + _HISTORIES), 3))
def test_regions_converge_after_forced_promotions_of_interrupted_resyncs(seed: int) -> None:
    """DWFS_HISTORIES sets the number of histories, and DWFS_FIRST_SEED the first."""
    rng, regions = random.Random(seed), Regions()
    for _ in range(_STEPS):
        site, other = rng.sample(range(3), 2)
        if rng.random() < 0.25:
            regions.sync(site, other, rng.randrange(1, 9), descends=rng.random() < 0.5)
        else:
            (command,) = rng.choices(list(_COMMAND_WEIGHTS), list(_COMMAND_WEIGHTS.values()))
            _continue_with(regions, f"{command} {site} {other if command in {'ship', 'sync'} else rng.randrange(100)}")
    regions.teardown()
