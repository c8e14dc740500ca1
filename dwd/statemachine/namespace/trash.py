"""The trash (ADR 71): a record of each removed name, which keeps the orphan from being deleted until it expires."""

import errno
from collections.abc import Iterator
from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import TRASH, TRASH_RECOUNTS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.partition_ids import inode_in, partition_of
from dwd.model.units import NS_PER_S
from dwd.model.upload_names import PART_NAME, TEMPORARY_PREFIX, UPLOADS_GID
from dwd.statemachine.namespace import files
from dwd.statemachine.schema import keys, records, shared_rows
from dwd.statemachine.schema.commands import PurgeTrash, Reap, RecountTrash
from dwd.statemachine.schema.merge_rows import is_unsettled
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import OrphanRecord, RemovalRecord, RemovedSettings
from dwd.statemachine.schema.state import State

INHERITED_ACTOR: Final = -1
_TIME_MAX: Final = (1 << 63) - 1


def record_removal(state: State, parent: Inode, name: bytes, inode: Inode) -> int:
    """Record a name that is about to be removed, and return when the record expires; 0 if there is none."""
    period_s = state.trash_period_s
    if not period_s or _is_upload(state, parent, name, inode):
        return 0
    time = state.time if state.origin or state.undo is not None else state.logged  # never a mount's clock
    expires = max(1, min(time + period_s * NS_PER_S, _TIME_MAX))
    partition, actor = (0, INHERITED_ACTOR) if inode.is_stub else (partition_of(inode.number), state.actor)
    key = keys.removal(inode_in(partition, 0), expires, inode.number, keys.name_hash(name, parent.number))
    if state.undo is None or state.store.get(key) is None:  # an active-active change may be applied again
        record = RemovalRecord(
            state.index, inode.number, inode.kind, inode.allocated, parent.number, name, time, actor, parent.mtime,
            inode.is_directory or inode.links == 1, _settings(state, inode),
        )  # fmt: skip
        state.put(key, records.REMOVAL.encode(record))
        if not record.is_last_link:
            state.put(keys.removed_link(inode.number), records.ORPHAN.encode(OrphanRecord(state.index, expires)))
    return expires


def _settings(state: State, inode: Inode) -> RemovedSettings | None:
    if not inode.is_directory and inode.protection is None:
        return None
    policy, quota = state.policy(inode.number), state.quotas.of_directory(inode.number)
    settings = RemovedSettings(
        None if policy is None else policy.protection,
        None if quota is None else (quota.bytes_max, quota.inodes_max),
        inode.number in state.partitions.directories,
    )
    return None if settings == RemovedSettings() else settings


def _is_upload(state: State, parent: Inode, name: bytes, inode: Inode) -> bool:
    """Return whether an entry is a temporary one of the gateway."""
    if name.startswith(TEMPORARY_PREFIX) or UPLOADS_GID in {inode.gid, parent.gid}:
        return True
    area = state.find_inode(parent.parent) if PART_NAME.fullmatch(name) else None
    return area is not None and area.gid == UPLOADS_GID


def perform(state: State, op: Reap | PurgeTrash | RecountTrash) -> Done:
    """Apply one of these commands."""
    if isinstance(op, RecountTrash):
        return _recount(state, op)
    return _reap(state, op) if isinstance(op, Reap) else _purge(state, op)


def _recount(state: State, op: RecountTrash) -> Done:
    if state.version < TRASH_RECOUNTS:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    for number, size, saved in op.files:
        if (inode := state.find_inode(number)) is not None and 0 <= saved <= size <= inode.allocated:
            state.recount_trashed(number, size, saved)
    return Done()


def _reap(state: State, op: Reap) -> Done:
    unwanted = []
    for number in op.numbers:
        if (raw := state.store.get(keys.orphan(number))) is None:
            continue
        orphan = records.ORPHAN.decode(raw)
        # Data that never reached this region cannot be restored, and would block its snapshots and backups.
        if not orphan.expires or (state.volume.region and state.store.get(keys.missing(number)) is not None):
            unwanted.append(number)
        elif not (state.volume.region and is_unsettled(state, number)):
            inode = state.inode(number)
            state.move_to_trash(inode, replace(orphan, bytes=_reclaimable_bytes(state, inode, orphan)))
    return files.delete_orphans(state, unwanted)


def _reclaimable_bytes(state: State, inode: Inode, orphan: OrphanRecord) -> int:
    """Return an orphan's size, or 0 if its first extent is shared. RecountTrash corrects this estimate."""
    snapshot = state.snapshots_of(inode.number).last_before(orphan.changed)
    if inode.allocated and (snapshot or shared_rows.total(state)):
        for _, extent in state.extents(inode.number, 0, FILE_BYTES_MAX, 1):
            if extent.changed <= snapshot or (not extent.inline and shared_rows.excess(state, extent.segment)):
                return 0
    return inode.allocated


def _existing(state: State, wanted: tuple[bytes, ...]) -> dict[bytes, RemovalRecord]:
    rows = ((key, state.store.get(key)) for key in wanted if key.startswith(b"0"))
    return {key: records.REMOVAL.decode(raw) for key, raw in rows if raw is not None}


def _purge(state: State, op: PurgeTrash) -> Done:
    if state.version < TRASH:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    purged, owned = _existing(state, op.keys), dict[bytes, InodeNumber]()
    for key, record in purged.items():
        if not record.is_last_link and state.removed_link_expiry(record.number) == keys.removal_expiry(key):
            state.delete(keys.removed_link(record.number))
        orphan = state.find_orphan(record.number)
        if orphan is None or orphan.expires != keys.removal_expiry(key):
            continue
        if state.awaits_reaping(record.number):
            state.put(keys.orphan(record.number), records.ORPHAN.encode(OrphanRecord(orphan.changed)))
        else:
            owned[key] = record.number
    files.delete_orphans(state, owned.values())
    unfinished = [key for key, number in owned.items() if state.is_orphan(number)]
    for key in sorted(purged.keys() - unfinished):
        state.delete(key)
    for key, record in _existing(state, (*op.hidden, *unfinished)).items():
        state.put(key, records.REMOVAL.encode(replace(record, is_hidden=True)))
    for key, record in _existing(state, op.cut).items():
        state.put(key, records.REMOVAL.encode(replace(record, is_cut=True)))
    return Done(value=len(unfinished))


def first_keys(state: State) -> Iterator[bytes]:
    """Yield the key of table 0 that expires first in each partition."""
    start, end = keys.table(b"0")
    while (row := next(state.store.range(start, end, 1), None)) is not None:
        yield row[0]
        start = keys.rows_of(b"0", keys.number_of(row[0]))[1]
