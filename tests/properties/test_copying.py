"""A region copies active-active realms while all others write, and comes to the same as they do (ADR 36).

DWFS_HISTORIES says how many are drawn, from DWFS_FIRST_SEED on; with `-s` the tests count the copies.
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
from dwd.model.region import RealmMode, RegionAdminState, RegionId
from dwd.statemachine.geo import merge, outbox, primary_change, realms, stable_cut
from dwd.statemachine.geo.reconfiguration import for_joiner
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import FileData, Replicate, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import (
    Acked,
    Confirm,
    PruneStableChanges,
    PutRealm,
    ScheduleCopy,
    StableCut,
)
from dwd.statemachine.schema.state import State
from tests.harness.sizes import size
from tests.unit.statemachine.geo.merging_histories import TOKEN, Choose, History, entries_of
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, drive, make, quieten, sites, write

_HISTORIES: Final = size(8, 25, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 120
_FOUND_WITHIN: Final = 1000
ROUNDS_MAX: Final = 12
_WHOLE: Final = 1 << 30


class Copying(History):
    """Outboxes drop what all have. A fourth region joins, of which each hears at its own time; others copy anew."""

    def __init__(self, choose: Choose, counts: Counter[str], homes: int) -> None:
        """`homes`: 0: the root is active-active; else so many directories in it are, each at home in another region."""
        super().__init__(choose)
        self.counts = counts
        if homes:
            self._share(homes)

    def _share(self, homes: int) -> None:
        self.sites = first, *_ = sites(3, tuple(one.skew for one in self.sites), RealmMode.HOME)
        for home in self.sites[:homes]:
            folder, number = make(first, b"%d" % home.number, self.now, DIRECTORY), realms.next_realm(first.state)
            first.do(PutRealm(number, folder, first.number, 1, RealmMode.ACTIVE_ACTIVE), self.now)
            quieten(self.sites, self.now)
            if home is not first:
                realm = realms.shown(region_rows.realms(home.state)[number])
                home.do(replace(realm, home=home.number, epoch=2), self.now)
        quieten(self.sites, self.now)

    def step(self) -> None:
        """Mostly somebody writes, or hears."""
        self.now += self.choose(3) * (1 if self.choose(4) else 10_000_000_000)
        at, kind = self.choose(len(self.sites)), self.choose(40)
        site, other = self.sites[at], self.sites[at - 1 - self.choose(len(self.sites) - 1)]
        if kind < 11:
            self._write(site)
        elif kind < 35:
            self._hear(site, other, (_WHOLE, self.choose(12))[self.choose(2)])
        elif kind < 37:
            site.do(PruneStableChanges(), self.now)
            site.housekeep(self.now, has_room=True)
        elif len(self.sites) == 3:
            self._join()
        else:
            self._upset(site, other, kind - 37)

    def _upset(self, site: Site, other: Site, kind: int) -> None:
        """One at a time, so that most may write."""
        if kind == 2 and not any(merge.copied_from(one.state) for one in self.sites):
            primary_change.copy_all(site.state, other.number)

    def _write(self, site: Site) -> None:
        if merge.copied_from(site.state) or site.is_torn(self.sites[0]):
            self._write_at_home(site)
            return
        files = sorted({one for _, _, one, _ in entries_of(site) if site.state.inode(one).is_regular})
        if len(files) < 2 or self.choose(6):
            self.act(site)
            return
        both = {files[self.choose(len(files))] for _ in range(2)}
        written = (FileData(one, (), ((TOKEN, b"%04x" % (len(self.log) * 4 + at)),)) for at, one in enumerate(both))
        self.act(site, StoreData(None, tuple(written)))

    def _write_at_home(self, site: Site) -> None:
        """What is read-only is not looked at: it may be a mixture."""
        for realm in region_rows.realms(site.state).values():
            if realm.home == site.number and realm.merges and realms.is_taken_here(site.state, realm):
                token = b"%04x" % (len(self.log) * 4)
                operation = write(make(site, token, self.now, parent=realm.root), 0, token)
                site.do(operation, self.now)
                self.log.append((site.number, operation))
                self.written.add(token)

    def _join(self) -> None:
        first = self.sites[0]
        new = Site(4, 4, realms=tuple(map(for_joiner, region_rows.realms(first.state).values())))
        first.do(first.about(new.number, RegionAdminState.ACTIVE), self.now)
        new.group = first.group
        first.group[new.number] = new
        self.sites.append(new)

    def _hear(self, site: Site, other: Site, steps: int) -> None:
        """As daemons do."""
        for one, unknown in permutations((site, other)):
            if region_rows.find_region(one.state, unknown.number) is None:
                one.do(one.about(unknown.number, RegionAdminState.ACTIVE), self.now)
        if site.is_torn(other) or not outbox.reaches_back(other.state, site.cursor(other)):
            self._sync(site, other, steps)
        elif not site.fetch(other, self.now, 1 + min(steps, 999)) and outbox.last(other.state) <= site.cursor(other):
            foremost = max(one.acked for one in region_rows.regions(other.state))
            site.do(Replicate(other.number, site.cursor(other), (), foremost), self.now)
        if not site.is_torn(other) and not merge.copied_from(site.state):
            other.do(Acked(site.number, site.cursor(other)), self.now)
        if merge.owes_word(site.state):
            site.do(Confirm(), self.now)

    def _sync(self, site: Site, other: Site, steps: int) -> None:
        was_copied = other.number in merge.copied_from(site.state)
        drive(site, other, self.now, None, steps)
        self.counts["tries that gave way"] += merge_rows.is_put_off(site.state, other.number)
        if was_copied and other.number not in merge.copied_from(site.state):
            self.counts.update({"copies": 1, "without some changes": bool(other.kept())})

    def finish(self) -> None:
        """Nothing is stuck, and everybody may write again."""
        for _ in range(ROUNDS_MAX):
            self.now += 10_000_000_000
            for site, other in permutations(self.sites, 2):
                self._hear(site, other, _WHOLE)
        assert not any(site.is_torn(other) for site, other in permutations(self.sites, 2)), "a sync does not end"
        assert not any(realms.pledged_to(site.state) for site in self.sites)
        for site in self.sites:
            site.do(Confirm(), self.now)  # a cut may have had its last word
        super().finish()
        assert not any(merge_rows.lost_updates(site.state) for site in self.sites)

    def _conflicts(self, site: Site) -> object:
        """Of all that is there: a region that joins is told nothing of what was gone by then."""
        return [merge_rows.contest(site.state, number) for _, _, number, _ in entries_of(site)]


class _AtOnce(Copying):
    """Any number may have to copy from any others, and any may be promoted."""

    def _upset(self, site: Site, other: Site, kind: int) -> None:
        if kind == 1:
            self._promote(site)
        elif kind == 2:
            self._copy_anew()

    def _promote(self, site: Site) -> None:
        """By force: who is copying that realm has to from the new home. It is refused where it is a mixture."""
        theirs = [one for one in region_rows.realms(site.state).values() if one.merges and one.home != site.number]
        if theirs:
            realm = realms.shown(theirs[self.choose(len(theirs))])
            done = site.outcome(replace(realm, home=site.number, epoch=realm.epoch + 1), self.now)
            self.counts["promotions"] += isinstance(done, Done)

    def _copy_anew(self) -> None:
        """Some regions do, each from some homes, whoever is copying already."""
        for site, other in permutations(self.sites, 2):
            if not self.choose(3):
                site.outcome(ScheduleCopy(other.number), self.now)


def _histories(homes: int, seeds: range, kind: type[Copying] = Copying) -> Counter[str]:
    counts = Counter[str]()
    for seed in seeds:
        try:
            history = kind(random.Random(seed).randrange, counts, homes)
            for _ in range(_STEPS):
                history.step()
            history.finish()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


@pytest.mark.parametrize("homes", range(4))
def test_all_come_to_the_same(homes: int) -> None:
    """With nothing lost, and nothing remembered for ever."""
    counts = _histories(homes, range(_FIRST, _FIRST + _HISTORIES))
    print(dict(counts))  # noqa: T201 - for who runs the long form
    assert counts["without some changes"] > _HISTORIES // 4


@pytest.mark.parametrize("homes", [0, 2, 3])
def test_any_number_copy_at_once(homes: int) -> None:
    """All copies end, and it is the same."""
    counts = _histories(homes, range(_FIRST, _FIRST + _HISTORIES), _AtOnce)
    print(dict(counts))  # noqa: T201 - for who runs the long form
    assert counts["promotions"] > _HISTORIES // 4
    assert not homes or counts["tries that gave way"] > _HISTORIES // 4


def _as_it_is(state: State, _: RegionId) -> tuple[State, StableCut]:
    return state, StableCut(state.volume.clock, state.volume.changed, ())


@pytest.mark.parametrize(
    ("where", "name", "bug", "first"),
    [
        (stable_cut, "cut", _as_it_is, 0),  # rows with all that the home has
        (stable_cut, "_conflicts", lambda _: (), 178),  # a cut between two that conflict
        (stable_cut, "to_ask", lambda *_: (), 17),  # somebody drops what the new region lacks
        (stable_cut, "is_enough", lambda _, op: op.cut.unsettled is not None, 165),  # what we had does not come again
        (realms, "pledged_to", lambda _: [], 178),  # a change is made that has seen less than was said
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bugs_are_found(
    monkeypatch: pytest.MonkeyPatch, where: object, name: str, bug: Callable[..., object], first: int
) -> None:
    """Each of these, put in by hand, breaks one of the first histories. `first`: the one that it broke last time."""
    monkeypatch.setattr(where, name, bug)
    with pytest.raises((AssertionError, InvariantViolated)):
        _histories(0, range(first, _FOUND_WITHIN))


@pytest.mark.parametrize(
    ("name", "first"),
    [
        ("is_behind", 0),  # no home gives way
        ("says_word", 574),  # a cut waits for a word that nobody owes
        ("lacks_ours", 0),  # rows take the place of changes that their home has not got
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bugs_among_homes_are_found(monkeypatch: pytest.MonkeyPatch, name: str, first: int) -> None:
    """The same where three copy from each other."""
    monkeypatch.setattr(stable_cut, name, lambda *_: False)
    with pytest.raises((AssertionError, InvariantViolated)):
        _histories(3, range(first, _FOUND_WITHIN), _AtOnce)
