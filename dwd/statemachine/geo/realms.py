"""Realms: subtrees with one primary region, which accepts the changes to them (ADR 14).

Every inode records its realm, inherited from its directory at creation. A change may touch only one realm. One that
would touch two is refused with EXDEV, as between file systems, and moving or removing a realm's root is refused with
EBUSY, as for a mount point.

Each new primary increments the realm's epoch. In every region the higher epoch wins, and between simultaneous
promotions the higher region id wins. A primary that was presumed lost too early continues in a later epoch; no update
made without the votes of other regions starts one. All other updates to a realm are applied in the order of its
primary's log.
"""

import errno
from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import LEASES_WITH_REGIONS
from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber, LeaseId, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import REALM_INODES_MAX, REALMS_MAX
from dwd.model.region import NO_REGION, ROOT_REALM, VOTERS_MIN, GeoLevel, RealmId, RealmMode, realm_id, realm_maker
from dwd.statemachine.cluster.version import WITH_CUTS, WITH_PARTIAL_RESYNCS, all_apply_as
from dwd.statemachine.geo import outbox
from dwd.statemachine.namespace import leases
from dwd.statemachine.namespace.partitions import ancestors
from dwd.statemachine.schema import keys, merge_rows, records, region_rows
from dwd.statemachine.schema.commands import (
    LeaveWhiteout,
    Link,
    MakeNode,
    Operation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    Shippable,
    StoreData,
    Unlink,
)
from dwd.statemachine.schema.constraint_commands import PutConstraints
from dwd.statemachine.schema.file_commands import (
    Allocate,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
)
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.records import RealmRecord, RegionRecord
from dwd.statemachine.schema.region_commands import Confirm, MarkConflictResolved, PutRealm
from dwd.statemachine.schema.region_rows import is_leased
from dwd.statemachine.schema.state import State

NOT_AT_PRIMARY: Final = Refused(errno.EROFS)


_CROSS_REALM = Refused(errno.EXDEV)


def touched(operation: Shippable) -> tuple[InodeNumber, ...]:  # noqa: C901, PLR0911  # one line per command
    """Return the inodes that determine which realm a change belongs to."""
    match operation:
        case MakeNode(parent=parent) | Unlink(parent=parent) | RemoveDirectory(parent=parent):
            return (parent,)
        case Link(number=number, parent=parent):
            return (number, parent)
        case Rename() | LeaveWhiteout():
            return (operation.parent, operation.new_parent)
        case MakeUnnamed():
            return (operation.parent,)
        case ReplaceEntry():
            return (operation.parent, operation.number) if operation.number else (operation.parent,)
        case PutConstraints():
            return tuple(row.number for row in operation.inodes)
        case (
            SetAttributes(number=number)
            | SetXattr(number=number)
            | RemoveXattr(number=number)
            | MarkConflictResolved(number=number)
            | Allocate(number=number)
            | ReleaseUnnamed(number=number)
        ):
            return (number,)
        case StoreData(files=files):
            return tuple(file.number for file in files)
        case PutRealm(root=root):
            return (root,)
        case Confirm():
            return ()


def may_change(state: State, operation: Shippable) -> RealmRecord | None:
    """Return the realm that prevents a change from being accepted locally, or None if it is accepted.

    The caller forwards the change to that realm's primary or fails it with EROFS.
    """
    if not state.volume.region:
        return None
    for number in touched(operation):
        realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
        if realm is not None and not is_locally_writable(state, realm):
            return realm
    return None


def is_locally_writable(state: State, realm: RealmRecord) -> bool:
    """Return whether local users may change a realm. They may not while a full resync is replacing its rows."""
    if realm.is_frozen or (realm.merges and pledged_to(state)):
        return False
    if realm.primary == state.volume.region:
        return True
    if realm.mode is not RealmMode.ACTIVE_ACTIVE:
        return False
    return not (region_rows.is_copied(state, realm) or region_rows.is_witness(state))


