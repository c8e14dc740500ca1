"""Lease timing that ensures only one region acknowledges writes for a realm with automatic failover.

The primary region acknowledges writes only while a majority of regions have granted it a lease within HELD_NS, measured
on its own clock from the time of the request. A region that has granted a lease supports no other region for LEASE_NS,
measured on its own clock from the time of the grant, which is later. The lease of a partitioned primary therefore
expires before another region can win a majority, provided that no two clock rates differ by more than one eighth.

Wall-clock time is not used. Times are nanoseconds on a monotonic clock.
"""

from collections.abc import Collection
from typing import Final

import attrs

from dwd.geo.core.quorum import majority
from dwd.model.ids import LogIndex
from dwd.model.region import NO_REGION, RealmId, RegionId
from dwd.model.units import NS_PER_S
from dwd.statemachine.geo.votes import latest, objection
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Ballot
from dwd.statemachine.schema.state import State

LEASE_NS: Final = 8 * NS_PER_S
HELD_NS: Final = 7 * NS_PER_S  # one eighth shorter, to allow for clock drift
RENEW_S: Final = 2.0  # allows three renewals to be lost


@attrs.define(eq=False)
class PrimaryLease:
    """The primary region's lease on one realm, as tracked by one of its nodes."""

    _grants: dict[RegionId, tuple[int, int]] = attrs.field(factory=dict)  # epoch and time of the request

    def record_grant(self, region: RegionId, epoch: int, requested_ns: int) -> None:
        """Record a grant from `region` in reply to a request sent at time `requested_ns`."""
        self._grants[region] = max((epoch, requested_ns), self._grants.get(region, (0, 0)))

    def holds(self, epoch: int, others: Collection[RegionId], now: int) -> bool:
        """Return whether a majority of regions support the primary, so that it may acknowledge writes.

        The primary counts toward the majority, because it grants no votes to other regions.
        """
        return 1 + sum(self.is_granted_by(region, epoch, now) for region in others) >= majority(len(others) + 1)

    def is_granted_by(self, region: RegionId, epoch: int, now: int) -> bool:
        """Return whether a region's latest grant is still valid."""
        grant = self._grants.get(region)
        return grant is not None and grant[0] == epoch and now - grant[1] < HELD_NS


@attrs.define(eq=False)
class GrantTimers:
    """Expiry timers for the lease grants that this region has made, as tracked by one of its nodes.

    The latest grant is recorded in the replicated state. A node starts the timer when it first sees that grant, which
    is after the grant was made. A node that has just started therefore measures from the current time.
    """

    _seen: dict[RealmId, tuple[LogIndex, int]] = attrs.field(factory=dict)

    def see(self, realm: RealmRecord, now: int) -> None:
        """Restart the realm's timer if its record shows a new grant."""
        if realm.id not in self._seen or self._seen[realm.id][0] != realm.renewed:
            self._seen[realm.id] = realm.renewed, now

    def is_free(self, realm: RealmRecord, now: int) -> bool:
        """Return whether every grant made for the realm has expired."""
        self.see(realm, now)
        return now - self._seen[realm.id][1] > LEASE_NS


def may_grant_lease(timers: GrantTimers, realm: RealmRecord, region: RegionId, now: int) -> bool:
    """Return whether this region may grant a lease to the primary `region`.

    Another region may still hold a grant, and may learn of the new primary later than this region does.
    """
    return realm.promised_to in {NO_REGION, region} or timers.is_free(realm, now)


def why_not(state: State, timers: GrantTimers, ballot: Ballot, now: int) -> str:
    """Return the reason why this region cannot grant the vote now, or an empty string if it can."""
    realm = region_rows.realms(state).get(ballot.realm)
    if realm is not None and latest(realm)[1] != ballot.region and not timers.is_free(realm, now):
        return f"it recently granted a lease to region {latest(realm)[1]}"
    return objection(state, ballot)
