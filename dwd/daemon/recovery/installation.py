"""The replacement of one group's log and state store by a recovered state. All functions block."""

from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.codec.mirror_set import MirrorSet
from dwd.codec.volume_identity import BrickLocation, VolumeIdentity
from dwd.daemon.recovery.surviving_volume import SurvivingVolume
from dwd.model.errors import StoreFailed
from dwd.model.ids import LogIndex, Term
from dwd.raft.configuration import Configuration, IndexedConfiguration
from dwd.raft.record import encode_begin_behind
from dwd.raft.types import NOBODY, HardState
from dwd.storage.metastore.checkpoints import write_checkpoint
from dwd.storage.metastore.mirror import MirrorDirectory, read_set
from dwd.storage.metastore.recovery_sources import NewestState
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.storage.metastore.wal_salvage import begin_again
from dwd.system.host.data_dir import DIVERGED, DataDirectory
from dwd.system.host.durable_files import sync_directory, sync_file

INDEXES_SKIPPED: Final = 1 << 24  # lost changes had indexes that mounts and absent bricks may still hold


def group_identity(data: Path, identity: VolumeIdentity, group: int) -> VolumeIdentity:
    """Return the identity of a group's replica on the node in `data`."""
    bricks = tuple(BrickLocation(brick.id, str((data / brick.path).absolute())) for brick in identity.bricks)
    return replace(identity, group=group, bricks=bricks)


def install(
    survivor: SurvivingVolume,
    data_dir: DataDirectory,
    identity: VolumeIdentity,
    index: LogIndex,
    newest: NewestState,
    scratch: Path,
) -> list[str]:
    """Put the new state in place with a log that starts after it. Return warnings."""
    members = Configuration((identity.node,))
    hard_state = HardState(Term(newest.term + 1), NOBODY, index, (IndexedConfiguration(index, members),))
    sync_file(scratch)
    scratch.chmod(0o600)
    record = encode_begin_behind(hard_state, index, members)
    sequence = newest.sequence + 2  # the gap keeps a mirror from being continued, should it outlive a crash here
    begin_again(scratch.parent.parent / data_dir.wal.name, identity.volume, [(sequence, record)])
    for path in (data_dir.high_water_mark, data_dir.path / DIVERGED):
        path.unlink(missing_ok=True)
    earlier = data_dir.path / "damaged"
    with suppress(FileNotFoundError):
        earlier.rename(next(path for n in count(1) if not (path := earlier.with_suffix(f".{n}")).exists()))
    sync_directory(data_dir.path)
    data_dir.end_restoring()
    _retire_mirrors(survivor, data_dir, identity)
    data_dir.put_identity(identity)
    bricks = list(survivor.bricks.values())
    if survivor.bucket is not None and not bricks:
        return []
    try:
        with closing(SqliteStore.open(data_dir.store, identity.volume)):
            return write_checkpoint(data_dir.store, identity, bricks, identity.protection.m + 1, None)[1]
    except StoreFailed as failure:
        return [str(failure)]


def _retire_mirrors(survivor: SurvivingVolume, data_dir: DataDirectory, identity: VolumeIdentity) -> None:
    """Record that no mirror is current, because their logs do not continue the new one."""
    mirrors = [MirrorDirectory.of(path, identity.group) for path in survivor.bricks.values()]
    sets = [found for found in (read_set(data_dir.set), *(mirror.read_set() for mirror in mirrors)) if found]
    if sets:
        newest = max(sets, key=lambda found: found.generation)
        retired = MirrorSet(newest.generation + 1, (), newest.wanted, identity)
        data_dir.put_set(retired)
        for mirror in mirrors:
            mirror.write_set(retired)
