"""A hypothesis state machine of three writing regions: any two with the same changes have the same hash.

test_merging.py checks its histories at their ends. This machine checks after each rule, while changes are in flight.
DWFS_HISTORIES sets the number of histories.
"""

from itertools import combinations
from typing import Final

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from dwd.model.ids import LogIndex
from dwd.statemachine.geo import commutativity, merge, outbox
from dwd.statemachine.schema.region_commands import Confirm, PruneStableChanges
from tests.harness.sizes import size
from tests.unit.statemachine.geo.merging_histories import HOUR, FaultyHistory, digests
from tests.unit.statemachine.geo.merging_sites import Site, sync

_REGION: Final = st.integers(0, 2)
_OTHER: Final = st.integers(1, 2)  # the offset from the first region
_SETTINGS: Final = settings(
    max_examples=size(10, 40, "DWFS_HISTORIES"),
    stateful_step_count=30,
    deadline=None,
    derandomize=True,
    database=None,
)


class Regions(RuleBasedStateMachine):
    """Each region's clock is correct, or an hour fast or slow."""

    _world: FaultyHistory

    def _site(self, at: int) -> Site:
        return self._world.sites[at % 3]

    @initialize(data=st.data())
    def begin(self, data: st.DataObject) -> None:
        self._world = FaultyHistory(lambda below: data.draw(st.integers(0, below - 1)))

    @rule(regions=st.lists(_REGION, min_size=1, max_size=4))
    def users_change_something(self, regions: list[int]) -> None:
        for at in regions:
            self._world.now += 1
            self._world.act(self._site(at))

    @rule(at=_REGION, other=_OTHER, count=st.integers(1, 4))
    def some_changes_arrive(self, at: int, other: int, count: int) -> None:
        self._site(at).fetch(self._site(at + other), self._world.now, count)

    @rule(at=_REGION)
    def two_regions_catch_up(self, at: int) -> None:
        """The third region stays behind."""
        for receiver, sender in ((0, 2), (1, 2), (0, 1), (1, 0)) * 2:
            self._site(at + receiver).fetch(self._site(at + sender), self._world.now)

    @rule(at=_REGION, other=_OTHER)
    def changes_arrive_twice(self, at: int, other: int) -> None:
        self._site(at).repeat(self._site(at + other), self._world.now)

    @rule(at=_REGION)
    def a_region_crashes(self, at: int) -> None:
        self._site(at).restart()

    @rule(at=_REGION)
    def tombstones_are_collected(self, at: int) -> None:
        site, now = self._site(at), self._world.now
        if merge.owes_ack(site.state):
            site.do(Confirm(), now)
        site.do(PruneStableChanges(), now)
        site.run_maintenance(now)

    @rule(at=_REGION, other=_OTHER)
    def a_full_resync_runs(self, at: int, other: int) -> None:
        sync(self._site(at), self._site(at + other), self._world.now)

    @rule()
    def an_hour_passes(self) -> None:
        self._world.now += HOUR

    @precondition(lambda self: self._site(2).number == 3)
    @rule()
    def a_region_is_expelled_and_returns(self) -> None:
        self._world.remove_and_rejoin()

    @rule()
    def all_regions_catch_up(self) -> None:
        """Afterward no acknowledged content is unreachable, and no change record is left."""
        self._world.finish()

    @invariant()
    def every_tree_is_intact(self) -> None:
        """There are no cycles and no unreachable inodes."""
        for site in self._world.sites:
            site.check()

    @invariant()
    def the_same_changes_make_the_same_hash(self) -> None:
        all_sites = self._world.sites
        complete = [site for site in all_sites if not any(site.needs_resync(other) for other in all_sites)]
        for site, other in combinations(complete, 2):
            if all(_last_change_from(site, origin) == _last_change_from(other, origin) for origin in all_sites):
                assert digests(site) == digests(other), f"regions {site.number} and {other.number} differ"


def _last_change_from(site: Site, origin: Site) -> LogIndex:
    """Return the index of the last change of `origin` that a site has. It may be the site itself."""
    return outbox.last(origin.state, None if site is origin else site.cursor(origin))


def test_regions_converge_under_any_order_of_rules() -> None:
    run_state_machine_as_test(Regions, settings=_SETTINGS)


@pytest.mark.long
def test_the_machine_detects_changes_applied_in_arrival_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two regions then differ, which is detected before all regions have caught up."""
    monkeypatch.setattr(commutativity, "non_commuting", lambda *_: set())
    monkeypatch.setattr(FaultyHistory, "finish", lambda _: None)
    once = settings(_SETTINGS, max_examples=200, phases=[Phase.generate], report_multiple_bugs=False)
    with pytest.raises(AssertionError, match="differ"):
        run_state_machine_as_test(Regions, settings=once)
