"""Operators change modes, split off realms, promote and add regions while all write, and all converge (ADR 16).

DWFS_HISTORIES sets the number of histories, and DWFS_FIRST_SEED the first seed. With `-s` the tests print the number of
reconfigurations.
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

from dwd.geo.core import resync_source
from dwd.geo.core.resync_target import opening
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import NothingToDo, RegionRefused
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import ROOT_REALM, RealmId, RealmMode, RegionAdminState
from dwd.statemachine.geo import comparison, merge, partial_resync, realms, reconfiguration, stable_cut
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import RaiseVersion
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Confirm, PutRealm
from tests.harness.sizes import size
from tests.properties import copying
from tests.properties.copying import ROUNDS_MAX, Copying
from tests.unit.statemachine.geo.merging_histories import Choose, entries_of
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, drive, make, quiesce

_HISTORIES: Final = size(24, 40, "DWFS_HISTORIES")
_FIRST: Final = int(os.environ.get("DWFS_FIRST_SEED", "0"))
_STEPS: Final = 130
_FOUND_WITHIN: Final = 1000
_ROUNDS_BEFORE_OPERATOR: Final = 3  # by then, every refusal that clears by itself has cleared
_UNLIMITED: Final = 1 << 30


@attrs.frozen
class _PendingChange:
    """An operator's reconfiguration, for which the primary has frozen the realm."""

    primary: Site
    realm: RealmRecord
    requested: PutRealm
    agreement: reconfiguration.Agreement

    @property
    def now(self) -> RealmRecord:
        """The current record of the realm at that primary."""
        return region_rows.realms(self.primary.state)[self.realm.id]

    @property
    def is_at_primary(self) -> bool:
        """Whether the realm still has that primary, as far as the primary knows."""
        return (self.now.root, self.now.primary, self.now.epoch) == (
            self.realm.root,
            self.realm.primary,
            self.realm.epoch,
        )


