"""A region copies active-active realms while all others write, and converges with them (ADR 16).

DWFS_HISTORIES sets the number of histories, and DWFS_FIRST_SEED the first seed. With `-s` the tests print the number of
copies.
"""

import os
import random
from collections import Counter
from collections.abc import Callable
from itertools import permutations
from typing import Final

import pytest
from msgspec.structs import replace

from dwd.model.invariants import InvariantViolated
from dwd.model.region import RegionId
from dwd.statemachine.geo import realms, stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import (
    ScheduleCopy,
    StableCut,
)
from dwd.statemachine.schema.state import State
from tests.harness.sizes import sampled, size
from tests.properties.copying import Copying
from tests.unit.statemachine.geo.merging_sites import Site

_HISTORIES: Final = size(8, 25, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 120
_FOUND_WITHIN: Final = 1000


class _ConcurrentCopies(Copying):
    """Any number of regions may have to copy from any others, and any region may be promoted."""

    def _disrupt(self, site: Site, other: Site, kind: int) -> None:
        if kind == 1:
            self._promote(site)
        elif kind == 2:
            self._copy_again()

    def _promote(self, site: Site) -> None:
        """Promote by force, unless the realm is partially resynced. Copies in progress switch to the new primary."""
        remote_realms = [
            realm for realm in region_rows.realms(site.state).values() if realm.merges and realm.primary != site.number
        ]
        if remote_realms:
            realm = realms.shown(remote_realms[self.choose(len(remote_realms))])
            done = site.outcome(replace(realm, primary=site.number, epoch=realm.epoch + 1), self.now)
            self.counts["promotions"] += isinstance(done, Done)

    def _copy_again(self) -> None:
        """Make random regions copy from random primaries, regardless of copies in progress."""
        for site, other in permutations(self.sites, 2):
            if not self.choose(3):
                site.outcome(ScheduleCopy(other.number), self.now)


def _histories(primaries: int, seeds: range, kind: type[Copying] = Copying) -> Counter[str]:
    counts = Counter[str]()
    for seed in seeds:
        try:
            history = kind(random.Random(seed).randrange, counts, primaries)
            for _ in range(_STEPS):
                history.step()
            history.finish()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


@pytest.mark.parametrize("primaries", sampled(range(4), 2))
def test_regions_converge_while_one_copies(primaries: int) -> None:
    """Nothing is lost, and no change record is kept forever."""
    counts = _histories(primaries, range(_FIRST, _FIRST + _HISTORIES))
    print(dict(counts))  # noqa: T201 - statistics for long runs
    assert counts["without some changes"] > _HISTORIES // 4


@pytest.mark.parametrize("primaries", sampled([3, 0, 2], 3))
def test_regions_converge_when_several_copy_at_once(primaries: int) -> None:
    """Every copy finishes."""
    counts = _histories(primaries, range(_FIRST, _FIRST + _HISTORIES), _ConcurrentCopies)
    print(dict(counts))  # noqa: T201 - statistics for long runs
    assert counts["promotions"] > _HISTORIES // 4
    assert not primaries or counts["tries that gave way"] > _HISTORIES // 4


def _current_state_as_cut(state: State, _: RegionId) -> tuple[State, StableCut]:
    return state, StableCut(state.volume.clock, state.volume.changed, ())


@pytest.mark.parametrize(
    ("owner", "name", "bug", "first"),
    [
        (stable_cut, "cut", _current_state_as_cut, 0),  # the rows include every change that the primary has
        (stable_cut, "_conflicts", lambda _: (), 178),  # the cut separates two conflicting changes
        (stable_cut, "regions_to_verify", lambda *_: (), 17),  # a region drops changes that the new region lacks
        (
            stable_cut,
            "is_enough",
            lambda _, op: op.cut.unsettled is not None,
            165,
        ),  # changes that the copying region had are not redelivered
        (realms, "pledged_to", lambda _: [], 178),  # a change is made that has seen less than was pledged
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_injected_bugs_are_detected(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, bug: Callable[..., object], first: int
) -> None:
    """Each bug breaks one of the first histories. `first` is the seed at which it was last detected."""
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises((AssertionError, InvariantViolated)):
        _histories(0, range(first, _FOUND_WITHIN))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "first"),
    [
        ("is_behind", 0),  # no primary defers its copy
        ("should_confirm", 574),  # a cut waits for a confirmation that no region owes
        ("lacks_local_changes", 0),  # copied rows overwrite changes that their primary has not fetched
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_injected_bugs_are_detected_when_three_primaries_copy_from_each_other(
    monkeypatch: pytest.MonkeyPatch, name: str, first: int
) -> None:
    monkeypatch.setattr(stable_cut, name, lambda *_: False)
    with pytest.raises((AssertionError, InvariantViolated)):
        _histories(3, range(first, _FOUND_WITHIN), _ConcurrentCopies)
