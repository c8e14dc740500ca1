"""Three regions with any commands and any delivery order: each replica shows a past state of its primary."""

from typing import Final

import pytest
from hypothesis import settings

from dwd.model.errors import RegionRefused
from tests.harness.sizes import size
from tests.properties.regions_machine import Regions
from tests.unit.statemachine.geo.sites import (
    sync,
)
from tests.unit.statemachine.volume import DIRECTORY

# Minimal regression histories. In each, a region was promoted without the others knowing.
_REGRESSIONS: Final[list[list[tuple[str, dict[str, int]]]]] = [
    [("promote", {"site": 1}), ("make", {"site": 0}), ("forget", {"origin": 0}), ("realm", {"site": 0, "node": 83})],
    [("promote", {"site": 2}), ("make", {"site": 2}), ("forget", {"origin": 2}), ("sync", {"origin": 0, "site": 2})],
    [("realm", {"site": 0, "node": 35}), ("promote", {"site": 1}), ("ship", {"origin": 1, "site": 0})],
    [
        *(("realm", {"site": 0, "node": 7}), ("sync", {"origin": 0, "site": 1, "steps": 2})),
        *(("promote", {"site": 2, "which": 1}), ("sync", {"origin": 2, "site": 1, "steps": 12})),
    ],
    [
        *(("promote", {"site": 2}), ("promote", {"site": 1}), ("sync", {"origin": 2, "site": 1})),
        *(("ship", {"origin": 1, "site": 0}), ("sync", {"origin": 1, "site": 0, "steps": 20})),
    ],
    [
        *(("promote", {"site": 1}), ("make", {"site": 0})),
        *(("sync", {"origin": 1, "site": 0, "steps": 2}), ("sync", {"origin": 0, "site": 2})),
    ],
    [
        *(("promote", {"site": 1}), ("realm", {"site": 0, "node": 11}), ("sync", {"origin": 0, "site": 2})),
        *(("ship", {"origin": 1, "site": 0}), ("promote", {"site": 2}), ("sync", {"origin": 0, "site": 2})),
    ],
]
_DEFAULT_ARGUMENTS: Final[dict[str, dict[str, object]]] = {
    "promote": {"which": 0},
    "make": {"parent": 0, "name": b"c", "mode": DIRECTORY},
    "forget": {"rows": 0},
    "realm": {"closed": False},
    "ship": {"rows": 5, "again": False},
    "sync": {"steps": 99, "descends": True},
}


@pytest.mark.parametrize("steps", _REGRESSIONS, ids=range(len(_REGRESSIONS)))
def test_regression_histories_keep_the_invariants_and_converge(steps: list[tuple[str, dict[str, int]]]) -> None:
    regions = Regions()
    for name, given in steps:
        getattr(regions, name)(**(_DEFAULT_ARGUMENTS[name] | given))
        regions.each_replica_shows_a_past_state_of_its_primary()
        regions.each_region_is_intact()
    regions.teardown()


def test_a_resync_that_would_revive_a_dissolved_realm_is_refused() -> None:
    """Two regions promote the root at once. A primary dissolves its realm for the loser, but the winner has it.

    The primary would get the realm back with the loser's changes, and its feed would deliver those to no other region.
    """
    regions = Regions()
    regions.promote(1, 0)
    regions.realm(0, 91, closed=False)
    regions.ship(0, 2, 5, again=False)
    regions.promote(2, 0)
    regions.other(1, 0, b"b", 53, "xattr")
    regions.sync(1, 0, 99, descends=False)
    with pytest.raises(RegionRefused, match="promoted at once"):
        sync(regions.sites[2], regions.sites[0])
    regions.teardown()


TestRegions = Regions.TestCase
TestRegions.settings = settings(max_examples=size(30, 120), stateful_step_count=40, derandomize=True)
