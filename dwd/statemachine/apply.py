"""Command dispatch for the state machine.

apply() is total and deterministic: every command has one outcome, and the same log produces the same store, byte for
byte. A refusal is an outcome too. It changes nothing except the session's record of that outcome (invariant N6) or of
its fence.
"""

import errno
import stat
from typing import Final, TypeAlias, assert_never

from dwd.model.cluster_version import SPANNING_FEATURES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, LogIndex
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.statemachine.cluster import bricks, ca, documents, epochs, nodes, repair, version
from dwd.statemachine.geo import (
    constraints,
    dissolution,
    lease_conflicts,
    merge,
    outbox,
    partial_resync,
    pinned_segments,
    realms,
    regions,
    replication,
    resolution,
    restore_shadowed,
    resync_apply,
    shipping,
    stable_cut,
    votes,
)
from dwd.statemachine.namespace import (
    attributes,
    barriers,
    file_operations,
    files,
    journal_marks,
    leases,
    locks,
    new_nodes,
    partition_groups,
    partition_moves,
    partition_seals,
    partitions,
    policies,
    quotas,
    read_levels,
    retention,
    scopes,
    sessions,
    shared_quotas,
    snapshots,
    tombstones,
    trash,
    tree,
)
from dwd.statemachine.schema import commands, merge_rows, region_commands
from dwd.statemachine.schema.commands import (
    Command,
    GeoOperation,
    LeaveWhiteout,
    Operation,
    RecallLeases,
    ReserveName,
    ReturnLeases,
    RevokeLeases,
    TakeLease,
)
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.file_commands import Allocate, CloneRange, MakeUnnamed, ReleaseUnnamed, ReplaceEntry
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.partition_commands import (
    BarrierOperation,
    EnablePartitions,
    ForgetSnapshots,
    MoveOperation,
    PartitionOperation,
    PinStubs,
    RemovePartitionRoot,
    RemovePartitionStub,
    SnapshotGroup,
    SpanningOperation,
    SyncGroup,
    SyncQuotas,
    UnpinStubs,
)
from dwd.statemachine.schema.protection_commands import (
    CreateSnapshot,
    DeleteSnapshot,
    DropSavedRows,
    PutDocument,
    SnapshotOperation,
)
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, QuotaOperation, ScanQuota
from dwd.statemachine.schema.repair_commands import IndexSegments, MigrateSegments, RepairOperation, UpdateShardQueues
from dwd.statemachine.schema.retention_commands import (
    AdvanceRetentionClock,
    PlaceHold,
    ReleaseHold,
    Retain,
    RetentionOperation,
)
from dwd.statemachine.schema.state import State

_ClusterSetting: TypeAlias = (
    commands.BeginRotation
    | commands.AdvanceRotation
    | commands.RaiseVersion
    | commands.SetReadLevel
    | commands.SetVolumeReadLevel
    | PutDocument
)
_FeatureOperation: TypeAlias = (
    SnapshotOperation
    | QuotaOperation
    | RetentionOperation
    | RepairOperation
    | PartitionOperation
    | commands.MarkJournal
    | commands.ReapTombstones
)
_JOINING: Final = frozenset({region_commands.CreateRegionGroup, region_commands.JoinRegionGroup})


def _make_volume(state: State, op: commands.MakeVolume) -> Done:
    """Create the root directory. A volume can be created only once."""
    if state.exists:
        raise NamespaceRefusal(errno.EEXIST)
    state.volume.seed = op.seed
    state.volume.created = state.time
    state.volume.next_number = ROOT + 1
    state.volume.inodes = 1
    now = state.time
    mode = stat.S_IFDIR | stat.S_IMODE(op.mode)
    root = Inode(state.index, ROOT, mode, 2, op.uid, op.gid, now, now, now, parent=ROOT)
    return Done((state.put_inode(root),))


def apply(state: State, index: LogIndex, command: Command) -> Outcome:
    """Apply the command at log position `index` to the state and return its outcome."""
    state.begin(index, command.time, command.stamp, command.session)
    if not command.session:
        return _perform(state, command)
    kept = sessions.recall(state, command)
    if kept is not None:
        return kept
    refusal = locks.refusal_for(state, command)
    if state.partitions.barrier.stage and refusal is None:
        refusal = barriers.refusal_for(state, command)
    if refusal is leases.LEASED:
        return leases.LEASED
    if refusal is None and state.volume.region and type(command.operation) is commands.MakeNodes:
        leases.fence_resumed(state, command.session)  # the later steps of its batch must not be applied either
        refusal = leases.FENCED
    outcome = refusal or _perform(state, command)
    leases.note_overtaking(state, command, outcome)
    sessions.remember(state, command, outcome)
    return outcome


