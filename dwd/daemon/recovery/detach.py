"""The separation of a recovered region from its group: `dwd recover --detach` (ADR 14)."""

from typing import Final

from dwd.daemon.recovery.recovered_state import RecoveredState
from dwd.model.errors import Refusal
from dwd.model.ids import InodeNumber
from dwd.statemachine.geo import dissolution, missing_data
from dwd.statemachine.namespace.sessions import close_session
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import CloseSession
from dwd.statemachine.schema.region_commands import DissolveRegionGroup, PurgeRegionRows
from dwd.statemachine.schema.state import State

_HAS_REGIONS: Final = (
    "this volume replicates to other regions, which may hold changes that the restored metadata lacks. If it has "
    "metadata mirrors, start the daemon instead. Otherwise, run `dwd recover --detach` to continue as a standalone "
    "volume with this region's files, or promote another region and add this one again empty"
)
_WITNESS: Final = "this region is a witness and has no files; remove it from its group and add a new, empty witness"
_DETACHED: Final = (
    "this volume no longer replicates with {}, and has a new CA so that they reject each other. To keep those regions, "
    "promote one of them and remove this region there; to replicate this volume again, add new, empty regions to it"
)
_NOT_ARRIVED: Final = (
    "revocations and seals from other regions are undone if they had not arrived, even if they are older than this "
    "state; compare `dwd user ls` and `dwd retention show` with those regions"
)
_MISSING_DATA: Final = "some file data had not arrived from other regions and returns EIO; `dwd fsck` lists the files"


def regions_to_detach(state: State, *, is_requested: bool) -> tuple[str, ...]:
    """Return the names of the other regions. Raises Refusal if there are any and this one may not leave them."""
    names = tuple(region.name for region in region_rows.peers(state))
    if names and region_rows.is_witness(state):
        raise Refusal(_WITNESS)
    if names and not is_requested:
        raise Refusal(_HAS_REGIONS)
    return names


def detach(recovered: RecoveredState) -> list[str]:
    """Remove the other regions, make the state standalone if it can be, and return warnings."""
    state = recovered.state
    warnings = [_DETACHED.format(", ".join(region.name for region in region_rows.peers(state))), _NOT_ARRIVED]
    dissolution.remove_regions(state, including_local=False)
    for session, record in list(state.sessions()):
        if record.daemon and not record.node:  # a mount of another region
            close_session(state, CloseSession(session))
    if missing_data.files_after(state, InodeNumber(0), 1):
        warnings.append(_MISSING_DATA)
    if obstacle := dissolution.obstacle(state):
        return [*warnings, f"the volume is not standalone yet: {obstacle}"]
    group, after = state.volume.group, InodeNumber(0)
    dissolution.dissolve(state, DissolveRegionGroup(group))
    while state.volume.is_leaving_group:
        after = InodeNumber(dissolution.purge(state, PurgeRegionRows(group, after)).value)
        recovered.flush_if_full(state.index)
    return warnings