class _Reconfiguring(Copying):
    """Acts as RealmSettings and Promotion do. A region is promoted as if its primary were unreachable."""

    def __init__(self, choose: Choose, counts: Counter[str], primaries: int, *, promotes: bool) -> None:
        super().__init__(choose, counts, primaries)
        self._promotes = promotes
        self._pending: list[_PendingChange] = []
        for site in self.sites:
            site.do(RaiseVersion(NEWEST), self.now)

    def _join(self) -> None:
        super()._join()
        self.sites[-1].do(RaiseVersion(NEWEST), self.now)

    def step(self) -> None:
        """Take a random step. About half of them are operator actions."""
        kind, site = self.choose(8), self.sites[self.choose(len(self.sites))]
        known = [realm for realm in region_rows.realms(site.state).values() if realm.root]
        realm = known[self.choose(len(known))]
        is_primary = realm.primary == site.number
        if kind == 3 and self._pending:
            self._advance_pending()
        elif kind == 0 and not is_primary and self._promotes and self.choose(2):
            self.promote(site, realm)
        elif realm.is_frozen or kind > 2:
            super().step()
        elif kind == 1 and is_primary:
            other = RealmMode.HOME if realm.mode is RealmMode.ACTIVE_ACTIVE else RealmMode.ACTIVE_ACTIVE
            self._request_change(site, realm, replace(realms.shown(realm), mode=other))
        elif kind == 2 and is_primary and self._is_fully_synced(site):
            self._split_off_realm(site, realm)
        else:
            super().step()

    def promote(self, site: Site, realm: RealmRecord) -> None:
        """Promote with --force. No region is ever removed here, so a realm that may have been split is refused."""
        if reconfiguration.may_have_been_split(realm):
            self.counts["refused while frozen"] += 1
            return
        taken = replace(realms.shown(realm), primary=site.number, epoch=realm.epoch + 1, is_frozen=False)
        self.counts["promoted while frozen"] += isinstance(site.outcome(taken, self.now), Done) and realm.is_frozen

    def _take_over_dissolved(self) -> None:
        """Do what a refused resync says: promote a realm that its primary dissolved in a region that still has it."""
        for site, other in permutations(self.sites, 2):
            for realm in list(region_rows.realms(site.state).values()):
                remote_record = region_rows.realms(other.state).get(realm.id)
                if (
                    realm.root
                    and realm.primary == other.number
                    and remote_record is not None
                    and not remote_record.root
                ):
                    self.promote(site, realm)

    def hear(self, site: Site, other: Site) -> None:
        """Deliver what one region has from another, by replication or by a full resync."""
        self._replicate(site, other, _UNLIMITED)

    def _has_dissolved(self) -> bool:
        return any(not realm.root for site in self.sites for realm in region_rows.realms(site.state).values())

    def _is_fully_synced(self, site: Site) -> bool:
        return not any(map(site.needs_resync, self.sites))

    def _write(self, site: Site) -> None:
        if self._is_fully_synced(site):
            super()._write(site)

    def _sync(self, site: Site, other: Site, steps: int) -> None:
        with suppress(RegionRefused):  # it is retried, and one that stays refused is detected at the end
            super()._sync(site, other, steps)

    def _split_off_realm(self, site: Site, realm: RealmRecord) -> None:
        directories = (number for _, _, number, is_directory in entries_of(site) if is_directory)
        inner = [inode for inode in directories if site.state.inode(inode).realm == realm.id and inode != realm.root]
        if inner:
            root, mode = inner[self.choose(len(inner))], RealmMode(1 + self.choose(2))
            self._request_change(site, realm, PutRealm(realms.next_realm(site.state), root, site.number, 1, mode))

    def _request_change(self, primary: Site, realm: RealmRecord, requested: PutRealm) -> None:
        if not reconfiguration.needs_agreement(realm, requested):
            primary.outcome(requested, self.now)
            return
        primary.do(replace(realms.shown(realm), is_frozen=True), self.now)
        self._pending.append(
            _PendingChange(primary, realm, requested, reconfiguration.Agreement(realm.id, LogIndex(primary.index)))
        )

    def _advance_pending(self) -> None:
        """Let most regions exchange changes, or none. Each primary then polls again, and may time out."""
        for site, other in permutations(self.sites, 2) if self.choose(2) else ():
            if self.choose(6):
                self._replicate(site, other, _UNLIMITED)
        for change in list(self._pending):
            is_agreed = self._is_agreed(change)
            if is_agreed or not self.choose(20):
                self._end(change, is_agreed=is_agreed)

    def _is_agreed(self, change: _PendingChange) -> bool:
        state = change.primary.state
        try:
            comparison.replication_position(state, change.primary.number)
            for region in stable_cut.others(state):
                other = change.primary.group[region.id]
                if change.agreement.awaits_confirms and stable_cut.should_confirm(other.state):
                    other.do(Confirm(), self.now)
                change.agreement.record_position(state, region, comparison.replication_position(other.state, region.id))
        except (NothingToDo, RegionRefused):
            return False
        return not change.agreement.obstacle(state)

    def _end(self, change: _PendingChange, *, is_agreed: bool) -> None:
        self._pending.remove(change)
        if not change.is_at_primary:
            return
        primary, now = change.primary, change.now
        is_new = change.requested.id != now.id
        self.counts["given up" if not is_agreed else "set apart" if is_new else "other mode"] += 1
        if is_agreed and is_new:
            primary.outcome(replace(change.requested, id=realms.next_realm(primary.state)), self.now)
        mode = change.requested.mode if is_agreed and not is_new else now.mode
        primary.do(replace(realms.shown(now), is_frozen=False, mode=mode), self.now)

    def finish(self) -> None:
        """Exchange changes until all pending reconfigurations are agreed, and then finish like any history."""
        for round_number in range(ROUNDS_MAX):
            if not (self._pending or self._has_dissolved()):
                break
            if round_number >= _ROUNDS_BEFORE_OPERATOR:
                self._take_over_dissolved()
            self.now += 10_000_000_000
            for site, other in permutations(self.sites, 2):
                self._replicate(site, other, _UNLIMITED)
            for change in filter(self._is_agreed, list(self._pending)):
                self._end(change, is_agreed=True)
        assert not [change.agreement.obstacle(change.primary.state) for change in self._pending if change.is_at_primary]
        super().finish()

    def check(self) -> None:
        """Check convergence. Losses are checked only without promotions, which drop a primary's unshipped changes."""
        first, *others = self.sites
        for site in others:
            assert _realm_layout(site) == _realm_layout(first), f"region {site.number} has other realms"
            assert site.tree() == first.tree(), f"region {site.number} shows another tree"
        for site in self.sites:
            site.check()
            assert not merge.copied_from(site.state)
        if not self._promotes:
            super().check()


