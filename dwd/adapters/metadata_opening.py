"""Open the metadata of a volume: its log and its state store, and the mirrors of both; restore what is damaged.

Theory of operation. All copies that count got the same records in the same order, and none was acknowledged before
it was on all of them. A crash can leave them with ends that differ, each a beginning of the longest: the shorter ones
get the missing records. When the data folder's log or state store is missing or damaged, both are replaced by those of
a mirror: its snapshot, and its log from there. A mirror that does not count any more is never looked at.

A log that lost its end looks like one whose last write was cut short, and is taken as it is. If the state store has
applied what is missing, a lone copy goes on from that: nobody else knows more.
"""

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs

from dwd.adapters.data_folder import DataFolder
from dwd.adapters.durable_files import sync_file
from dwd.adapters.log_recovering import begin_recovering
from dwd.adapters.metadata_mirror import MirrorFolder, brick_at, copy_files
from dwd.adapters.metadata_mirrors import MetadataMirrors
from dwd.adapters.metadata_search import Found
from dwd.adapters.reach_file import ReachFile
from dwd.adapters.snapshot_files import SnapshotFiles
from dwd.adapters.sqlite_snapshot import copy_state
from dwd.adapters.sqlite_store import SqliteStore
from dwd.adapters.state_rebuilding import rebuild_state
from dwd.adapters.wal_file import FileWal, check_end, has_wal, open_wal, records_after
from dwd.adapters.wal_mirrored import MirroredWal
from dwd.adapters.wal_salvage import begin_anew, is_enough, sound_records
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BrickFault, CorruptStore, CorruptWal, DataBusy, DwError, Fault, StoreFailed
from dwd.model.ids import BrickId, LogIndex, NodeId
from dwd.model.limits import LOG_TRAILING_ENTRIES
from dwd.ports import DurableStore, SnapshotShelf, WalEnd
from dwd.raft.configuration import Configuration
from dwd.raft.record import Recovery, encode_begin_behind

_log = logging.getLogger(__name__)


@attrs.frozen
class OpenMetadata:
    """All of it, open."""

    wal: MirroredWal
    store: SqliteStore
    recovery: Recovery
    mirrors: MetadataMirrors


@attrs.frozen
class _Own:
    """What the data folder has."""

    wal: FileWal
    store: SqliteStore
    recovery: Recovery

    def close(self) -> None:
        self.store.close()
        self.wal.abandon()


@attrs.frozen
class _Mirror:
    folder: MirrorFolder
    wal: FileWal


@contextmanager
def open_metadata(folder: DataFolder, found: Found, wanted: int | None) -> Iterator[OpenMetadata]:
    """Open log, state store and mirrors, restored from a mirror if they must be. Blocks.

    Raises:
        CorruptWal, CorruptStore: they are damaged, and no mirror has them.
        DataBusy: another daemon serves the volume.
        Refusal, Fault: a disk failed, or they are another's.
    """
    with ExitStack() as stack:
        locks = _lock_copies(folder, found.identity)
        stack.callback(_unlock, locks)  # also those that are taken later
        own, copies, lost = _open(folder, found)
        stack.callback(own.store.close)
        if found.held != found.identity:
            folder.put_identity(found.identity)
        wal = MirroredWal(own.wal, copies, found.counted)
        mirrors = MetadataMirrors(folder, found, wal, locks, wanted)
        stack.callback(wal.close)
        mirrors.begin(lost)
        yield OpenMetadata(wal, own.store, own.recovery, mirrors)


def _lock_copies(folder: DataFolder, identity: VolumeIdentity) -> dict[BrickId, int]:
    """Keep other daemons from all copies that are here. Raises DataBusy."""
    locks: dict[BrickId, int] = {}
    for place in identity.bricks:
        mirror = MirrorFolder.of(folder.brick(place.path))
        if not os.path.isdir(mirror.path):  # Path.is_dir raises what a dead disk answers
            continue
        try:
            locks[place.id] = mirror.lock()
        except BrickFault as fault:
            _log.warning("%s", fault)
        except DataBusy:
            _unlock(locks)
            raise
    return locks


def _unlock(locks: Mapping[BrickId, int]) -> None:
    for descriptor in locks.values():
        os.close(descriptor)


def _open(folder: DataFolder, found: Found) -> tuple[_Own, dict[BrickId, FileWal], dict[BrickId, str]]:
    identity = found.identity
    folder.finish_restoring()
    mirrors, lost = _open_mirrors(folder, found)
    with ExitStack() as opened:
        for mirror in mirrors.values():
            opened.callback(mirror.wal.abandon)
        try:
            _check_current(found)
            own = _open_own(folder, identity, is_lone=not (folder.in_cluster or mirrors or lost))
            _check_reach(own, mirrors)
        except (CorruptWal, CorruptStore) as damage:
            _replace(folder, found, mirrors, lost, damage)
            ReachFile(folder.reach).begin(WalEnd(0, 0))  # of another log
            own = _open_own(folder, identity)
        if _even_out(folder, identity, own, mirrors, lost):
            own.close()
            own = _open_own(folder, identity)
        opened.pop_all()
    return own, {brick: mirror.wal for brick, mirror in mirrors.items()}, lost