def pledged_to(state: State) -> list[RegionRecord]:
    """Return the regions whose changes this region has pledged to have seen but still lacks (see `stable_cut`)."""
    pledged = dict(merge_rows.peer_position(state, state.volume.region).seen)
    lacking = [
        region
        for region in region_rows.regions(state)
        if region.has_data and region.applied < pledged.get(region.id, 0)
    ]
    return lacking if lacking and all_apply_as(state, WITH_CUTS) else []


def is_read_only(state: State, inode: Inode) -> bool:
    """Return whether an inode's primary is remote and changes to it are neither accepted locally nor forwarded."""
    realm = region_rows.realms(state).get(inode.realm) if state.volume.region else None
    return realm is not None and not (realm.forwards or is_changed_here(state, realm))


def is_changed_here(state: State, realm: RealmRecord) -> bool:
    """Return whether local users' changes to a realm go through the local outbox."""
    return realm.primary == state.volume.region or realm.mode is RealmMode.ACTIVE_ACTIVE


def check_one_realm(state: State, operation: Shippable) -> RealmId:
    """Return the realm of a change.

    Raises:
        NamespaceRefusal: EXDEV if it spans two realms; EBUSY if it would move or remove a realm's root.
    """
    first, *others = touched(operation)
    realm = region_rows.realm_of(state, first)
    if any(region_rows.realm_of(state, number) != realm for number in others):
        raise NamespaceRefusal(errno.EXDEV)
    if len(region_rows.realms(state)) > 1:
        _check_no_root(state, operation)
    return realm


def client_outcome(state: State, operation: Operation, outcome: Outcome) -> Outcome:
    """Return the outcome to report to an application: ENOENT instead of EXDEV if an inode no longer exists.

    check_one_realm() treats a deleted inode as being in another realm. That cannot be fixed in apply(), because
    replicas running an older version must reach the same outcomes.
    """
    if outcome != _CROSS_REALM or not isinstance(operation, Rename | Link | LeaveWhiteout | ReplaceEntry):
        return outcome
    return Refused(errno.ENOENT) if None in map(state.find_inode, touched(operation)) else outcome


def _check_no_root(state: State, operation: Shippable) -> None:
    match operation:
        case RemoveDirectory(parent=parent, name=name):
            names = [(parent, name)]
        case Rename() | LeaveWhiteout():
            names = [(operation.parent, operation.name), (operation.new_parent, operation.new_name)]
        case _:
            return
    entries = [state.find_entry(*name) for name in names]
    numbers = {entry.number for entry in entries if entry is not None}
    if any(realm.root in numbers for realm in region_rows.realms(state).values()):
        raise NamespaceRefusal(errno.EBUSY)


def next_realm(state: State) -> RealmId:
    """Return the id for the next realm created in this region."""
    me = state.volume.region
    mine = [realm for realm in region_rows.realms(state) if realm != ROOT_REALM and realm_maker(realm) == me]
    return max(mine, default=realm_id(me, 0)) + realm_id(me, 1) - realm_id(me, 0)  # type: ignore[return-value]


def put_realm(state: State, op: PutRealm) -> Done:
    """Create a realm, become its primary, or update a local primary realm. The outcome's value is its epoch."""
    if op.primary != state.volume.region or op.primary == 0:
        raise NamespaceRefusal(errno.EROFS)
    if conflict(state, op) is not None:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if blocking_leases(state, op):
        raise NamespaceRefusal(errno.EWOULDBLOCK)
    known = region_rows.realms(state).get(op.id)
    if known is None:
        made = _create_realm(state, op)
    elif op.epoch < known.epoch + (op.primary != known.primary) or op.root != known.root:
        raise NamespaceRefusal(errno.ESTALE)
    else:
        _check_voters(op, known)
        made = with_settings(state, op, known) if op.primary == known.primary else _taken_over(state, op, known)
    region_rows.put_realm(state, made)
    # only the stored one has `merges`
    kept = region_rows.realms(state)[made.id] if all_apply_as(state, WITH_CUTS) else made
    outbox.append(state, shown(kept), made.id)
    return Done(value=made.epoch)


