"""Application of the rows of a full resync, used when a region's outbox no longer reaches the local cursor.

Rows are overwritten rather than modified, so applying them twice is harmless. An inode's region-local properties are
preserved: its protection, its read level and the location of its data.

Between the first and last command of a resync, the source's realms are partially resynced here. None of its outbox is
applied to them, and they can be promoted only by force (dwd.statemachine.geo.partial_resync). Active-active realms keep
merging changes meanwhile, unless they have to be copied (region_rows.is_copied).
"""

import errno
from typing import Final

from msgspec.structs import replace

from dwd.model.cluster_version import RESUMED_FILES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import EVERY_INODE, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import RegionAdminState
from dwd.statemachine.cluster.epochs import check_epoch
from dwd.statemachine.cluster.version import WITH_CUTS, all_apply_as
from dwd.statemachine.geo import constraints, history_reset, merge, primary_change, stable_cut
from dwd.statemachine.namespace import files, policies, quotas
from dwd.statemachine.namespace.tree import check_kind
from dwd.statemachine.schema import keys, merge_rows, region_rows, unnamed_rows
from dwd.statemachine.schema.commands import Transfer, TransferPart
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RegionRecord
from dwd.statemachine.schema.region_commands import PromotePartialResync
from dwd.statemachine.schema.state import State

_COPIED_MAX: Final = 16  # a resync interrupted more often than this repeats some work
CUT_OFF: Final = ((InodeNumber(0), LogIndex(1 << 62)),)  # value of `copied` that blocks rows until a new resync


def transfer(state: State, op: Transfer) -> Done:
    """Write a batch of resync rows. The last batch makes the local copy of the source's realms consistent."""
    origin = region_rows.find_region(state, op.region)
    if origin is None or not origin.is_present or op.region == state.volume.region:
        raise NamespaceRefusal(errno.ENOENT)
    _admit(state, origin, op)
    if not origin.partially_resynced:
        primary_change.tear(state, op.region, primary_change.seen(state))
    _apply_realm_list(state, op)
    if not op.through:
        _open(state, op)
    for row in op.inodes:
        put_inode(state, row)
    _put_contests(state, op)
    for copy in op.constraints:
        constraints.put(state, copy)
    for number, name, value in op.xattrs:
        _put_xattr(state, number, name, value)
    for parent, name, number in op.entries:
        put_entry(state, parent, name, number)
    _put_data(state, op)
    orphans = tuple(number for number in op.removed if _remove(state, number))
    _record_progress(state, op)
    return Done(orphans=orphans)


def _admit(state: State, origin: RegionRecord, op: Transfer) -> None:
    """Validate a Transfer, or raise NamespaceRefusal. After a fenced resync, only the start of a new one passes."""
    reopens = (
        origin.copied == CUT_OFF and origin.admin_state is RegionAdminState.ACTIVE and op.realms and not op.through
    )
    if not reopens and any(moment > op.upto for _, moment in origin.copied):
        raise NamespaceRefusal(errno.ESTALE)  # a later resync has begun, or this one was fenced off
    _check(state, op)
    stable_cut.check(state, op)
    if reopens:
        region_rows.put_region(state, replace(origin, changed=state.index, copied=()))


def _apply_realm_list(state: State, op: Transfer) -> None:
    """Apply the realm list. Fence off a third region's resync if it has skipped a realm that must now be copied."""
    before = stable_cut.to_be_copied(state)
    primary_change.apply_realm_list(state, op.region, op.upto, op.realms)
    primaries = {primary for _, primary in stable_cut.to_be_copied(state) - before} - {op.region}
    for region in region_rows.regions(state):
        if region.id in primaries and all_apply_as(state, WITH_CUTS):
            region_rows.put_region(state, replace(region, changed=state.index, copied=CUT_OFF))


def _open(state: State, op: Transfer) -> None:
    """Handle active-active realms at the start of a resync. Intermediate commands carry nothing about them."""
    if op.realms:
        history_reset.forget_divergent(state)
    if _has_removed_region_changes(state, op):
        primary_change.copy_all(state, op.region)
    if op.cut is not None and op.region in merge.copied_from(state):
        stable_cut.begin(state, op, op.cut)


