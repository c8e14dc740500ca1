"""Replication of *constraints*: the seal of an inode and the quota limits of a directory (ADR 14).

The primary applies a retention or quota command and ships the resulting rows. A full resync copies the same rows with
their inodes. Each region keeps its own retention clock and counts its own quotas.
"""

import errno
from collections.abc import Callable, Iterable, Mapping
from typing import Final

from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.cluster.documents import put_document
from dwd.statemachine.geo import outbox
from dwd.statemachine.namespace import quotas, retention
from dwd.statemachine.schema import group_version, region_rows, retention_rows
from dwd.statemachine.schema.commands import Operation
from dwd.statemachine.schema.constraint_commands import InodeConstraints, PutConstraints
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota
from dwd.statemachine.schema.records import HoldRecord
from dwd.statemachine.schema.retention_commands import AdvanceRetentionClock, PlaceHold, ReleaseHold, Retain
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.statemachine.schema.state import State

COMMANDS: Final = frozenset({Retain, PlaceHold, ReleaseHold, AdvanceRetentionClock, PutQuota, DropQuota})


def perform(state: State, operation: Operation, dispatch: Callable[[State, Operation], Done]) -> Done:
    """Apply one of COMMANDS in a region, and ship its result."""
    named = _named(state, operation)
    realms = {inode.realm for inode in map(state.find_inode, named) if inode is not None}
    if named and not group_version.is_current(state):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if len(realms) > 1:
        raise NamespaceRefusal(errno.EXDEV)
    if not all(region_rows.is_sole_writer(state, realm) for realm in realms):
        raise NamespaceRefusal(errno.EROFS)
    changed = state.changed_inodes = set()
    try:
        done = dispatch(state, operation)
        if isinstance(operation, PutQuota | DropQuota):
            state.change(state.inode(named[0]))  # a full resync finds changes by their inodes
    finally:
        state.changed_inodes = None
    if changed:
        outbox.append(state, of_inodes(state, sorted(changed)), region_rows.realm_of(state, min(changed)))
    return done


def _named(state: State, operation: Operation) -> list[InodeNumber]:
    match operation:
        case Retain() | PlaceHold():
            return [target.number for target in operation.targets]
        case ReleaseHold():
            return list(operation.numbers)
        case PutQuota():
            return [operation.directory]
        case DropQuota() if operation.id in state.quotas.by_id:
            return [state.quotas.by_id[operation.id].directory]
    return []


def obstacle(state: State, inode: Inode, with_merging: Combination) -> str:
    """Return why this region cannot change the constraints of an inode, or an empty string if it can."""
    realm = region_rows.realms(state).get(inode.realm)
    if realm is None or region_rows.is_sole_writer(state, realm.id):
        return ""
    if realm.merges:
        return with_merging.message
    primary = region_rows.find_region(state, realm.primary)
    if primary is None or primary.id == state.volume.region:
        return "another region is taking over as its primary; try again later"
    return f"region {primary.name} is its primary; run the command there"


def exist(state: State, inode: Inode | None) -> bool:
    """Return whether an inode is sealed or pinned, or has a quota."""
    return inode is not None and bool(inode.retention or inode.number in state.quotas.by_directory)


def of_inodes(state: State, numbers: Iterable[InodeNumber]) -> PutConstraints:
    """Return the current constraints of some inodes."""
    return with_seals(state, {number: retention_rows.find_seal(state, number) or SealRecord() for number in numbers})


def with_seals(state: State, seals: Mapping[InodeNumber, SealRecord]) -> PutConstraints:
    """Return the constraints that give some inodes these seals and keep their quotas."""
    names = sorted({name for seal in seals.values() for name in seal.holds})
    holds = [hold for name in names if (hold := retention_rows.find_hold(state, name)) is not None]
    indexes, clock = {hold.name: index for index, hold in enumerate(holds)}, retention.clock_now(state)
    rows = []
    for number, seal in seals.items():
        period, held = (seal.until, max(0, seal.due - clock)), tuple(indexes[name] for name in seal.holds)
        rows.append(InodeConstraints(number, seal.parents, *period, held, seal.pins, _limits(state, number)))
    return PutConstraints(tuple(rows), tuple((hold.name, hold.reason, hold.placed) for hold in holds))


def removal(number: InodeNumber) -> PutConstraints:
    """Return the constraints of an inode that has none."""
    return PutConstraints((InodeConstraints(number),))


def compared(state: State, number: InodeNumber) -> tuple[object, ...]:
    """Return the part of an inode's constraints that is equal in all regions."""
    seal = retention_rows.find_seal(state, number) or SealRecord()
    return seal.until, seal.holds, seal.pins, _limits(state, number)


def _limits(state: State, number: InodeNumber) -> tuple[int, int] | None:
    quota = state.quotas.of_directory(number)
    return None if quota is None else (quota.bytes_max, quota.inodes_max)


def put_shipped(state: State, op: PutConstraints) -> Done:
    """Apply a command of the feed. Refused if an inode is absent, which means that the regions have diverged."""
    if not state.origin or not all(state.inode(row.number).links for row in op.inodes):
        raise NamespaceRefusal(errno.EINVAL)
    put(state, op)
    return Done(tuple(state.inode(row.number) for row in op.inodes))


def put(state: State, op: PutConstraints) -> None:
    """Store the constraints of the inodes that exist."""
    if not group_version.is_recorded(state):  # the primary has recorded it, and may be lost
        put_document(state, group_version.RECORD)
    holds = {index: HoldRecord(state.index, *fields, 0) for index, fields in enumerate(op.holds)}
    for row in op.inodes:
        if (inode := state.find_inode(row.number)) is not None and inode.links:
            held = {holds[index].name: holds[index] for index in row.holds if index in holds}
            seal = SealRecord(parents=row.parents, until=row.until, holds=tuple(held), pins=row.pins)
            retention.put_copy(state, state.change(inode), seal, row.remaining, held)
            quotas.put_copy(state, row.number, row.quota if inode.is_directory else None)
