"""Reconfiguration of a realm, which requires all regions to agree on its primary and contents (ADR 37).

Each region builds a new realm from what it has below a directory, and a rollback restores inodes with their earlier
realm. In an active-active realm, no change may therefore be in flight or retained when a directory is split off.
Likewise, no change made under a replaced primary may arrive after its realm has become active-active. The primary
therefore freezes the realm and waits until every region has all the changes that the others made before they learned of
the freeze.
"""

import attrs
from msgspec.structs import replace

from dwd.model.errors import RegionRefused
from dwd.model.ids import LogIndex
from dwd.model.region import RealmId, RealmMode, RegionId
from dwd.statemachine.geo import stable_cut
from dwd.statemachine.geo.comparison import ReplicationPosition
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.region_commands import PutRealm
from dwd.statemachine.schema.state import State


def needs_agreement(realm: RealmRecord, said: PutRealm) -> bool:
    """Return whether an update to `realm`, or a new realm inside it, requires an `Agreement`.

    The first primary of a realm that was never active-active needs none, because it loses to any successor.
    """
    if realm.merges:
        return said.id != realm.id or (realm.mode, said.mode) == (RealmMode.ACTIVE_ACTIVE, RealmMode.HOME)
    return said.mode is RealmMode.ACTIVE_ACTIVE and realm.epoch > 1


def for_joiner(realm: RealmRecord) -> PutRealm:
    """Return the description of a realm for a joining data region.

    A realm that was ever active-active is first described as such, because nothing else would tell the new region that
    its changes are always merged. The actual mode arrives with the primary's first update.
    """
    return replace(shown(realm), mode=RealmMode.ACTIVE_ACTIVE) if realm.merges else shown(realm)


@attrs.define(eq=False)
class Agreement:
    """The positions that regions have reported since the primary froze a realm at log index `closed`."""

    realm: RealmId
    closed: LogIndex
    _last: dict[RegionId, LogIndex] = attrs.field(factory=dict, init=False)  # no later change affects the realm
    _positions: dict[RegionId, dict[RegionId, LogIndex]] = attrs.field(factory=dict, init=False)
    _all_here: int | None = attrs.field(default=None, init=False)  # local clock (ns) when all had arrived

    def hear(self, state: State, region: RegionRecord, moment: ReplicationPosition) -> None:
        """Record another region's position.

        Raises:
            RegionRefused: that region has seen the freeze but considers itself the primary.
        """
        position = self._positions[region.id] = dict(moment.position)
        if position.get(state.volume.region, 0) < self.closed:
            return
        if self.realm in moment.realms:
            raise RegionRefused(
                f"region {region.name} has taken it over: run the command there once `dwd geo ls` shows that"
            )
        if region.id not in self._last:
            self._last[region.id], self._all_here = position.get(region.id, LogIndex(0)), None

    @property
    def awaits_words(self) -> bool:
        """Whether all changes have arrived and only need to become stable, which may take extra Confirms when idle."""
        return self._all_here is not None

    def hindrance(self, state: State) -> str:
        """Return what the agreement is waiting for, or an empty string if all regions agree."""
        others = stable_cut.others(state)
        if deaf := [one.name for one in others if one.id not in self._last]:
            return f"region {deaf[0]} has not acknowledged the freeze"
        for one in others:
            positions = (self._positions[other.id].get(one.id, 0) for other in others)
            if one.torn or min(one.applied, *positions) < self._last[one.id]:
                return f"changes from region {one.name} have not reached all other regions"
        if self._all_here is None:
            self._all_here = state.volume.clock
        oldest = state.store.range(*keys.table(b"L"), 1)
        is_settled = all(keys.stamp_of(key).time > self._all_here for key, _ in oldest)
        return "" if is_settled else "changes in active-active directories are not yet causally stable"