def _has_removed_region_changes(state: State, op: Transfer) -> bool:
    """Return whether the source has active-active changes from a removed region, which can never be shipped here."""
    source_position = dict(op.seen)
    removed = (region for region in region_rows.regions(state) if not region.is_present)
    return merge.has_merging(state) and any(source_position.get(region.id, 0) > region.applied for region in removed)


def _check(state: State, op: Transfer) -> None:
    """Validate the entire command before any row is written."""
    if isinstance(op, TransferPart) and state.version < RESUMED_FILES:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    segment = None if op.data is None else op.data.segment
    check_epoch(state, segment)
    if segment is not None and state.names_segment(segment.id):
        raise NamespaceRefusal(errno.EEXIST)
    incoming = {row.number for row in op.inodes}
    if any(contest.number not in incoming for contest in op.contests):
        raise NamespaceRefusal(errno.EINVAL)
    check_rows(state, op)


def check_rows(state: State, op: Transfer | PromotePartialResync) -> None:
    """Check that the inodes are valid and that every entry refers to an existing or accompanying inode.

    Raises:
        NamespaceRefusal: a row is invalid (usually EINVAL), or an entry refers to an unknown inode (ENOENT).
    """
    for row in op.inodes:
        check_kind(row.mode, row.target)
        known = state.find_inode(row.number)
        if row.size > FILE_BYTES_MAX or (known is not None and known.kind != row.kind):
            raise NamespaceRefusal(errno.EINVAL)
    incoming = {row.number for row in op.inodes}
    for parent, _, number in op.entries:
        for needed in (parent, number) if number else ():
            if needed not in incoming and state.find_inode(needed) is None:
                raise NamespaceRefusal(errno.ENOENT)


def put_inode(state: State, row: Inode) -> None:
    """Write an inode's user-visible attributes, leaving its entries, data and region-local properties alone."""
    if not row.links:
        _drop_constraints(state, state.find_inode(row.number))
    known = state.find_inode(row.number)
    row = replace(row, content=state.content_version if row.is_regular else 0, project=0, retention=0)
    quotas.invalidate(state, known)
    _put_unnamed(state, known, row.number, is_unnamed=not row.links)
    if known is None:
        state.volume.inodes += 1
        state.put_inode(replace(row, changed=state.index, allocated=0, protection=None, read_level=None))
        return
    if known.links == 0:
        state.forget_orphan(known.number)  # it is linked at the source and will be linked here
    if row.size == known.size:
        row = replace(row, content=known.content)
    if known.is_regular and row.size < known.size:
        known = files.resize(state, known, row.size)
    local_fields = {"allocated": known.allocated, "protection": known.protection, "read_level": known.read_level}
    state.put_inode(replace(row, changed=state.index, retention=known.retention, **local_fields))


def _put_unnamed(state: State, known: Inode | None, number: InodeNumber, *, is_unnamed: bool) -> None:
    session = None if known is None or known.links else unnamed_rows.holder(state, number)
    if is_unnamed and session is None:
        unnamed_rows.add(state, unnamed_rows.NO_SESSION, number)
    elif session is not None and not is_unnamed:
        unnamed_rows.remove(state, session, number)


def _drop_constraints(state: State, inode: Inode | None) -> None:
    if inode is not None and constraints.exist(state, inode):
        constraints.put(state, constraints.removal(inode.number))


def _put_contests(state: State, op: Transfer) -> None:
    """Replace the local conflict state of the transferred inodes."""
    merged = (row.number for row in op.inodes if merge.merges(state, row.realm))
    local_contests = [
        conflict_state for number in merged if (conflict_state := merge_rows.contest(state, number)) is not None
    ]
    for contest in local_contests if local_contests and all_apply_as(state, WITH_CUTS) else ():
        merge_rows.end_contest(state, contest)
    for contest in op.contests:
        merge_rows.put_contest(state, contest)


def _put_xattr(state: State, number: InodeNumber, name: bytes, value: bytes | None) -> None:
    if value is None:
        state.delete(keys.xattr(number, name))
    else:
        state.put_xattr(number, name, value)