def _perform(state: State, command: Command) -> Outcome:
    writes, clock = state.writes, state.volume.clock
    operation = command.operation
    if type(operation) is commands.UnlinkBy or type(operation) is commands.RemoveDirectoryBy:
        state.actor, operation = operation.actor, commands.without_actor(operation)
    state.brick_index.is_deferred = True
    try:
        if state.partitions.in_use:
            partitions.check_operation(state, operation)
        if (scope := scopes.of_session(state)) is not None:
            operation = scopes.confine(state, scope, operation)
        if type(operation) is commands.AppendData:
            operation = files.resolve_append(state, operation)
        if state.volume.region or type(operation) in _JOINING:
            is_watched = lease_conflicts.can_overtake(state, operation)
            done = lease_conflicts.perform(state, operation, _ship) if is_watched else _ship(state, operation)
        else:
            done = _dispatch(state, operation)
    except NamespaceRefusal as refusal:
        invariant(state.writes == writes, "N6", command)
        state.volume.clock = clock
        return Refused(refusal.number)
    finally:
        state.brick_index.write(state.index)
    invariant(not state.saved_extents, "N3", command)
    if state.writes != writes or isinstance(command.operation, commands.OpenEpoch | commands.SetVolumeReadLevel):
        state.put_volume()
    else:
        state.volume.clock = clock  # match the stored value: a restarted replica must continue from the same clock
    return done


def _ship(state: State, operation: Operation) -> Done:
    return shipping.perform(state, operation, _dispatch) if state.volume.region else _dispatch(state, operation)


def _dispatch(state: State, operation: Operation) -> Done:  # noqa: C901, PLR0911, PLR0912  # one line per command
    match operation:
        case commands.MakeNode():
            return tree.make_node(state, operation)
        case commands.StoreData():
            return files.store_data(state, operation)
        case commands.SetAttributes():
            return attributes.set_attributes(state, operation)
        case commands.Unlink():
            return tree.unlink(state, operation)
        case commands.Rename():
            return tree.rename(state, operation)
        case commands.MakeNodes():
            return new_nodes.make_nodes(state, operation)
        case commands.Link():
            return tree.link(state, operation)
        case commands.RemoveDirectory():
            return tree.remove_directory(state, operation)
        case commands.SetXattr():
            return attributes.set_xattr(state, operation)
        case commands.RemoveXattr():
            return attributes.remove_xattr(state, operation)
        case Allocate() | CloneRange() | MakeUnnamed() | ReleaseUnnamed() | ReplaceEntry():
            return file_operations.perform(state, operation)
        case commands.Relocate():
            return files.relocate(state, operation)
        case commands.Reap() | commands.PurgeTrash() | commands.RecountTrash():
            return trash.perform(state, operation)
        case commands.ForgetSegments():
            return files.forget_segments(state, operation)
        case commands.OpenSession():
            return sessions.open_session(state, operation)
        case commands.CloseSession():
            return sessions.close_session(state, operation)
        case commands.ReserveSpace():
            return sessions.reserve_space(state, operation)
        case commands.OpenEpoch():
            return epochs.open_epoch(state, operation)
        case commands.MakeVolume():
            return _make_volume(state, operation)
        case commands.SetProtection():
            return policies.set_protection(state, operation)
        case commands.SetPolicy():
            return policies.set_policy(state, operation)
        case commands.MigrateShards() | commands.ReencodeSegment():
            return bricks.update_shard_locations(state, operation)
        case commands.PutBrick():
            return bricks.put_brick(state, operation)
        case commands.PutConversion():
            return policies.put_conversion(state, operation)
        case commands.DropConversion():
            return policies.drop_conversion(state, operation)
        case commands.RecordScrub():
            return bricks.note_scrub(state, operation)
        case commands.PutNode() | commands.PutToken() | commands.UseToken():
            return nodes.perform(state, operation)
        case commands.BeginRotation() | commands.AdvanceRotation() | commands.RaiseVersion():
            return _dispatch_cluster(state, operation)
        case commands.SetReadLevel() | commands.SetVolumeReadLevel() | PutDocument():
            return _dispatch_cluster(state, operation)
        case commands.TakeNumbers():
            return sessions.take_numbers(state, operation)
        case LeaveWhiteout():
            return tree.leave_whiteout(state, operation)
        case TakeLease() | commands.ReclaimLease() | ReturnLeases() | RecallLeases() | RevokeLeases() | ReserveName():
            return leases.perform(state, operation)
        case commands.PutLocks() | commands.RenewLocks() | commands.ExpireLocks():
            return locks.perform(state, operation)
        case _:
            return _dispatch_features(state, operation)


