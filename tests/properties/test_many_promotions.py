"""Histories of the regions' machine that draws with many promotions have found: a verb, a region, and what it is of."""

from collections.abc import Callable
from functools import partial
from typing import Final
from unittest.mock import patch

import pytest

from dwd.statemachine.cluster.version import WITH_MIXTURES
from dwd.statemachine.geo import primary_change
from dwd.statemachine.schema import region_rows
from tests.properties.test_regions_machine import Regions
from tests.unit.statemachine.volume import DIRECTORY, FILE

_PROMOTIONS: Final = {
    "a home of a realm that is not known yet": (
        "realm 0 67, ship 0 1, promote 1 0, sync 1 0, forget 0 0, promote 0 0, promote 1 3, promote 2 0, make 0 35, "
        "sync 1 2"
    ),
    "who has a realm that was given up has strays in it": (
        "realm 0 57, sync 0 1, promote 1 0, promote 2 0, sync 1 0, promote 0 0, promote 1 1, sync 2 1"
    ),
    "the same, and the winner comes last": (
        "promote 2 0, realm 0 21, sync 0 1, promote 1 2, sync 1 0, promote 1 9, sync 2 1, promote 0 8"
    ),
    "two realms of one directory in a mixture": (
        "realm 0 33, make 0 9, promote 2 0, realm 2 53, sync 2 1, promote 1 0, ship 1 2, begin 2 0, force 0 0"
    ),
    "a realm in one that is doubted": (
        "realm 0 73, mkdir 0 11, sync 0 2, make 0 8, promote 1 9, ship 1 2, forget 0 0, realm 0 86, force 2 7, ship 2 0"
    ),
    "a realm that is made where its maker has dissolved one": (
        "realm 0 59, promote 1 2, ship 0 2, ship 1 2, sync 1 0, force 2 9, promote 0 4, mkdir 0 2, realm 0 22"
    ),
    "taken from a later time of the same home": (
        "make 0 61, realm 0 55, promote 1 0, sync 0 2, sync 1 0, promote 0 0, sync 0 1, promote 1 0, sync 1 2"
    ),
    "a realm around another comes by a sync": (
        "mkdir 0 1, realm 0 2, sync 0 1, realm 0 1, sync 0 1, promote 1 2, sync 1 2"
    ),
    "a realm in one that was dissolved": (
        "mkdir 0 14, realm 0 47, mkdir 0 20, begin 0 2, sync 0 1, promote 1 0, ship 1 2, realm 0 75, force 2 7, "
        "begin 2 0"
    ),
    "a third region has what its home has just dissolved": (
        "realm 0 25, promote 2 9, mkdir 0 7, ship 0 1, realm 0 50, ship 2 1, sync 1 0, force 0 7"
    ),
    "a realm comes before its name": ("mkdir 0 1, realm 0 2, ship 0 2, promote 2 1, sync 2 1, promote 1 0"),
    "one region takes two mixtures": (
        "mkdir 0 51, promote 1 0, ship 1 0, force 0 3, sync 0 1, realm 0 31, sync 0 2, promote 1 7, begin 1 0, "
        "force 0 7"
    ),
    "the directory of a realm in a mixture has not come": (
        "mkdir 0 23, realm 0 50, sync 0 1, sync 1 2, force 2 9, ship 2 0, sync 0 1, force 1 3"
    ),
    "who has given a realm up has lost the one above it, too": (
        "realm 0 11, promote 2 0, begin 1 0, sync 0 1, sync 2 0, mkdir 2 5, ship 2 1, force 1 1, promote 0 0"
    ),
    "a stray in a directory that is a stray": ("realm 0 1, sync 0 1, promote 1 1, mkdir 0 1, make 0 2, ship 0 1"),
    "two realms of one directory, one of them in a third": (
        "mkdir 0 1, mkdir 0 2, sync 0 2, realm 0 3, sync 0 1, promote 1 0, promote 2 0, realm 2 3, realm 1 2, "
        "sync 2 0, promote 0 0"
    ),
}


def _played(history: str) -> Regions:
    return _go_on(Regions(), history)


def _go_on(regions: Regions, history: str) -> Regions:
    verbs: dict[str, Callable[[int, int], None]] = {
        "realm": partial(regions.realm, closed=False),
        "ship": partial(regions.ship, rows=5, again=False),
        "sync": partial(regions.sync, steps=99, descends=True),
        "begin": partial(regions.sync, steps=1, descends=False),
        "make": partial(regions.make, name=b"a", mode=FILE),
        "mkdir": partial(regions.make, name=b"b", mode=DIRECTORY),
        "force": partial(regions.force, steps=99),
        "promote": regions.promote,
        "forget": regions.forget,
    }
    for verb, site, which in map(str.split, history.split(", ")):
        verbs[verb](int(site), int(which))
    return regions


@pytest.mark.parametrize("name", _PROMOTIONS)
def test_in_the_end_all_are_alike(name: str) -> None:
    """And sound, with no sync refused, once an operator has done what a refusal says."""
    _played(_PROMOTIONS[name]).teardown()


def test_a_realm_stays_in_one_that_its_new_home_has_not_heard_of() -> None:
    """Else a whole sync of the outer one would name a directory that it does not bring."""
    regions = _played("mkdir 0 1, realm 0 2, ship 0 1, promote 1 1, realm 0 1, ship 0 2, ship 1 2")
    _, inner, outer = region_rows.realms(regions.sites[2].state).values()
    assert (inner.home, inner.above) == (regions.sites[1].region, outer.id)


@pytest.mark.parametrize("is_old", [False, True])
def test_beside_an_older_node_nothing_is_noted(is_old: bool) -> None:
    """It would write other rows."""
    with patch.object(primary_change, "all_apply_as", lambda _, labels: not is_old or labels != WITH_MIXTURES):
        regions = _played("realm 0 1, promote 1 0, ship 0 1")
    assert any(one.passed for one in region_rows.regions(regions.sites[1].state)) != is_old


def test_a_directory_that_two_winners_have_in_their_realms() -> None:
    """A known limit: each has put it in the realm that it wins. All are alike, and a survey finds it."""
    regions = _played("mkdir 0 1")
    regions.sync(0, 1, 5, descends=False)
    _go_on(regions, "realm 0 1, sync 0 2, sync 2 1, force 1 1, sync 1 2, promote 2 0")
    regions.sync(1, 0, 3, descends=True)
    regions.force(0, 7, 99)
    regions.settle()
    for site in regions.sites:
        assert site.view() == regions.sites[0].view()
        assert [defect.code for defect in site.survey().defects] == ["wrong-parent"]