def conflict(state: State, op: PutRealm) -> Combination | None:
    """Return the feature in use that rules out a new realm or a new mode, or None."""
    root, known = state.find_inode(op.root), region_rows.realms(state).get(op.id)
    begins_merging = op.mode is RealmMode.ACTIVE_ACTIVE and not (known and known.merges)
    if root is None or not root.is_directory or not (begins_merging or known is None):
        return None
    if root.retention:
        return Combination.RETENTION_ACTIVE_ACTIVE if begins_merging else Combination.RETENTION_NEW_REALM
    directories = state.quotas.by_directory
    if directories and any(number != root.number and number in directories for number in ancestors(state, root.number)):
        return Combination.QUOTA_NESTED_REALM
    in_realm = (number for number in directories if region_rows.realm_of(state, number) == root.realm)
    if begins_merging and any(root.number in ancestors(state, number) for number in in_realm):
        return Combination.QUOTA_ACTIVE_ACTIVE
    return None


def blocking_leases(state: State, op: PutRealm) -> set[LeaseId]:
    """Return the write leases that must end first, because the realm could reject changes made under them."""
    known = region_rows.realms(state).get(op.id)
    is_writable = known is None or region_rows.allows_lease(state, known, to_write=True)
    return leases.in_force(state, only_writers=True) if is_writable and state.version >= LEASES_WITH_REGIONS else set()


def shown(realm: RealmRecord) -> PutRealm:
    """Return the command that describes a realm to other regions."""
    fields = (realm.mode, realm.level, realm.forwards, realm.is_frozen, realm.above, realm.former, realm.forked)
    return PutRealm(realm.id, realm.root, realm.primary, realm.epoch, *fields, realm.voters, not realm.merges)


def recorded(state: State, op: PutRealm) -> RealmRecord:
    """Build a realm record from a command."""
    fields = (op.mode, op.level, op.forwards, op.is_frozen, op.above, op.former, op.forked)
    return RealmRecord(state.index, op.id, op.root, op.primary, op.epoch, *fields, made=state.index, voters=op.voters)


def with_settings(state: State, op: PutRealm, known: RealmRecord) -> RealmRecord:
    """Return the realm with the command's settings and epoch, under the same primary."""
    if op.voters:
        known = replace(known, former_voters=())
    elif known.voters:
        known = replace(known, former_voters=known.voters, ended=state.index)
    known = replace(known, changed=state.index, epoch=op.epoch, voters=op.voters)
    return replace(known, mode=op.mode, level=op.level, forwards=op.forwards, is_frozen=op.is_frozen)


def may_fail_over(op: PutRealm) -> bool:
    """Return whether the settings allow failover: everything acknowledged must be in a majority of regions."""
    return op.mode is RealmMode.HOME and op.level >= GeoLevel.QUORUM


def _check_voters(op: PutRealm, known: RealmRecord) -> None:
    """Check that the command's voters may elect the primary.

    Raises:
        NamespaceRefusal: EINVAL if acknowledged changes could be lost with the primary, or voters are too few.
        NamespaceRefusal: EAGAIN if a different set of voters may still be active.
    """
    if not op.voters:
        return
    if not may_fail_over(op) or len(op.voters) < VOTERS_MIN:
        raise NamespaceRefusal(errno.EINVAL)
    if op.voters != known.voters and is_leased(known):
        raise NamespaceRefusal(errno.EAGAIN)


def continues_history(op: PutRealm, known: RealmRecord) -> bool:
    """Return whether a command continues the same primary's history, possibly in a later epoch."""
    is_same = (op.primary, op.former, op.forked) == (known.primary, known.former, known.forked)
    return op.primary == known.primary and (op.epoch == known.epoch or (is_same and op.epoch > known.epoch))


