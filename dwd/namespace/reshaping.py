"""A realm gets another shape only when all regions agree on what it is: who its home is, and what is in it (ADR 37).

Rules: each region makes a realm of what it has below a directory, and a change that is taken back has its inodes as
they were, in the realm of then. So where all write, nothing may be on its way or remembered when a directory is set
apart. And nothing that was done under a home that lost may come when its realm takes everybody's changes. So the home
closes the realm, and waits until every region has what every other did before it heard of that.
"""

import attrs
from msgspec.structs import replace

from dwd.model.errors import RegionRefused
from dwd.model.ids import LogIndex
from dwd.model.region import RealmId, RealmMode, RegionId
from dwd.namespace import cuts, keys
from dwd.namespace.comparing import Moment
from dwd.namespace.realms import shown
from dwd.namespace.records import RealmRecord, RegionRecord
from dwd.namespace.region_commands import PutRealm
from dwd.namespace.state import State


def needs_agreement(realm: RealmRecord, said: PutRealm) -> bool:
    """Whether this may be said only under an Agreement on `realm`: of that itself, or of a new one in it.

    The first home of a realm that was never active-active needs nobody: it loses to whoever has taken its place.
    """
    if realm.merges:
        return said.id != realm.id or (realm.mode, said.mode) == (RealmMode.ACTIVE_ACTIVE, RealmMode.HOME)
    return said.mode is RealmMode.ACTIVE_ACTIVE and realm.epoch > 1


def for_joiner(realm: RealmRecord) -> PutRealm:
    """What a region with data is told of a realm when it joins. One that was active-active once is so at first.

    Nothing else would say that its changes are merged for good. Its mode comes with the first word of its home.
    """
    return replace(shown(realm), mode=RealmMode.ACTIVE_ACTIVE) if realm.merges else shown(realm)


@attrs.define(eq=False)
class Agreement:
    """What the home has heard since it closed a realm, by the command at index `closed` of its log."""

    realm: RealmId
    closed: LogIndex
    _last: dict[RegionId, LogIndex] = attrs.field(factory=dict, init=False)  # none behind it changes the realm
    _positions: dict[RegionId, dict[RegionId, LogIndex]] = attrs.field(factory=dict, init=False)
    _all_here: int | None = attrs.field(default=None, init=False)  # our clock when all of that had come, in ns

    def hear(self, state: State, region: RegionRecord, moment: Moment) -> None:
        """Another region says where it stands. Raises RegionRefused: it has heard us, and takes itself for the home."""
        position = self._positions[region.id] = dict(moment.position)
        if position.get(state.volume.region, 0) < self.closed:
            return
        if self.realm in moment.realms:
            raise RegionRefused(f"region {region.name} has taken it over: say that there, when `dwd geo ls` agrees")
        if region.id not in self._last:
            self._last[region.id], self._all_here = position.get(region.id, LogIndex(0)), None

    @property
    def awaits_words(self) -> bool:
        """Whether all has come, and has to be settled: on an idle volume that may need words that nobody owes."""
        return self._all_here is not None

    def hindrance(self, state: State) -> str:
        """What is waited for; empty: all agree."""
        others = cuts.others(state)
        if deaf := [one.name for one in others if one.id not in self._last]:
            return f"region {deaf[0]} has not heard of it"
        for one in others:
            positions = (self._positions[other.id].get(one.id, 0) for other in others)
            if one.torn or min(one.applied, *positions) < self._last[one.id]:
                return f"changes of region {one.name} have not come to all others"
        if self._all_here is None:
            self._all_here = state.volume.clock
        oldest = state.store.range(*keys.table(b"L"), 1)
        is_settled = all(keys.stamp_of(key).time > self._all_here for key, _ in oldest)
        return "" if is_settled else "what was changed in active-active directories is not settled"
