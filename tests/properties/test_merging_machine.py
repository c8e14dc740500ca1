"""A hypothesis machine over three regions that all write: two with the same changes have one hash, at any step.

The histories of test_merging.py are judged at their ends; this one after each rule, while changes are on their way.
DWFS_HISTORIES says how many it lives through.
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
from tests.unit.statemachine.geo.merging_histories import HOUR, RoughHistory, digests
from tests.unit.statemachine.geo.merging_sites import Site, sync

_REGION: Final = st.integers(0, 2)
_OTHER: Final = st.integers(1, 2)  # how many places further
_SETTINGS: Final = settings(
    max_examples=size(10, 40, "DWFS_HISTORIES"),
    stateful_step_count=30,
    deadline=None,
    derandomize=True,
    database=None,
)


class Regions(RuleBasedStateMachine):
    """Each has a clock that is right, or an hour wrong either way."""

    _world: RoughHistory

    def _site(self, at: int) -> Site:
        return self._world.sites[at % 3]

    @initialize(data=st.data())
    def begin(self, data: st.DataObject) -> None:
        self._world = RoughHistory(lambda below: data.draw(st.integers(0, below - 1)))

    @rule(regions=st.lists(_REGION, min_size=1, max_size=4))
    def users_change_something(self, regions: list[int]) -> None:
        for at in regions:
            self._world.now += 1
            self._world.act(self._site(at))

    @rule(at=_REGION, other=_OTHER, count=st.integers(1, 4))
    def some_changes_come(self, at: int, other: int, count: int) -> None:
        self._site(at).fetch(self._site(at + other), self._world.now, count)

    @rule(at=_REGION)
    def two_hear_of_all(self, at: int) -> None:
        """The third stays behind."""
        for one, other in ((0, 2), (1, 2), (0, 1), (1, 0)) * 2:
            self._site(at + one).fetch(self._site(at + other), self._world.now)

    @rule(at=_REGION, other=_OTHER)
    def changes_come_twice(self, at: int, other: int) -> None:
        self._site(at).repeat(self._site(at + other), self._world.now)

    @rule(at=_REGION)
    def a_region_crashes(self, at: int) -> None:
        self._site(at).restart()

    @rule(at=_REGION)
    def tombstones_are_collected(self, at: int) -> None:
        site, now = self._site(at), self._world.now
        if merge.owes_word(site.state):
            site.do(Confirm(), now)
        site.do(PruneStableChanges(), now)
        site.housekeep(now)

    @rule(at=_REGION, other=_OTHER)
    def a_whole_sync_comes(self, at: int, other: int) -> None:
        sync(self._site(at), self._site(at + other), self._world.now)

    @rule()
    def an_hour_passes(self) -> None:
        self._world.now += HOUR

    @precondition(lambda self: self._site(2).number == 3)
    @rule()
    def a_region_is_expelled_and_returns(self) -> None:
        self._world.expel()

    @rule()
    def all_hear_of_all(self) -> None:
        """Then no acknowledged content is unreachable, and nothing is remembered."""
        self._world.finish()

    @invariant()
    def every_tree_is_sound(self) -> None:
        """No cycle, and nothing without a name."""
        for site in self._world.sites:
            site.check()

    @invariant()
    def the_same_changes_make_the_same_hash(self) -> None:
        every = self._world.sites
        whole = [site for site in every if not any(site.is_torn(other) for other in every)]
        for one, other in combinations(whole, 2):
            if all(_has_of(one, origin) == _has_of(other, origin) for origin in every):
                assert digests(one) == digests(other), f"regions {one.number} and {other.number} differ"


def _has_of(site: Site, origin: Site) -> LogIndex:
    """The last of another's changes that it has, or of its own."""
    return outbox.last(origin.state, None if site is origin else site.cursor(origin))


def test_regions_converge() -> None:
    """In any order of the rules."""
    run_state_machine_as_test(Regions, settings=_SETTINGS)


def test_it_finds_changes_that_are_applied_as_they_come(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two regions differ then, which is seen before all have heard of all."""
    monkeypatch.setattr(commutativity, "entangled", lambda *_: set())
    monkeypatch.setattr(RoughHistory, "finish", lambda _: None)
    once = settings(_SETTINGS, max_examples=200, phases=[Phase.generate], report_multiple_bugs=False)
    with pytest.raises(AssertionError, match="differ"):
        run_state_machine_as_test(Regions, settings=once)