def _replace(
    folder: DataFolder,
    found: Found,
    mirrors: Mapping[BrickId, _Mirror],
    lost: Mapping[BrickId, str],
    damage: CorruptWal | CorruptStore,
) -> None:
    """Put something sound in the place of what is damaged. Raises `damage`: there is nothing."""
    left = found.held is not None and not found.stale and not mirrors
    if left and _salvage(folder, found.identity, damage):
        return
    if left and isinstance(damage, CorruptStore) and rebuild_state(folder, found.identity.volume, damage):
        return
    try:
        _restore(folder, found.identity, mirrors, lost, damage)
    except (CorruptWal, CorruptStore):
        if not left or not begin_recovering(folder, found.identity.volume, damage):
            raise


def _check_current(found: Found) -> None:
    if found.held is None:
        raise CorruptWal(found.lost)
    if found.stale:
        raise CorruptWal("the volume has gone on with another data folder since this one was used")


def _open_own(folder: DataFolder, identity: VolumeIdentity, *, is_lone: bool = False) -> _Own:
    if identity.made and not has_wal(folder.wal):
        raise CorruptWal(f"there is no log in {folder.wal}; restore it and the state store from one backup")
    check_end(folder.wal, identity.volume, ReachFile(folder.reach).end)
    with ExitStack() as opened:
        # The log first: it is only looked at until all of it is known to be sound, and opening the store changes files.
        wal, payloads = open_wal(folder.wal, identity.volume)
        opened.callback(wal.abandon)
        store = SqliteStore.open(folder.store, identity.volume)
        opened.callback(store.close)
        shelf = SnapshotFiles(folder.snapshots, folder.store, identity.volume)
        recovery = recover(payloads, store, shelf, LOG_TRAILING_ENTRIES if folder.in_cluster else 0)
        if identity.made:
            if is_lone and 0 < recovery.last_index < store.applied_index:
                _begin_behind_state(wal, recovery, store.applied_index, identity.node)
            recovery.check_applied(store.applied_index)
        opened.pop_all()
    return _Own(wal, store, recovery)


def _begin_behind_state(wal: FileWal, recovery: Recovery, applied: LogIndex, node: NodeId) -> None:
    """Let a log that lost its end begin anew behind what the state store has applied. Raises WalFault, NoSpace."""
    _log.warning(
        "the log lost its end: it stops at entry %d, and the state store has applied %d. It begins anew behind "
        "that; if anything was changed after it, that is lost. See to the disk of the data folder",
        *(recovery.last_index, applied),
    )
    known = recovery.configurations
    members = known[-1].configuration if known else Configuration((node,))
    record = encode_begin_behind(recovery.hard_state, applied, members)
    wal.append(record)
    wal.sync()
    recovery.add(wal.appended_sequence, record)


def recover(
    payloads: Iterable[tuple[int, bytes]], store: DurableStore, shelf: SnapshotShelf, trailing: int
) -> Recovery:
    """Fold the records of a log; so many entries that the store has stay in memory, for followers. Blocks.

    A snapshot whose installation was cut short takes the place of the state now.

    Raises:
        CorruptWal: a record cannot be read, or that snapshot is damaged or has gone.
        CorruptStore: the snapshot is no state of this volume.
        StoreFailed: the disk failed.
    """
    recovery = Recovery(drop_to=LogIndex(max(0, store.applied_index - trailing)))
    for sequence, payload in payloads:
        recovery.add(sequence, payload)
    manifest = recovery.snapshot
    if manifest is not None and manifest.index > store.applied_index:
        path = shelf.find_whole(manifest.id)
        if path is None:
            raise CorruptWal(f"the log goes on from a snapshot of entry {manifest.index}, which is damaged or gone")
        store.write_replacement(path)
        store.end_replacement()
    return recovery


def _check_reach(own: _Own, mirrors: Mapping[BrickId, _Mirror]) -> None:
    """See that no mirror has gone on so far that our log cannot follow: then ours is from a backup."""
    ours = own.wal.appended_sequence
    for brick, mirror in mirrors.items():
        if mirror.wal.first_sequence > ours:
            own.close()
            raise CorruptWal(f"the log ends with record {ours}, and brick {brick} mirrors it from a later one on")


