"""Checks for locally missing data that must survive the loss of its primary region (ADR 31).

While such data is missing, this region behaves as if it were being resynced. It does not acknowledge its position,
because the acknowledgment would count as a copy of the data. It also does not replace the primary while a third region
may have the data, because that region's copy would then be overwritten with missing ranges.
"""

from collections.abc import Callable, Mapping
from typing import Final

import trio

from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.region import RegionId
from dwd.statemachine.geo import missing_data
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_rows import is_promised
from dwd.statemachine.schema.state import State

_ROWS: Final = 256  # files scanned per event loop turn


async def must_withhold_ack(state: State, region: RegionId, lost_at_source: Mapping[InodeNumber, LogIndex]) -> bool:
    """Return whether acknowledgments to `region` must be withheld because data is missing here.

    `lost_at_source` maps files to the `missing_data.changed()` index at which that region is known to miss the same
    data. Those files are ignored; otherwise none of its writes could be acknowledged again.
    """

    def is_owed(number: InodeNumber, realm: RealmRecord) -> bool:
        return (realm.primary == region or realm.merges) and lost_at_source.get(number) != missing_data.changed(
            state, number
        )

    return await _has_missing_file(state, is_owed)


async def may_be_elsewhere(state: State, realm: RealmRecord) -> bool:
    """Return whether the realm has missing data here and a third data region exists that may have it."""
    excluded = {state.volume.region, realm.primary}
    if len(excluded) == 1 or not any(
        region.has_data and region.id not in excluded for region in region_rows.regions(state)
    ):
        return False
    return await _has_missing_file(state, lambda _, file_realm: file_realm.id == realm.id)


def may_count_elsewhere(state: State, primary: RegionId) -> bool:
    """Return whether a witness may have acknowledged small writes of `primary` that no other data region has."""
    has_witness = any(region.witness and region.is_present for region in region_rows.regions(state))
    return has_witness and any(
        realm.primary == primary and is_promised(realm) for realm in region_rows.realms(state).values()
    )


async def lacks_sealed_data(state: State, realm: RealmRecord) -> bool:
    """Return whether a sealed file of a realm has missing data here."""
    return await _has_missing_file(
        state, lambda number, file_realm: file_realm.id == realm.id and state.inode(number).is_sealed, at_any_level=True
    )


async def _has_missing_file(
    state: State, predicate: Callable[[InodeNumber, RealmRecord], bool], *, at_any_level: bool = False
) -> bool:
    after = InodeNumber(0)
    while True:
        files = missing_data.files_after(state, after, _ROWS)
        for number, _ in files:
            realm = missing_data.realm_of(state, number)
            if realm is not None and (at_any_level or is_promised(realm)) and predicate(number, realm):
                return True
        if len(files) < _ROWS:
            return False
        after = files[-1][0]
        await trio.lowlevel.checkpoint()
