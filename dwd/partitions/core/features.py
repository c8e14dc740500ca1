"""The commands that bring the groups' parts of snapshots, quotas and pins into agreement (ADR 63)."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from dwd.model.partition_ids import ROOT_GROUP, partition_of
from dwd.statemachine.namespace.quotas import beginning_at, enclosing
from dwd.statemachine.namespace.shared_quotas import is_shared
from dwd.statemachine.schema.partition_commands import ForgetSnapshots, PinStubs, QuotaShare, SyncQuotas, UnpinStubs
from dwd.statemachine.schema.partition_table import PartitionRecord, Residency
from dwd.statemachine.schema.state import State
from dwd.wire.group_messages import Features, PartitionFeatures


def describe(state: State, partitions: Iterable[int] | None) -> Features:
    """Return a group's part, with the given partitions or all."""
    known, with_quotas = state.partitions.by_id, set(map(partition_of, state.quotas.by_directory))
    described = {}
    for record in known.values() if partitions is None else filter(None, map(known.get, partitions)):
        if record.is_visible and not record.removed:
            has_seals = bool(state.inode(record.root).retention)
            features = (beginning_at(state, record.root), has_seals, record.id in with_quotas)
            described[record.id] = PartitionFeatures(False, *features)  # noqa: FBT003
        elif record.residency <= Residency.FROZEN:
            described[record.id] = PartitionFeatures(is_frozen=not record.is_visible)
    quotas = {project: quota for project, quota in state.quotas.by_id.items() if is_shared(quota)}
    return Features(tuple(state.snapshots.by_volume_id), quotas, described)


def dead_snapshots(root: State, part: Features) -> ForgetSnapshots | None:
    """Return the command that deletes a group's needless snapshots. `root` must be newer than `part`."""
    barrier = root.partitions.barrier
    dead = set(part.snapshots) - root.snapshots.by_volume_id.keys() - ({barrier.id} if barrier.stage else set())
    return ForgetSnapshots(tuple(sorted(dead))) if dead else None


def _served(root: State, group: int, part: Features) -> Iterator[tuple[PartitionRecord, PartitionFeatures]]:
    """Yield the partitions that have a stub in the root group, and that another group serves."""
    for partition, features in part.partitions.items() if group != ROOT_GROUP else ():
        record = root.partitions.by_id.get(partition)
        if record is not None and record.group == group and not (record.removed or features.is_frozen):
            yield record, features


def counts_once(parts: Mapping[int, Features], moving: Collection[int]) -> bool:
    """Return whether each of some partitions is included in the counters of exactly one group."""
    return all(sum(partition in part.partitions for part in parts.values()) == 1 for partition in moving)


def quota_update(root: State, group: int, parts: Mapping[int, Features], *, is_exact: bool) -> SyncQuotas | None:
    """Return the command that updates a group's quotas. Unless the parts are exact, no usage is lowered."""
    part, unscanned = parts[group], dict[int, list[int]]()
    for record, features in _served(root, group, part) if root.quotas.by_id else ():
        above = enclosing(root, root.inode(root.inode(record.root).parent))
        if above and features.quota != above and not features.has_own_quota:
            unscanned.setdefault(above, []).append(record.id)
    shares = []
    for quota in filter(None, map(root.quotas.by_id.get, sorted(part.quotas.keys() | unscanned.keys()))):
        others = [other.quotas[quota.id] for other in parts.values() if other is not part and quota.id in other.quotas]
        usage = sum(other.bytes for other in others), sum(other.inodes for other in others)
        own = part.quotas.get(quota.id)
        if own is not None and not is_exact:
            usage = max(usage[0], own.bytes_elsewhere), max(usage[1], own.inodes_elsewhere)
        wanted = (quota.bytes_max, quota.inodes_max, *usage)
        stored = own and (own.bytes_max, own.inodes_max, own.bytes_elsewhere, own.inodes_elsewhere)
        if wanted != stored or quota.id in unscanned:
            shares.append(QuotaShare(quota.id, quota.directory, *wanted, tuple(unscanned.get(quota.id, ()))))
    dropped = tuple(sorted(part.quotas.keys() - root.quotas.by_id.keys()))
    return SyncQuotas(tuple(shares), dropped) if shares or dropped else None


def pin_updates(root: State, parts: Mapping[int, Features], seen: int) -> list[PinStubs | UnpinStubs]:
    """Return the commands that pin exactly the stubs of partitions with seals.

    `seen` is a log index from before the parts were read, or 0 to unpin nothing.
    """
    served = (pair for group, part in parts.items() for pair in _served(root, group, part))
    wrong = {
        record.root: features.has_seals
        for record, features in served
        if features.has_seals != bool(root.inode(record.root).retention)
    }
    commands = (
        PinStubs(tuple(number for number in wrong if wrong[number])),
        UnpinStubs(tuple(number for number in wrong if seen and not wrong[number]), seen),
    )
    return [command for command in commands if command.numbers]
