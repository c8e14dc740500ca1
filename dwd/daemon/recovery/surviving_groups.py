"""What is left of the groups other than the root group on a stopped node, for `dwd recover`. All functions block."""

import shutil
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import attrs
from msgspec.structs import replace

from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.recovery.installation import INDEXES_SKIPPED, install
from dwd.daemon.recovery.recovered_state import RecoveredState
from dwd.daemon.recovery.surviving_bucket import find_bucket
from dwd.daemon.recovery.surviving_volume import SurvivingVolume
from dwd.model.errors import CorruptStore
from dwd.model.ids import LogIndex, SessionId
from dwd.model.partition_ids import GROUPS
from dwd.partitions.core.cuts import placements_of
from dwd.statemachine.schema.partition_table import PartitionTable
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.buckets import present_bucket_url
from dwd.storage.metastore.checkpoints import checkpoint_files, read_checkpoint
from dwd.storage.metastore.recovery_sources import Base, NewestState, find_newest
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.system.host.data_dir import DataDirectory, group_directory, stored_groups
from dwd.system.host.durable_files import make_directories, sync_directory


@attrs.frozen
class SurvivingGroup:
    """The newest state of one group, in a scratch file that is open only while it is being changed."""

    directory: Path
    locked: DataDirectory | None  # the same, if a process has ever opened it
    newest: NewestState
    scratch: Path
    table: PartitionTable
    changed: int | None  # the time of the last replayed command

    @property
    def damage(self) -> tuple[str, ...]:
        """Why the group's process cannot use its directory as it is."""
        identity = self.directory / "identity"
        return self.newest.damage or (() if identity.exists() else (f"{identity} is missing",))

    @property
    def is_complete(self) -> bool:
        """Whether the state has every change that this replica logged."""
        log = self.newest.log
        is_own = log is not None and log.directory == self.directory / "wal" and log.is_intact
        return is_own and self.newest.reached == self.newest.highest

    @property
    def index(self) -> LogIndex:
        """The log index of the recovered state."""
        return LogIndex(self.newest.highest + INDEXES_SKIPPED)

    @contextmanager
    def opened(self, identity: VolumeIdentity) -> Iterator[RecoveredState]:
        """Open the state for changes at `index`, and close its sessions. The caller flushes it."""
        with closing(SqliteStore.open(self.scratch, identity.volume)) as store:
            recovered = RecoveredState(store, identity.node)
            recovered.state.begin(self.index, time.time_ns(), 0, SessionId(b""))
            recovered.close_sessions(keep_own=False)
            yield recovered

    def install(self, survivor: SurvivingVolume, identity: VolumeIdentity) -> list[str]:
        """Put the state in place, with this node as the group's only member. Return warnings."""
        with ExitStack() as stack:
            data_dir = self.locked or stack.enter_context(closing(DataDirectory.open(self.directory)))
            data_dir.finish_restoring()
            staged = self.scratch.rename(data_dir.begin_restoring().store)
            return install(survivor, data_dir, identity, self.index, self.newest, staged)


@attrs.frozen
class SurvivingGroups:
    """The groups that have not ended according to the root group, including any that it does not know."""

    found: Mapping[int, SurvivingGroup] = attrs.field(factory=dict)
    lost: Mapping[int, str] = attrs.field(factory=dict)  # why no state was found, for those that were founded
    ids: frozenset[int] = frozenset()

    @property
    def tables(self) -> dict[int, PartitionTable]:
        """The partitions of each group that has a state."""
        return {group: surviving_group.table for group, surviving_group in self.found.items()}

    @property
    def ended(self) -> tuple[int, ...]:
        """The groups that have none."""
        return tuple(sorted(self.ids - self.found.keys()))

    @property
    def highest_root_index(self) -> int:
        """The highest index of the root group's log that any of them has seen. Such an index identifies a move."""
        tables = self.tables.values()
        moves = (max(record.attempt, record.ended) for table in tables for record in table.by_id.values())
        return max((*moves, *(table.group.synced for table in tables)), default=0)

    @property
    def damage(self) -> tuple[str, ...]:
        """What keeps any of them from starting."""
        lost = (f"no usable metadata of group {group} was found" for group in self.lost)
        return (
            *lost,
            *(
                f"group {group}: {text}"
                for group, surviving_group in self.found.items()
                for text in surviving_group.damage
            ),
        )


