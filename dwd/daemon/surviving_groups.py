"""What is left of the groups other than the root group on a stopped node, for `dwd recover`. All functions block."""

import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, closing
from pathlib import Path

import attrs
from msgspec.structs import replace

from dwd.daemon.recovered_state import RecoveredState
from dwd.daemon.surviving_volume import SurvivingVolume
from dwd.host.data_dir import DataDirectory, group_folder, stored_groups
from dwd.host.durable_files import make_directories, sync_directory
from dwd.metastore.checkpoints import checkpoint_files, read_checkpoint
from dwd.metastore.recovery_sources import Base, NewestState, find_newest
from dwd.metastore.sqlite_store import SqliteStore
from dwd.model.errors import CorruptStore
from dwd.model.partition_ids import GROUPS
from dwd.partitions.core.flattening import placements_of
from dwd.statemachine.schema.state import State


@attrs.frozen
class SurvivingGroup:
    """The newest state of one group, in a scratch file."""

    folder: Path
    locked: DataDirectory | None  # the same, if a process has ever opened it
    newest: NewestState
    recovered: RecoveredState
    changed: int | None  # the time of the last replayed command

    @property
    def damage(self) -> tuple[str, ...]:
        """Why the group's process cannot use its directory as it is."""
        identity = self.folder / "identity"
        return self.newest.damage or (() if identity.exists() else (f"{identity} is missing",))

    @property
    def is_complete(self) -> bool:
        """Whether the state has every change that this replica logged."""
        log = self.newest.log
        is_own = log is not None and log.directory == self.folder / "wal" and log.is_whole
        return is_own and self.newest.reached == self.newest.highest


@attrs.frozen
class SurvivingGroups:
    """The groups that have not ended according to the root group, including any that it does not know."""

    found: Mapping[int, SurvivingGroup] = attrs.field(factory=dict)
    lost: Mapping[int, str] = attrs.field(factory=dict)  # why no state was found, for those that were founded
    ids: frozenset[int] = frozenset()

    @property
    def states(self) -> dict[int, State]:
        """The state of each group that has one."""
        return {group: one.recovered.state for group, one in self.found.items()}

    @property
    def damage(self) -> tuple[str, ...]:
        """What keeps any of them from starting."""
        lost = (f"no usable metadata of group {group} was found" for group in self.lost)
        return (*lost, *(f"group {group}: {text}" for group, one in self.found.items() for text in one.damage))


def find_groups(stack: ExitStack, data: Path, survivor: SurvivingVolume, root: State, scratch: Path) -> SurvivingGroups:
    """Restore every group's newest state in the directory `scratch`. Raises DataBusy, StoreFailed, FormatTooNew."""
    placements = placements_of(root)
    traces = {*stored_groups(data), *_on_bricks(survivor.bricks.values())}
    ids = (traces - placements.keys()) | {group for group, one in placements.items() if one.replicas}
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
    folder, identity = group_folder(data, group), replace(survivor.identity, group=group)
    # Its process outlives a killed daemon for a moment.
    locked = stack.enter_context(closing(DataDirectory.open(folder))) if (folder / "lock").exists() else None
    own = [path for number, path in survivor.bricks.items() if number not in survivor.adopted]
    try:
        newest = find_newest(folder, identity, own, scratch, trust_own=False)
    except CorruptStore:
        if not (others := list(_checkpoints_of_others(survivor, group))):
            raise
        newest = find_newest(folder, identity, own, scratch, trust_own=False, more=others)
    recovered = RecoveredState(stack.enter_context(closing(SqliteStore.open(scratch, identity.volume))), identity.node)
    log = newest.log
    changed = recovered.replay(() if log is None else log.entries_after(identity.volume, newest.applied))
    if recovered.state.partitions.group.id != group:
        raise CorruptStore(f"{newest.base.path} does not have the metadata of group {group}")
    return SurvivingGroup(folder, locked, newest, recovered, changed)


def _checkpoints_of_others(survivor: SurvivingVolume, group: int) -> Iterator[Base]:
    for path in (path for number in survivor.adopted for path in checkpoint_files(survivor.bricks[number], group)):
        if (one := read_checkpoint(path)) is not None and one.seal.identity.volume == survivor.identity.volume:
            yield Base("checkpoint", one.path, one.extract, one.seal.applied, one.seal.taken)


def _on_bricks(bricks: Iterable[Path]) -> Iterator[int]:
    for brick in bricks:
        for path in (*brick.glob("checkpoints.[1-9]*"), *brick.glob("metadata.[1-9]*")):
            if path.suffix[1:].isdecimal():
                yield int(path.suffix[1:])


def retire_groups(data: Path, groups: Iterable[int]) -> None:
    """Move the directories of ended groups to DATA/damaged. Raises OSError.

    An empty directory stays for each, which makes the next daemon delete the group's mirrors and checkpoints.
    """
    make_directories(data / "damaged" / GROUPS)
    for group in groups:
        folder, kept = group_folder(data, group), group_folder(data / "damaged", group)
        if folder.exists():
            shutil.move(folder, kept)
        make_directories(folder)
    sync_directory(data / "damaged" / GROUPS)
