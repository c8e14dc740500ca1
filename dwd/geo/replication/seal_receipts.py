"""The wait until every region has the seals of this one, so that no promotion can lose an acknowledged seal."""

from typing import Final

import trio

from dwd.model.errors import DwError, Unreachable
from dwd.model.ids import LogIndex
from dwd.model.region import RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo import outbox
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State
from dwd.wire.region_messages import ConfirmSeals

_STALLED_S: Final = 20.0
_POLL_S: Final = 0.05


async def wait_for_regions(state: State, calls: RegionCalls, realms: list[RealmRecord]) -> None:
    """Return once all data regions have the changes so far, and agree on the realms' primary. Raises Unreachable."""
    upto = max(outbox.last(state), state.volume.outbox_after)
    for region in [region for region in region_rows.peers(state) if region.has_data]:
        try:
            await _wait_for_index(state, region.id, upto)
            for realm in realms:  # a region also acknowledges writes without their data, and changes that it skips
                await calls.request(region.id, ConfirmSeals(realm.id, realm.epoch, realm.primary), _STALLED_S)
        except DwError as error:
            raise Unreachable(
                f"the files are sealed here, but region {region.name} has not confirmed that ({error}), so its "
                "promotion could unseal or lose them; repeat the command when it has caught up or has been removed"
            ) from error


async def _wait_for_index(state: State, region: RegionId, upto: LogIndex) -> None:
    acked, deadline = -1, 0.0
    while (record := region_rows.find_region(state, region)) is not None and record.acked < upto:
        if record.acked > acked:
            acked, deadline = record.acked, trio.current_time() + _STALLED_S
        if trio.current_time() > deadline:
            raise Unreachable(f"it has acknowledged nothing for {_STALLED_S:.0f} s")
        await trio.sleep(_POLL_S)