def _open_mirrors(folder: DataFolder, found: Found) -> tuple[dict[BrickId, _Mirror], dict[BrickId, str]]:
    mirrors: dict[BrickId, _Mirror] = {}
    lost: dict[BrickId, str] = {}
    paths = {place.id: folder.brick(place.path) for place in found.identity.bricks}
    for brick in found.newest.bricks if found.newest else ():
        if brick not in paths:
            continue
        try:
            mirrors[brick] = _open_mirror(paths[brick], found.identity, brick)
        except DwError as failure:
            _log.error("the metadata mirror on brick %d cannot be used: %s", brick, failure)
            lost[brick] = str(failure)
    return mirrors, lost


def _open_mirror(path: Path, identity: VolumeIdentity, brick: BrickId) -> _Mirror:
    superblock = brick_at(path)
    if superblock is None or (superblock.volume, superblock.brick) != (identity.volume, brick):
        raise BrickFault(f"{path}: the brick is not there")
    folder = MirrorFolder.of(path)
    folder.check_there()
    if not has_wal(folder.wal):
        raise CorruptWal(f"there is no log in {folder.wal}")
    return _Mirror(folder, open_wal(folder.wal, identity.volume)[0])


def _salvage(folder: DataFolder, identity: VolumeIdentity, damage: CorruptWal | CorruptStore) -> bool:
    """Let a replica's log begin anew behind the damage, if the state store has all that was before.

    False: not so, and nothing was changed. Raises StoreFailed.
    """
    if not folder.in_cluster or not isinstance(damage, CorruptWal):
        return False
    try:
        check_end(folder.wal, identity.volume, ReachFile(folder.reach).end)
        records = sound_records(folder.wal, identity.volume)
        store = SqliteStore.open(folder.store, identity.volume)
        applied = store.applied_index
        store.close()  # nothing is left beside its file
        if not is_enough(records, applied):
            return False
        target = folder.begin_restoring()
        copy_state(folder.store, target.store)
        sync_file(target.store)
        begin_anew(target.wal, identity.volume, records)
    except OSError as error:
        raise StoreFailed(f"{folder.path}: {error.strerror}") from error
    except (CorruptStore, CorruptWal):
        return False
    folder.end_restoring()
    _log.warning(
        "%s; the state after command %d is whole: the log begins anew with record %d", damage, applied, records[0][0]
    )
    return True


def _restore(
    folder: DataFolder,
    identity: VolumeIdentity,
    mirrors: Mapping[BrickId, _Mirror],
    lost: Mapping[BrickId, str],
    damage: CorruptWal | CorruptStore,
) -> None:
    """Put a mirror's log and snapshot in the places of ours. Raises `damage` if no mirror is sound."""
    reasons = dict(lost)
    for brick, mirror in sorted(mirrors.items(), key=lambda item: -item[1].wal.appended_sequence):
        target = folder.begin_restoring()
        try:
            applied = mirror.folder.restore_snapshot(target.store, identity.volume)
            copy_files(mirror.folder.wal, target.wal)
        except Fault as failure:
            reasons[brick] = str(failure)
            continue
        folder.end_restoring()
        _log.warning(
            "%s; restored from the mirror on brick %d: the state after command %d, and the log to record %d",
            *(damage, brick, applied, mirror.wal.appended_sequence),
        )
        return
    if not reasons and folder.in_cluster and isinstance(damage, CorruptWal):
        raise CorruptWal(
            f"{damage}. In a cluster: this node may have voted for, or acknowledged, what it lost; "
            "remove it there (dwd node remove), and let it join anew with an empty data folder"
        ) from damage
    if not reasons:
        raise damage
    told = "; ".join(f"brick {brick}: {reason}" for brick, reason in sorted(reasons.items()))
    raise type(damage)(f"{damage}; and no mirror that counts can be used: {told}") from damage


def _even_out(
    folder: DataFolder,
    identity: VolumeIdentity,
    own: _Own,
    mirrors: dict[BrickId, _Mirror],
    lost: dict[BrickId, str],
) -> bool:
    """Give every copy the records that the longest has; whether our own got some."""
    ends = {folder.wal: own.wal.appended_sequence}
    ends |= {mirror.folder.wal: mirror.wal.appended_sequence for mirror in mirrors.values()}
    longest = max(ends, key=lambda path: ends[path])
    for brick, mirror in tuple(mirrors.items()):
        try:
            _extend(mirror.wal, longest, identity, ends[longest])
        except DwError as failure:
            _log.error("the metadata mirror on brick %d cannot be used: %s", brick, failure)
            lost[brick] = str(failure)
            mirrors.pop(brick).wal.abandon()
    return _extend(own.wal, longest, identity, ends[longest])


def _extend(wal: FileWal, source: Path, identity: VolumeIdentity, end: int) -> bool:
    if wal.appended_sequence == end:
        return False
    last = wal.appended_sequence
    records = records_after(source, identity.volume, last - 1)
    if next(records)[0] != last:  # both must have it: a log may begin with a record that stands for those before
        raise CorruptWal(f"{source} does not reach back to record {last}")
    for _, payload in records:
        wal.append(payload)
    return True
