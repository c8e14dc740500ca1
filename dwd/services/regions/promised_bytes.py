"""Whether bytes are missing here that are to outlive their home (ADR 31).

Rules: while some are, this region is like one that is being synced. It does not say how far it is, for that word would
count as a copy of them; and it does not take the home's place while a third region may have them, which would then get
our missing bytes in the place of its own.
"""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RegionId
from dwd.namespace import missing, region_rows
from dwd.namespace.realms import is_promised
from dwd.namespace.records import RealmRecord
from dwd.namespace.state import State

_ROWS: Final = 256  # files looked at in one turn of the loop


async def hold_up_word(state: State, region: RegionId, lost_there: Mapping[InodeNumber, LogIndex]) -> bool:
    """Whether another region is not to hear how far we have its outbox.

    `lost_there`: files, as of missing.changed(), of which it misses the same: else no write of it would count again.
    """

    def is_owed(number: InodeNumber, realm: RealmRecord) -> bool:
        return (realm.home == region or realm.merges) and lost_there.get(number) != missing.changed(state, number)

    return await _is_any(state, is_owed)


async def may_be_elsewhere(state: State, realm: RealmRecord) -> bool:
    """Whether a realm lacks some here, and there is a region with data beside its home and this one."""
    two = {state.volume.region, realm.home}
    if len(two) == 1 or not any(one.has_data and one.id not in two for one in region_rows.regions(state)):
        return False
    return await _is_any(state, lambda _, its: its.id == realm.id)


def may_count_elsewhere(state: State, home: RegionId) -> bool:
    """Whether small writes of a home may be acknowledged that no other region with data has: by a witness's word."""
    has_witness = any(one.witness and one.is_present for one in region_rows.regions(state))
    return has_witness and any(one.home == home and is_promised(one) for one in region_rows.realms(state).values())


async def _is_any(state: State, matters: Callable[[InodeNumber, RealmRecord], bool]) -> bool:
    after = InodeNumber(0)
    while True:
        files = missing.files_after(state, after, _ROWS)
        for number, _ in files:
            realm = missing.realm_of(state, number)
            if realm is not None and is_promised(realm) and matters(number, realm):
                return True
        if len(files) < _ROWS:
            return False
        after = files[-1][0]
        await trio.lowlevel.checkpoint()