def put_entry(state: State, parent: InodeNumber, name: bytes, number: InodeNumber) -> None:
    """Write or remove a directory entry. An inode without a protection or read level inherits its directory's."""
    if state.quotas.by_id:
        quotas.invalidate(state, state.find_inode(parent), state.find_inode(number))
    existing = state.find_entry(parent, name)
    if existing is not None:
        state.delete(keys.name(existing.number, parent, name))
    if not number:
        state.delete_entry(parent, name)
        return
    inode, directory = state.inode(number), state.inode(parent)
    state.put_entry(parent, name, inode)
    if merge.merges(state, inode.realm) and state.store.get(keys.name(number, parent, name)) is None:
        merge_rows.put_name(state, number, parent, name, b"")
    carries = inode.is_directory or inode.is_regular
    protection = directory.protection if carries and inode.protection is None else inode.protection
    read_level = inode.read_level or directory.read_level
    if (protection, read_level) != (inode.protection, inode.read_level):
        state.change(inode, protection=protection, read_level=read_level)


def _put_data(state: State, op: Transfer) -> None:
    """Punch holes, then write data. The file size is already correct."""
    edit = files.ExtentEdit(state)
    for number, start, end in op.holes:
        inode = state.find_inode(number)
        if inode is not None and inode.is_regular:
            writes = state.writes
            removed = edit.cut(number, start, end, sizes=(inode.size, inode.allocated))
            if state.writes != writes:
                state.change(inode, allocated=inode.allocated - removed, content=state.content_version)
    edit.finish()
    if op.data is not None:
        files.store_data(state, op.data, ignores_seals=True)


def _remove(state: State, number: InodeNumber) -> bool:
    """Turn an inode that the source no longer has into an orphan, because a mount may still have it open."""
    inode = state.find_inode(number)
    if inode is None or not region_rows.is_replicated(state, inode):
        return False
    quotas.invalidate(state, inode)
    _put_unnamed(state, inode, number, is_unnamed=False)
    _drop_constraints(state, inode)
    state.put_orphan(number)
    policies.forget(state, inode)
    state.change(inode, links=0, retention=0, size=0 if inode.is_directory else inode.size)
    return True


def _record_progress(state: State, op: Transfer) -> None:
    """Record the progress of the resync. At its end, move the cursor to the source's snapshot."""
    origin = region_rows.find_region(state, op.region)
    if origin is None:
        return
    if op.through != EVERY_INODE:
        if op.through:
            copied = _combine_progress(origin, op.through, op.upto)
            region_rows.put_region(
                state, replace(origin, changed=state.index, copied=copied, copied_parts=_copied_parts(origin, op))
            )
        return
    marks, begins_again = ((op.upto, state.index),), op.region in merge.copied_from(state)
    if begins_again and op.cut is not None:
        stable_cut.end(state, op, origin)
    else:
        done = replace(
            origin, changed=state.index, applied=op.upto, partially_resynced=False, basis=(), copied=(), marks=marks
        )
        region_rows.put_region(state, done)
    known = list(region_rows.realms(state).values())
    claimed = {realm.id for realm in op.realms if realm.primary == op.region}
    resynced = {realm.id for realm in known if realm.primary == op.region} & claimed
    if begins_again and op.cut is None and any(realm.merges for realm in known if realm.id in resynced):
        history_reset.begin_again(state, op.region, op.seen)
    for realm in known:
        if primary_change.effective_realm(state, realm) in resynced:
            region_rows.put_realm(
                state,
                replace(realm, changed=state.index, reached=op.upto, diverged_after=None, diverged_as_primary=False),
            )


def _copied_parts(origin: RegionRecord, op: Transfer) -> tuple[tuple[InodeNumber, int, LogIndex], ...]:
    """Return the furthest progress within each unfinished file."""
    parts = [part for part in origin.copied_parts if part[0] > op.through]
    if isinstance(op, TransferPart):
        parts.append((InodeNumber(op.through + 1), op.offset, op.upto))
    return tuple({part[0]: part for part in sorted(parts)}.values())[-_COPIED_MAX:]


def _combine_progress(
    origin: RegionRecord, through: InodeNumber, upto: LogIndex
) -> tuple[tuple[InodeNumber, LogIndex], ...]:
    """Combine this resync's progress, which starts at the first inode, with that of interrupted earlier ones."""
    beyond = tuple(copied_range for copied_range in origin.copied if copied_range[0] > through)
    joined = ((through, upto), *beyond)
    return joined if len(joined) <= _COPIED_MAX else joined[:_COPIED_MAX]
