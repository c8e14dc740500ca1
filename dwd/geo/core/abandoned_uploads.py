"""The search for temporary files of gateway uploads that can no longer complete."""

from collections.abc import Callable, Iterator
from typing import Final

from dwd.model.ids import InodeNumber, inode_bucket
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.region import RealmMode
from dwd.model.units import NS_PER_S
from dwd.model.upload_names import TEMPORARY_NAME
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.state import State

IDLE_NS_MAX: Final = 86_400 * NS_PER_S  # far longer than a gateway waits for its client
_PROGRESS_ROWS: Final = 1024


def find_abandoned(
    state: State, age_of: Callable[[int], int], progress: Callable[[int], None]
) -> Iterator[tuple[InodeNumber, bytes]]:
    """Yield the directory and name of each abandoned temporary file that this region should remove."""
    for count, (key, raw) in enumerate(state.store.range(*keys.table(b"D"))):
        if count % _PROGRESS_ROWS == 0:
            progress(count)
        name = keys.entry_name(key)
        if TEMPORARY_NAME.fullmatch(name):
            inode = state.find_inode(records.ENTRY.decode(raw).number)
            if inode is not None and inode.is_regular and _is_abandoned(state, inode, age_of):
                yield InodeNumber(keys.number_of(key)), name


def _is_abandoned(state: State, inode: Inode, age_of: Callable[[int], int]) -> bool:
    """Return whether a file is idle, or was created in a region whose changes its realm no longer accepts."""
    realm = region_rows.realms(state).get(inode.realm)
    if realm is not None and realm.primary != state.volume.region:
        return False
    accepts_remote_changes = realm is not None and (realm.forwards or realm.mode is RealmMode.ACTIVE_ACTIVE)
    is_remote = inode_bucket(inode.number) != inode_bucket(InodeNumber(state.volume.next_number))
    is_remote = is_remote and not partition_of(inode.number)
    return (is_remote and not accepts_remote_changes) or age_of(inode.ctime) > IDLE_NS_MAX
