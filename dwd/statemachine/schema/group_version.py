"""The record that all regions of the group have cluster version COMBINED_FEATURES.

The commands of that version are shipped only once it exists, and older regions can then no longer join.
"""

from typing import Final

from dwd.model.cluster_version import COMBINED_FEATURES
from dwd.model.errors import UpgradeBlocked
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.protection_commands import PutDocument
from dwd.statemachine.schema.state import State

RECORD: Final = PutDocument("group-version", str(COMBINED_FEATURES), b"", None)
_KEY: Final = keys.document(RECORD.kind, RECORD.name)


def is_recorded(state: State) -> bool:
    """Return whether the record exists. It outlives the group."""
    return state.store.get(_KEY) is not None


def is_current(state: State) -> bool:
    """Return whether the volume has no region of an older version."""
    return not state.volume.region or is_recorded(state)


def require(state: State, features: str) -> None:
    """Raise UpgradeBlocked if a region may have an older version."""
    if not is_current(state):
        raise UpgradeBlocked(
            f"{features} require cluster version {COMBINED_FEATURES} in all regions; run `dwd upgrade finalize` in "
            "each, and wait until they have been connected for 15 s"
        )
