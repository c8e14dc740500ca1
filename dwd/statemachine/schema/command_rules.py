"""The lease rule and the replication rule of every log command.

A command without a lease rule would bypass the caches of other mounts, and one without a replication rule would be
applied in one region only. Importing this module therefore fails unless each member of `Operation` has one entry.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from types import MappingProxyType
from typing import Final, TypeVar, cast, get_args

import attrs

from dwd.model.ids import InodeNumber
from dwd.statemachine.schema import (
    commands,
    file_commands,
    partition_commands,
    protection_commands,
    quota_commands,
    region_commands,
)
from dwd.statemachine.schema.commands import Operation, Shippable
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.repair_commands import RepairOperation
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, PlaceHold, ReleaseHold, Retain
from dwd.statemachine.schema.state import State

_Command = TypeVar("_Command", bound=Operation)


@attrs.frozen
class CommandRule:
    """How one type of log command interacts with leases and with other regions."""

    command: type
    touches: Callable[[State, Operation], list[InodeNumber]]  # the inodes whose leases it conflicts with
    replicated: bool  # it is checked against its realm and added to the outbox by `geo.shipping`


def entry_inodes(state: State, parent: InodeNumber, name: bytes) -> list[InodeNumber]:
    """Return a directory and, if the name exists in it, the inode that it refers to."""
    entry = state.find_entry(parent, name)
    return [parent] if entry is None else [parent, entry.number]


def _both_entries(state: State, op: commands.Rename | commands.LeaveWhiteout) -> list[InodeNumber]:
    return entry_inodes(state, op.parent, op.name) + entry_inodes(state, op.new_parent, op.new_name)


def _replaced_and_new(state: State, op: file_commands.ReplaceEntry) -> list[InodeNumber]:
    return entry_inodes(state, op.parent, op.name) + ([op.number] if op.number else [])


def _parents_and_adjusted(_state: State, op: commands.MakeNodes) -> list[InodeNumber]:
    created = {node.number for node, _ in op.nodes}
    adjusted = (change.number for change, _ in op.attributes if change.number not in created)
    return list(dict.fromkeys((*(node.parent for node, _ in op.nodes), *adjusted)))


def _written_files(_: State, op: commands.StoreData) -> list[InodeNumber]:
    """Leave out atime updates, because otherwise every reader would recall the leases of all others."""
    return [file.number for file in op.files if file.ranges or file.inline or file.mtime is not None]


def _sealed_and_pinned(state: State, op: Retain | PlaceHold) -> list[InodeNumber]:
    """Return the targets, and the directories above them that are not pinned yet."""
    parents = {parent: None for target in op.targets for parent, _ in target.entries}
    return [*(target.number for target in op.targets), *_unpinned(state, parents)]


def _unpinned(state: State, directories: Iterable[InodeNumber]) -> list[InodeNumber]:
    """Return the directories at or above some that are not pinned yet."""
    above: dict[InodeNumber, None] = {}
    for number in directories:
        directory = state.find_inode(number)
        while directory is not None and not directory.retention and directory.number not in above:
            above[directory.number] = None
            directory = state.find_inode(directory.parent)
    return list(above)


def _stub_parent(state: State, op: partition_commands.RemovePartitionStub) -> list[InodeNumber]:
    stub = state.find_inode(op.number)
    return [] if stub is None else [stub.parent]


def _no_inodes(_: State, __: Operation) -> list[InodeNumber]:
    return []


def _rule(
    command: type[_Command], touches: Callable[[State, _Command], list[InodeNumber]], *, replicated: bool
) -> CommandRule:
    return CommandRule(command, cast("Callable[[State, Operation], list[InodeNumber]]", touches), replicated)


def _internal(*types: type[Operation]) -> list[CommandRule]:
    """Return rules for commands that conflict with no lease and are not replicated as changes."""
    return [_rule(command, _no_inodes, replicated=False) for command in types]


def checked_rules(rules: Iterable[CommandRule]) -> Mapping[type, CommandRule]:
    """Index rules by command type.

    Raises:
        TypeError: a command has no rule or several, or is replicated without being a member of `Shippable`.
    """
    listed = list(rules)
    counts = Counter(rule.command for rule in listed)
    if wrong := [command.__name__ for command in get_args(Operation) if counts[command] != 1]:
        raise TypeError(f"each log command needs exactly one entry in {__name__}.RULES: {', '.join(wrong)}")
    if wrong := [
        rule.command.__name__ for rule in listed if rule.replicated and rule.command not in get_args(Shippable)
    ]:
        raise TypeError(f"a replicated command must be a member of Shippable: {', '.join(wrong)}")
    return MappingProxyType({rule.command: rule for rule in listed})


RULES: Final = checked_rules([
    _rule(commands.MakeNode, lambda _, op: [op.parent], replicated=True),
    _rule(commands.Link, lambda _, op: [op.number, op.parent], replicated=True),
    _rule(commands.Unlink, lambda state, op: entry_inodes(state, op.parent, op.name), replicated=True),
    _rule(commands.RemoveDirectory, lambda state, op: entry_inodes(state, op.parent, op.name), replicated=True),
    _rule(commands.Rename, _both_entries, replicated=True),
    _rule(commands.SetAttributes, lambda _, op: [op.number], replicated=True),
    _rule(commands.SetXattr, lambda _, op: [op.number], replicated=True),
    _rule(commands.RemoveXattr, lambda _, op: [op.number], replicated=True),
    _rule(commands.StoreData, _written_files, replicated=True),
    # Applied and replicated as the StoreData that it resolves to.
    _rule(commands.AppendData, _written_files, replicated=False),
    # Applied and replicated without the actor.
    _rule(commands.UnlinkBy, lambda state, op: entry_inodes(state, op.parent, op.name), replicated=False),
    _rule(commands.RemoveDirectoryBy, lambda state, op: entry_inodes(state, op.parent, op.name), replicated=False),
    # Never applied in a volume with regions.
    _rule(commands.MakeNodes, _parents_and_adjusted, replicated=False),
    # Locks belong to one cluster.
    _rule(commands.PutLocks, lambda _, op: [op.number], replicated=False),
    *_internal(commands.RenewLocks, commands.ExpireLocks),
    _rule(commands.LeaveWhiteout, _both_entries, replicated=True),
    _rule(file_commands.Allocate, lambda _, op: [op.number], replicated=True),
    # A clone or an unnamed file depends on its source or parent, so another session's buffered changes to them must be
    # applied first. A volume with regions refuses clones.
    _rule(file_commands.CloneRange, lambda _, op: [op.number, op.source], replicated=False),
    _rule(file_commands.MakeUnnamed, lambda _, op: [op.parent], replicated=True),
    _rule(file_commands.MakeUnmetered, lambda _, op: [op.parent], replicated=True),
    _rule(file_commands.ReplaceEntry, _replaced_and_new, replicated=True),
    _rule(file_commands.ReplaceOnCredit, _replaced_and_new, replicated=True),
    _rule(file_commands.ReleaseUnnamed, _no_inodes, replicated=True),
    # The leases that it overtakes are recalled afterwards (geo.lease_conflicts).
    _rule(region_commands.MarkConflictResolved, _no_inodes, replicated=True),
    # Each region stores, protects and reclaims its own copy of the data. File contents do not change.
    *_internal(
        commands.Relocate, commands.Reap, commands.ForgetSegments, commands.MigrateShards, commands.SetProtection,
        commands.SetPolicy, commands.PutBrick, commands.PutConversion, commands.DropConversion, commands.RecordScrub,
        commands.ReencodeSegment, commands.PurgeTrash, commands.RecountTrash, commands.ReapTombstones,
    ),
    *_internal(*get_args(RepairOperation)),
    # Sessions, leases and read levels belong to one cluster.
    *_internal(
        commands.OpenSession, commands.CloseSession, commands.TakeNumbers, commands.TakeLease, commands.ReturnLeases,
        commands.RecallLeases, commands.RevokeLeases, commands.SetReadLevel, commands.SetVolumeReadLevel,
    ),
    *_internal(commands.MarkJournal),
    *_internal(commands.SuspendSession, commands.ReserveSpace, commands.ShareDirectory, commands.ReserveName),
    *_internal(commands.OpenScopedSession),
    _rule(commands.ReclaimLease, lambda _, op: list(op.numbers), replicated=False),
    # So do its members and certificates.
    *_internal(
        commands.MakeVolume, commands.OpenEpoch, commands.PutNode, commands.PutToken, commands.UseToken,
        commands.BeginRotation, commands.AdvanceRotation, commands.RaiseVersion,
    ),
    # So do its schedules and snapshots.
    *_internal(protection_commands.PutDocument, *get_args(protection_commands.SnapshotOperation)),
    # Other regions receive the results of quota and retention commands in this form (geo.constraints).
    _rule(PutConstraints, lambda _, op: [row.number for row in op.inodes], replicated=False),
    # A scan is refused while there are leases.
    *_internal(*get_args(quota_commands.QuotaOperation)),
    # A mount asks the daemon before it refuses a change, so unsealing needs no recall.
    _rule(Retain, _sealed_and_pinned, replicated=False),
    _rule(PlaceHold, _sealed_and_pinned, replicated=False),
    *_internal(ReleaseHold, AdvanceRetentionClock),
    # A volume with regions refuses partitions. The commands that need leases to end recall them.
    _rule(partition_commands.RemovePartitionRoot, lambda _, op: [op.number], replicated=False),
    _rule(partition_commands.RemovePartitionStub, _stub_parent, replicated=False),
    *_internal(
        partition_commands.EnablePartitions, partition_commands.SyncGroup, *get_args(partition_commands.MoveOperation),
        *get_args(partition_commands.BarrierOperation), partition_commands.SnapshotGroup,
        partition_commands.ForgetSnapshots, partition_commands.SyncQuotas, partition_commands.UnpinStubs,
    ),
    _rule(partition_commands.PinStubs, lambda state, op: _unpinned(state, op.numbers), replicated=False),
    # Geo-replication itself. Where other regions must learn of these, their own handlers write the outbox.
    *_internal(
        commands.Replicate, commands.Transfer, region_commands.CreateRegionGroup, region_commands.JoinRegionGroup,
        region_commands.PutRegion, region_commands.LimitRegion, region_commands.PutRealm,
        region_commands.PromotePartialResync, region_commands.Acked, region_commands.AwaitSync,
        region_commands.ScheduleCopy, region_commands.DeferCopy, region_commands.SpendToken,
        region_commands.RestoreShadowed, region_commands.Promise, region_commands.CastVote, region_commands.EndVoting,
        region_commands.YieldPrimary, region_commands.Confirm, region_commands.PruneStableChanges,
        region_commands.MergeByName, region_commands.DissolveRegionGroup, region_commands.PurgeRegionRows,
        commands.TransferPart,
    ),
])  # fmt: skip
