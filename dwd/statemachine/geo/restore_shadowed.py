"""Restoration of shadowed extents when the missing write above them will never arrive (ADR 31).

The restoration is an ordinary write by the primary and is shipped, so any region that has or recovers the missing write
gets the restored data instead. It is passable, because the former primary may be permanently lost and nothing should
wait for it.
"""

from msgspec.structs import replace

from dwd.model.segment import PackedRange
from dwd.statemachine.geo import outbox
from dwd.statemachine.namespace import files, shadowed_extents
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import RestoreShadowed
from dwd.statemachine.schema.state import State


def may_uncover(state: State, realm: RealmRecord) -> bool:
    """Return whether this region alone decides a realm's contents, as its primary or as the last data region."""
    return not realm.is_frozen if _is_only_writer(state, realm) else not region_rows.has_remote_copy(state)


def _is_only_writer(state: State, realm: RealmRecord) -> bool:
    return realm.primary == state.volume.region and not realm.merges


def uncover(state: State, op: RestoreShadowed) -> Done:
    """Restore the shadowed extents that are unchanged since they were read. The outcome's value is their number."""
    realm = region_rows.realms(state).get(op.realm)
    pieces = op.pieces if realm is not None and may_uncover(state, realm) else ()
    unchanged = (piece for piece in pieces if _is_unchanged_since_read(state, op, piece))
    data = StoreData(
        op.segment,
        tuple(
            FileData(packed_range.inode, ((packed_range.offset, packed_range.length, packed_range.at),))
            for packed_range in unchanged
        ),
    )
    done = files.store_data(state, data, ignores_seals=True)
    if done.inodes and realm is not None and _is_only_writer(state, realm):
        outbox.append(state, data, realm.id, passable=True)
    return replace(done, value=len(data.files))


def _is_unchanged_since_read(state: State, op: RestoreShadowed, piece: PackedRange) -> bool:
    found = shadowed_extents.shadowed_in(state, piece.inode, piece.offset, piece.offset + 1)
    is_same = any(extent.length == piece.length and extent.changed <= op.seen for _, extent in found)
    return is_same and region_rows.realm_of(state, piece.inode) == op.realm