def _realm_layout(site: Site) -> object:
    known = [
        (realm.id, realm.root, realm.primary, realm.mode)
        for realm in region_rows.realms(site.state).values()
        if realm.root
    ]
    return sorted(known), {number: site.state.inode(number).realm for _, _, number, _ in entries_of(site)}


def _histories(seeds: range, *, promotes: bool) -> Counter[str]:
    counts = Counter[str]()
    for seed in seeds:
        try:
            history = _Reconfiguring(random.Random(seed).randrange, counts, seed % 3, promotes=promotes)
            for _ in range(_STEPS):
                history.step()
            history.finish()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
    return counts


@pytest.mark.parametrize("promotes", [False, True])
def test_regions_converge_under_reconfiguration(*, promotes: bool) -> None:
    """All regions end with the same primaries and the same files in each realm."""
    counts = _histories(range(_FIRST, _FIRST + _HISTORIES), promotes=promotes)
    print(dict(counts))  # noqa: T201 - statistics for long runs
    assert min(counts["set apart"], counts["other mode"]) > _HISTORIES // 10


@pytest.mark.parametrize(
    ("owner", "name", "bug", "first"),
    [
        (reconfiguration, "needs_agreement", lambda *_: False, 0),  # the behavior before ADR 16
        (reconfiguration.Agreement, "obstacle", lambda *_: "", 0),  # the realm is frozen, but no region is waited for
        (reconfiguration, "may_have_been_split", lambda _: False, 91),  # any frozen realm can be promoted by force
        (copying, "for_joiner", realms.shown, 501),  # a joiner does not know that a realm was active-active
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_injected_bugs_are_detected(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, bug: object, first: int
) -> None:
    """Each bug soon breaks a history. `first` is the seed at which the search begins."""
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError):
        _histories(range(first, first + _FOUND_WITHIN), promotes=True)


def _scripted(primaries: int) -> _Reconfiguring:
    return _Reconfiguring(lambda _: 0, Counter(), primaries, promotes=True)


def _split(history: _Reconfiguring, directory: InodeNumber, mode: RealmMode) -> None:
    first = history.sites[0]
    first.do(PutRealm(realms.next_realm(first.state), directory, first.number, 1, mode), history.now)


def _realm(site: Site, number: RealmId = ROOT_REALM) -> RealmRecord:
    return region_rows.realms(site.state)[number]


@pytest.mark.parametrize("mode", RealmMode)
@pytest.mark.parametrize("has_split", [False, True])
def test_regions_converge_after_removing_a_primary_that_was_lost_during_a_split(
    mode: RealmMode, *, has_split: bool
) -> None:
    """The region with the most changes is promoted, as the refusal says, and all regions can then write."""
    history = _scripted(0)
    primary, behind, ahead = history.sites
    directory = make(primary, b"d", history.now, DIRECTORY)
    make(primary, b"file", history.now, parent=directory)
    primary.do(replace(realms.shown(_realm(primary)), is_frozen=True), history.now)
    quiesce(history.sites, history.now)
    _split(history, directory, mode)
    if has_split:
        history.hear(ahead, primary)
    history.sites.remove(primary)
    for site in history.sites:
        site.do(site.region_command(primary.number, RegionAdminState.REMOVED), history.now)
    for realm in list(region_rows.realms(ahead.state).values()):
        ahead.do(replace(realms.shown(realm), primary=ahead.number, epoch=2, is_frozen=False), history.now)
    history.finish()
    for site in (behind, ahead):
        make(site, b"from %d" % site.number, history.now)
    history.finish()
    assert len(region_rows.realms(behind.state)) == 1 + has_split
    assert set(behind.tree()) == {b"/", b"/d", b"/d/file", b"/from 2", b"/from 3"}


def _with_a_realm_dissolved_for_the_loser() -> _Reconfiguring:
    """Two partitioned regions promote only the root realm. The old primary first replicates from the loser.

    The loser does not know the active-active realm /d, so the old primary dissolves it. The winner still has it.
    """
    history = _scripted(1)
    primary, loser, winner = history.sites
    directory = make(primary, b"d", history.now, DIRECTORY)
    _split(history, directory, RealmMode.ACTIVE_ACTIVE)
    history.hear(winner, primary)
    make(winner, b"file", history.now, parent=directory)
    for site in (loser, winner):
        history.promote(site, _realm(site))
    for _ in range(2):
        history.hear(primary, loser)
    return history


def test_promoting_a_realm_that_its_primary_dissolved_ends_the_refused_resync() -> None:
    """The error names the command, and the winner's files survive."""
    history = _with_a_realm_dissolved_for_the_loser()
    primary, _, winner = history.sites
    with pytest.raises(RegionRefused, match="run `dwd region promote --path` for that directory"):
        opening(primary.state, winner.number, resync_source.begin(winner.state))
    history.finish()
    assert b"/d/file" in primary.tree()


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="an operator must choose the realm's new primary")
def test_a_realm_that_its_primary_dissolved_gets_a_new_primary_without_an_operator() -> None:
    """The old primary no longer has the realm, and only a promotion or an election moves a primary (ADR 14)."""
    Copying.finish(_with_a_realm_dissolved_for_the_loser())


