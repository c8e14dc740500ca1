"""A primary's decisions about degraded writes: when to ask for a failover fence, and when it suffices (ADR 31)."""

from typing import Final

import attrs

from dwd.geo.core.quorum import majority
from dwd.model.ids import LogIndex
from dwd.model.region import RealmId, RegionId
from dwd.statemachine.schema.records import RealmRecord

_LAG_S_MAX: Final = 10.0  # below this lag, writers wait, which lets a returning region close the gap
_SILENT_LAG_S_MAX: Final = 1.0  # a region's first lease grant may be just behind the witness's


def is_overdue(lag_s: float, *, grants_lease: bool) -> bool:
    """Return whether writes should stop waiting for the other data region."""
    return lag_s > (_LAG_S_MAX if grants_lease else _SILENT_LAG_S_MAX)


@attrs.define(eq=False)
class ConfirmedFences:
    """The fences that witnesses have confirmed to one node.

    A confirmation never expires, because a fence is released only when the data is replicated.
    """

    _upto: dict[tuple[RealmId, RegionId], LogIndex] = attrs.field(factory=dict)

    def record(self, realm: RealmId, witness: RegionId, upto: LogIndex) -> bool:
        """Record a confirmation, and return whether it is new."""
        is_new = upto > self._upto.get((realm, witness), 0)
        if is_new:
            self._upto[realm, witness] = upto
        return is_new

    def cover(self, realm: RealmRecord, index: LogIndex) -> bool:
        """Return whether a majority, including the primary, rejects a candidate without the data up to `index`."""
        fenced = sum(self._upto.get((realm.id, voter), 0) >= index for voter in realm.voters)
        return 1 + fenced >= majority(len(realm.voters))
