"""Operators change modes, set directories apart, promote and add regions while all write: all end alike (ADR 37).

DWFS_HISTORIES says how many are drawn, from DWFS_FIRST_SEED on; with `-s` the tests count what was said.
"""

import os
import random
from collections import Counter
from contextlib import suppress
from itertools import permutations
from typing import Final

import attrs
import pytest
from msgspec.structs import replace

from dwd.model.errors import NothingToDo, RegionRefused
from dwd.model.ids import LogIndex
from dwd.model.region import RealmMode
from dwd.statemachine.geo import comparison, merge, realms, reconfiguration, stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Confirm, PutRealm
from tests.harness.sizes import size
from tests.properties import test_copying
from tests.unit.statemachine.geo.merging_histories import Choose, entries_of
from tests.unit.statemachine.geo.merging_sites import Site

_HISTORIES: Final = size(24, 40, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 130
_FOUND_WITHIN: Final = 1000
_WHOLE: Final = 1 << 30


@attrs.frozen
class _Wish:
    """Of an operator at the home, which has closed the realm for it."""

    home: Site
    realm: RealmRecord
    said: PutRealm
    agreement: reconfiguration.Agreement

    @property
    def now(self) -> RealmRecord:
        """The realm, at that home."""
        return region_rows.realms(self.home.state)[self.realm.id]

    @property
    def is_at_home(self) -> bool:
        """Whether nobody has taken it over, as far as is known there."""
        return (self.now.root, self.now.home, self.now.epoch) == (self.realm.root, self.realm.home, self.realm.epoch)


class _Reshaping(test_copying.Copying):
    """As RealmSettings, Agreeing and Promotion do it; a region is promoted as if its home could not be asked."""

    def __init__(self, choose: Choose, counts: Counter[str], homes: int, *, promotes: bool) -> None:
        super().__init__(choose, counts, homes)
        self._promotes = promotes
        self._wishes: list[_Wish] = []

    def step(self) -> None:
        """Every other one is an operator's."""
        kind, site = self.choose(8), self.sites[self.choose(len(self.sites))]
        known = [one for one in region_rows.realms(site.state).values() if one.root]
        realm = known[self.choose(len(known))]
        is_home = realm.home == site.number
        if kind == 3 and self._wishes:
            self._go_on()
        elif realm.closed or kind > 2:
            super().step()
        elif kind == 0 and not is_home and self._promotes and self.choose(2):
            taken = replace(realms.shown(realm), home=site.number, epoch=realm.epoch + 1)
            site.outcome(taken, self.now)
        elif kind == 1 and is_home:
            other = RealmMode.HOME if realm.mode is RealmMode.ACTIVE_ACTIVE else RealmMode.ACTIVE_ACTIVE
            self._wish(site, realm, replace(realms.shown(realm), mode=other))
        elif kind == 2 and is_home and self._is_whole(site):
            self._set_apart(site, realm)
        else:
            super().step()

    def _is_whole(self, site: Site) -> bool:
        return not any(map(site.is_torn, self.sites))

    def _write(self, site: Site) -> None:
        if self._is_whole(site):
            super()._write(site)

    def _sync(self, site: Site, other: Site, steps: int) -> None:
        with suppress(RegionRefused):  # it is tried again; one that stays refused is found at the end
            super()._sync(site, other, steps)

    def _set_apart(self, site: Site, realm: RealmRecord) -> None:
        folders = (number for _, _, number, is_directory in entries_of(site) if is_directory)
        inner = [one for one in folders if site.state.inode(one).realm == realm.id and one != realm.root]
        if inner:
            root, mode = inner[self.choose(len(inner))], RealmMode(1 + self.choose(2))
            self._wish(site, realm, PutRealm(realms.next_realm(site.state), root, site.number, 1, mode))

    def _wish(self, home: Site, realm: RealmRecord, said: PutRealm) -> None:
        if not reconfiguration.needs_agreement(realm, said):
            home.outcome(said, self.now)
            return
        home.do(replace(realms.shown(realm), closed=True), self.now)
        self._wishes.append(_Wish(home, realm, said, reconfiguration.Agreement(realm.id, LogIndex(home.index))))

    def _go_on(self) -> None:
        """Most hear of each other, or none; each home asks again, and may lose its patience."""
        for site, other in permutations(self.sites, 2) if self.choose(2) else ():
            if self.choose(6):
                self._hear(site, other, _WHOLE)
        for wish in list(self._wishes):
            is_agreed = self._is_agreed(wish)
            if is_agreed or not self.choose(20):
                self._end(wish, is_agreed=is_agreed)

    def _is_agreed(self, wish: _Wish) -> bool:
        state = wish.home.state
        try:
            comparison.moment(state, wish.home.number)
            for one in stable_cut.others(state):
                other = wish.home.group[one.id]
                if wish.agreement.awaits_words and stable_cut.says_word(other.state):
                    other.do(Confirm(), self.now)
                wish.agreement.hear(state, one, comparison.moment(other.state, one.id))
        except (NothingToDo, RegionRefused):
            return False
        return not wish.agreement.hindrance(state)

    def _end(self, wish: _Wish, *, is_agreed: bool) -> None:
        self._wishes.remove(wish)
        if not wish.is_at_home:
            return
        home, now = wish.home, wish.now
        is_new = wish.said.id != now.id
        self.counts["given up" if not is_agreed else "set apart" if is_new else "other mode"] += 1
        if is_agreed and is_new:
            home.outcome(replace(wish.said, id=realms.next_realm(home.state)), self.now)
        mode = wish.said.mode if is_agreed and not is_new else now.mode
        home.do(replace(realms.shown(now), closed=False, mode=mode), self.now)

    def finish(self) -> None:
        """When all hear of each other, all agree; then it ends as every history."""
        for _ in range(test_copying.ROUNDS_MAX if self._wishes else 0):
            self.now += 10_000_000_000
            for site, other in permutations(self.sites, 2):
                self._hear(site, other, _WHOLE)
            for wish in filter(self._is_agreed, list(self._wishes)):
                self._end(wish, is_agreed=True)
        assert not [wish.agreement.hindrance(wish.home.state) for wish in self._wishes if wish.is_at_home]
        super().finish()

    def check(self) -> None:
        """What a home that was replaced had not shipped is in no tree: only without promotions is nothing lost."""
        first, *others = self.sites
        for site in others:
            assert _shapes(site) == _shapes(first), f"region {site.number} has other realms"
            assert site.tree() == first.tree(), f"region {site.number} shows another tree"
        for site in self.sites:
            site.check()
            assert not merge.copied_from(site.state)
        if not self._promotes:
            super().check()


def _shapes(site: Site) -> object:
    known = [(one.id, one.root, one.home, one.mode) for one in region_rows.realms(site.state).values() if one.root]
    return sorted(known), {number: site.state.inode(number).realm for _, _, number, _ in entries_of(site)}


def _histories(seeds: range, *, promotes: bool) -> Counter[str]:
    counts = Counter[str]()
    for seed in seeds:
        try:
            history = _Reshaping(random.Random(seed).randrange, counts, seed % 3, promotes=promotes)
            for _ in range(_STEPS):
                history.step()
            history.finish()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


@pytest.mark.parametrize("promotes", [False, True])
def test_all_come_to_the_same(*, promotes: bool) -> None:
    """The same homes, the same files in each realm."""
    counts = _histories(range(_FIRST, _FIRST + _HISTORIES), promotes=promotes)
    print(dict(counts))  # noqa: T201 - for who runs the long form
    assert min(counts["set apart"], counts["other mode"]) > _HISTORIES // 10


@pytest.mark.parametrize(
    ("where", "name", "bug", "first"),
    [
        (reconfiguration, "needs_agreement", lambda *_: False, 0),  # as it was before ADR 37
        (reconfiguration.Agreement, "hindrance", lambda *_: "", 0),  # it is closed, and nobody is waited for
        (test_copying, "for_joiner", realms.shown, 404),  # a joiner does not know that a realm was active-active
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_bugs_are_found(monkeypatch: pytest.MonkeyPatch, where: object, name: str, bug: object, first: int) -> None:
    """Each of these, put in by hand, breaks a history soon; `first` is where the search begins."""
    monkeypatch.setattr(where, name, bug)
    with pytest.raises(AssertionError):
        _histories(range(first, first + _FOUND_WITHIN), promotes=True)