def _force_root_realm(history: _Reconfiguring, site: Site) -> None:
    """Promote a partially resynced root realm, as `dwd region promote --force --path /` does."""
    realm = _realm(site)
    partial_resync.check(site.state, [realm])
    site.do(site.region_command(realm.primary, RegionAdminState.PAUSED), history.now)
    site.do(partial_resync.opening([realm]), history.now)
    for command in partial_resync.commands(site.state, [realm], lambda _: None):
        site.do(command, history.now)
    site.do(site.region_command(realm.primary, RegionAdminState.ACTIVE), history.now)


@pytest.mark.parametrize("learns_from_primary", [False, True])
@pytest.mark.parametrize("is_inner_promoted", [False, True])
def test_a_forced_promotion_dissolves_an_active_active_realm_that_was_never_copied(
    *, learns_from_primary: bool, is_inner_promoted: bool
) -> None:
    """/d/b is still recorded in the root realm, whose repair would give it a second name. The realm /1 stays."""
    history = _scripted(1)
    primary, promoted, third = history.sites
    directory = make(primary, b"d", history.now, DIRECTORY)
    inner = make(primary, b"b", history.now, DIRECTORY, parent=directory)
    history.hear(promoted, primary)
    _split(history, directory, RealmMode.ACTIVE_ACTIVE)
    history.hear(third, primary)
    make(third, b"divergent", history.now, parent=inner)
    drive(promoted, primary if learns_from_primary else third, history.now, None, 1)
    history.hear(promoted, third)
    _force_root_realm(history, promoted)
    if is_inner_promoted:
        history.promote(third, _realm(third, third.state.inode(directory).realm))
    make(promoted, b"file", history.now, parent=inner)
    history.finish()
    assert set(primary.tree()) == {b"/", b"/1", b"/d", b"/d/b", b"/d/b/file"}
    assert sum(bool(realm.root) for realm in region_rows.realms(primary.state).values()) == 2