def find_groups(stack: ExitStack, data: Path, survivor: SurvivingVolume, root: State, scratch: Path) -> SurvivingGroups:
    """Restore every group's newest state in the directory `scratch`. Raises DataBusy, StoreFailed, FormatTooNew."""
    placements = placements_of(root)
    if survivor.bucket is None and placements and (url := present_bucket_url(root)) is not None:
        survivor = attrs.evolve(survivor, bucket=find_bucket(url))
    in_bucket = () if survivor.bucket is None else survivor.bucket.checkpoints().groups()
    traces = {*stored_groups(data), *_on_bricks(survivor.bricks.values()), *in_bucket}
    ids = (traces - placements.keys()) | {group for group, placement in placements.items() if placement.replicas}
    found, lost = {}, {}
    for group in sorted(ids):
        try:
            found[group] = find_group(stack, data, survivor, group, scratch / f"group-{group}.db")
        except CorruptStore as failure:
            if group in placements and placements[group].founded:
                lost[group] = str(failure)
    return SurvivingGroups(found, lost, frozenset(ids))


def find_group(stack: ExitStack, data: Path, survivor: SurvivingVolume, group: int, scratch: Path) -> SurvivingGroup:
    """Lock a group's directory, and restore its newest state in the file `scratch`. Raises CorruptStore, DataBusy."""
    directory, identity = group_directory(data, group), replace(survivor.identity, group=group)
    # Its process outlives a killed daemon for a moment.
    locked = stack.enter_context(closing(DataDirectory.open(directory))) if (directory / "lock").exists() else None
    own = [path for number, path in survivor.bricks.items() if number not in survivor.adopted]
    in_bucket = [] if survivor.bucket is None else survivor.bucket.bases(group)
    try:
        newest = find_newest(directory, identity, own, scratch, trust_own=False, more=in_bucket)
    except CorruptStore:
        if not (checkpoints := list(_adopted_checkpoints(survivor, group))):
            raise
        newest = find_newest(directory, identity, own, scratch, trust_own=False, more=checkpoints)
    with closing(SqliteStore.open(scratch, identity.volume)) as store:
        recovered, log = RecoveredState(store, identity.node), newest.log
        changed = recovered.replay(() if log is None else log.entries_after(identity.volume, newest.applied))
        recovered.flush(newest.reached)
    if recovered.state.partitions.group.id != group:
        raise CorruptStore(f"{newest.base.path} does not have the metadata of group {group}")
    return SurvivingGroup(directory, locked, newest, scratch, recovered.state.partitions, changed)


def _adopted_checkpoints(survivor: SurvivingVolume, group: int) -> Iterator[Base]:
    for path in (path for number in survivor.adopted for path in checkpoint_files(survivor.bricks[number], group)):
        if (
            checkpoint := read_checkpoint(path)
        ) is not None and checkpoint.seal.identity.volume == survivor.identity.volume:
            yield Base(
                "checkpoint", checkpoint.path, checkpoint.extract, checkpoint.seal.applied, checkpoint.seal.taken
            )


def _on_bricks(bricks: Iterable[Path]) -> Iterator[int]:
    for brick in bricks:
        for path in (*brick.glob("checkpoints.[1-9]*"), *brick.glob("metadata.[1-9]*")):
            if path.suffix[1:].isdecimal():
                yield int(path.suffix[1:])


def retire_groups(data: Path, groups: Iterable[int]) -> None:
    """Move the directories of ended groups to DATA/damaged. Raises OSError.

    An empty directory stays for each, which makes the next daemon delete the group's mirrors and checkpoints.
    """
    for group in groups:
        make_directories(data / "damaged" / GROUPS)
        directory, kept = group_directory(data, group), group_directory(data / "damaged", group)
        if directory.exists():
            shutil.move(directory, kept)
        make_directories(directory)
        sync_directory(data / "damaged" / GROUPS)