def _create_realm(state: State, op: PutRealm) -> RealmRecord:
    """Create a realm from a directory and its contents."""
    root = state.directory(op.root)
    above = region_rows.realms(state).get(root.realm)
    if above is None or above.primary != op.primary:
        raise NamespaceRefusal(errno.EROFS)
    if op.id != next_realm(state) or op.epoch != 1:
        raise NamespaceRefusal(errno.ESTALE)
    if above.root == root.number:
        raise NamespaceRefusal(errno.EEXIST)
    _check_voters(op, above)
    if len(region_rows.realms(state)) >= REALMS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    move_to_realm(state, realm_inodes(state, root), op.id)
    found = {"above": above.id, "former": NO_REGION, "forked": LogIndex(0), "reached": state.index}
    return replace(recorded(state, op), **found)


def is_partially_resynced(state: State, realm: RealmRecord) -> bool:
    """Return whether the local copy of a realm is partially resynced, matching no point in its primary's history.

    An older node also assumes this of an active-active realm whose primary is being resynced.
    """
    primary = region_rows.find_region(state, realm.primary)
    if realm.diverged_after is not None or region_rows.is_copied(state, realm):
        return True
    return primary is not None and primary.partially_resynced and not all_apply_as(state, WITH_PARTIAL_RESYNCS)


def _taken_over(state: State, op: PutRealm, known: RealmRecord) -> RealmRecord:
    """Return the realm's record with this region as primary, starting from what it has of the former primary."""
    former_primary, me = region_rows.find_region(state, known.primary), region_rows.find_region(state, op.primary)
    if former_primary is None or is_partially_resynced(state, known):
        raise NamespaceRefusal(errno.EBUSY)
    if me is None or me.witness:
        raise NamespaceRefusal(errno.EINVAL)
    former = known.former_voters if op.voters == known.voters else ()  # else an operator declared them lost
    fields = {
        "former": former_primary.id,
        "forked": former_primary.applied,
        "reached": state.index,
        "made": known.made,
        "above": known.above,
        "former_voters": former,
        "ended": state.index,
    }
    return replace(recorded(state, op), **fields)


def realm_inodes(state: State, root: Inode) -> tuple[Inode, ...]:
    """Return the inodes of a new realm: a directory and everything below it, except existing realms.

    Raises:
        NamespaceRefusal: ENOTEMPTY if there are too many for one command; EXDEV if a file also has a link outside.
    """
    found = {root.number: root}
    names: Counter[InodeNumber] = Counter()
    waiting = [root]
    while waiting:
        rows = keys.rows_of(b"D", waiting.pop().number)
        for _, raw in state.store.range(*rows, REALM_INODES_MAX + 1):
            inode = state.inode(records.ENTRY.decode(raw).number)
            if inode.realm != root.realm:
                continue
            if inode.is_directory and inode.number in found:
                raise NamespaceRefusal(errno.EXDEV)  # a partially resynced tree may have duplicates or cycles
            names[inode.number] += 1
            found[inode.number] = inode
            if len(found) > REALM_INODES_MAX:
                raise NamespaceRefusal(errno.ENOTEMPTY)
            if inode.is_directory:
                waiting.append(inode)
    if any(not inode.is_directory and inode.links != names[inode.number] for inode in found.values()):
        raise NamespaceRefusal(errno.EXDEV)
    return tuple(found.values())


def move_to_realm(state: State, inodes: Iterable[Inode], realm: RealmId) -> None:
    """Move inodes into a new realm, and make it the parent of the realms nested among them."""
    moved = {state.change(inode, realm=realm).number for inode in inodes}
    for record in list(region_rows.realms(state).values()):
        root = state.find_inode(record.root)
        if root is not None and record.id != realm and root.number not in moved and root.parent in moved:
            region_rows.put_realm(state, replace(record, changed=state.index, above=realm))