def _dispatch_features(state: State, operation: _FeatureOperation | GeoOperation) -> Done:  # noqa: C901, PLR0911, PLR0912 - as above
    match operation:
        case CreateSnapshot() | DeleteSnapshot() | DropSavedRows():
            return snapshots.perform(state, operation)
        case commands.ReapTombstones():
            return tombstones.reap(state, operation)
        case IndexSegments() | MigrateSegments() | UpdateShardQueues():
            return repair.perform(state, operation)
        case commands.MarkJournal():
            return journal_marks.mark_journal(state, operation)
        case PutQuota() | DropQuota() | ScanQuota():
            return quotas.perform(state, operation)
        case Retain() | PlaceHold() | ReleaseHold() | AdvanceRetentionClock():
            return retention.perform(state, operation)
        case EnablePartitions() | SyncGroup() | RemovePartitionRoot() | RemovePartitionStub():
            return partition_groups.perform(state, operation)
        case _ if isinstance(operation, BarrierOperation):
            return barriers.perform(state, operation)
        case _ if isinstance(operation, SpanningOperation):
            return _dispatch_spanning(state, operation)
        case _ if isinstance(operation, MoveOperation):
            return partition_moves.perform(state, operation)
        case _:
            return _dispatch_regions(state, operation)


def _dispatch_spanning(state: State, operation: SpanningOperation) -> Done:
    if state.version < SPANNING_FEATURES or not state.partitions.in_use:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    match operation:
        case SnapshotGroup():
            return snapshots.create_in_group(state, operation)
        case ForgetSnapshots():
            return snapshots.forget(state, operation)
        case SyncQuotas():
            return shared_quotas.sync(state, operation)
        case PinStubs() | UnpinStubs():
            return partition_seals.set_pins(state, operation)
        case _:
            assert_never(operation)


def _dispatch_cluster(state: State, operation: _ClusterSetting) -> Done:
    match operation:
        case commands.BeginRotation():
            return ca.begin_rotation(state, operation)
        case commands.AdvanceRotation():
            return ca.advance_rotation(state, operation)
        case commands.RaiseVersion():
            return version.raise_version(state, operation)
        case commands.SetReadLevel():
            return read_levels.set_read_level(state, operation)
        case commands.SetVolumeReadLevel():
            return read_levels.set_volume_read_level(state, operation)
        case PutDocument():
            return documents.put_document(state, operation)
        case _:
            assert_never(operation)


# one line per command
def _dispatch_regions(state: State, operation: GeoOperation) -> Done:  # noqa: C901, PLR0911, PLR0912
    match operation:
        case commands.Replicate():
            return replication.replicate(state, operation, _dispatch)
        case PutConstraints():
            return constraints.put_shipped(state, operation)
        case commands.Transfer():
            return resync_apply.transfer(state, operation)
        case region_commands.CreateRegionGroup():
            return regions.found_regions(state, operation)
        case region_commands.JoinRegionGroup():
            return regions.enter_regions(state, operation)
        case region_commands.DissolveRegionGroup():
            return dissolution.dissolve(state, operation)
        case region_commands.PurgeRegionRows():
            return dissolution.purge(state, operation)
        case region_commands.PutRegion():
            return regions.put_region(state, operation)
        case region_commands.PutRealm():
            return realms.put_realm(state, operation)
        case region_commands.PromotePartialResync():
            return partial_resync.take(state, operation)
        case region_commands.SpendToken():
            return nodes.spend_token(state, operation)
        case region_commands.LimitRegion():
            return regions.limit_region(state, operation)
        case region_commands.Acked():
            return outbox.acked(state, operation)
        case region_commands.AwaitSync():
            return pinned_segments.await_sync(state, operation)
        case region_commands.ScheduleCopy():
            return stable_cut.copy_again(state, operation)
        case region_commands.DeferCopy():
            return stable_cut.defer_copy(state, operation)
        case region_commands.RestoreShadowed():
            return restore_shadowed.uncover(state, operation)
        case _:
            return _dispatch_agreement(state, operation)


def _dispatch_agreement(state: State, operation: region_commands.AgreementOperation) -> Done:  # noqa: PLR0911 - as above
    match operation:
        case region_commands.Promise():
            return votes.promise(state, operation)
        case region_commands.CastVote():
            return votes.cast_vote(state, operation)
        case region_commands.EndVoting():
            return votes.end_voting(state, operation)
        case region_commands.YieldPrimary():
            return votes.yield_primary(state, operation)
        case region_commands.Confirm():
            return merge.confirm(state, operation)
        case region_commands.PruneStableChanges():
            return Done(value=merge.prune_stable(state))
        case region_commands.MergeByName():
            merge_rows.begin_by_name(state)
            return Done()
        case region_commands.MarkConflictResolved():
            return resolution.mark_conflict_resolved(state, operation)
        case _:
            assert_never(operation)
