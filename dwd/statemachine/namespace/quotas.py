"""Directory quotas: their commands, and the checks that other commands make (ADR 47).

An inode belongs to the quota whose id is its `project`, and new inodes inherit the id of their directory. `State` keeps
the counters. A new quota is filled by a scan, during which an unmarked directory may lie within it.

Writes, and creations that a mount has already acknowledged, are never refused here. Mounts admit them beforehand
(dwfs.engine.quotas).

Each region counts for itself, and refuses nothing that another region has accepted. A quota that it has received, or
whose count a resync has invalidated, is *pending* until the region begins a scan.
"""

import errno
from collections.abc import Container
from typing import Final, assert_never

from msgspec.structs import replace

from dwd.model.cluster_version import NETWORK_ACCESS, SPANNING_FEATURES
from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import QUOTAS_MAX
from dwd.statemachine.namespace import leases, partitions
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, QuotaOperation, ScanQuota
from dwd.statemachine.schema.quota_table import PENDING
from dwd.statemachine.schema.records import QuotaRecord, QuotaScanRecord
from dwd.statemachine.schema.state import State

_SCAN_ROWS: Final = 256  # entries and directories per command; changing this requires a new cluster version


def perform(state: State, op: QuotaOperation) -> Done:
    """Apply a quota command."""
    if state.version < NETWORK_ACCESS:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    match op:
        case PutQuota():
            return _put(state, op)
        case DropQuota():
            if op.id not in state.quotas.by_id:
                raise NamespaceRefusal(errno.ENOENT)
            state.delete_quota(op.id)
            return Done()
        case ScanQuota() if op.id in state.quotas.pending:
            return _begin_pending(state, state.quotas.by_id[op.id])
        case ScanQuota():
            return _scan(state, op.id)
        case _:
            assert_never(op)


def _put(state: State, op: PutQuota) -> Done:
    directory = state.directory(op.directory)
    if min(op.bytes_max or 0, op.inodes_max or 0) < 0:
        raise NamespaceRefusal(errno.EINVAL)
    quota = state.quotas.of_directory(op.directory)
    if quota is None:
        check_new(state, directory)
        quota = QuotaRecord(state.index, state.index, op.directory, unscanned=1)
        _put_cursor(state, quota.id, op.directory, b"")
    bytes_max = quota.bytes_max if op.bytes_max is None else op.bytes_max
    inodes_max = quota.inodes_max if op.inodes_max is None else op.inodes_max
    state.put_quota(replace(quota, bytes_max=bytes_max, inodes_max=inodes_max))
    return Done(value=quota.id)


def put_copy(state: State, directory: InodeNumber, limits: tuple[int, int] | None) -> None:
    """Store the limits that a directory has in its primary region."""
    quota = state.quotas.of_directory(directory)
    if limits is not None:
        quota = quota or QuotaRecord(state.index, PENDING | directory, directory)
        state.put_quota(replace(quota, bytes_max=limits[0], inodes_max=limits[1]))
    elif quota is not None:
        state.delete_quota(quota.id)


def invalidate(state: State, *inodes: Inode | None) -> None:
    """Make the quotas of some inodes pending, and also those whose scans may not have reached them yet."""
    projects = {state.live_project(inode) for inode in inodes if inode is not None} | state.quotas.scanning
    for quota in [state.quotas.by_id[project] for project in sorted(projects) if project]:
        state.delete_quota(quota.id)
        put_copy(state, quota.directory, (quota.bytes_max, quota.inodes_max))


def can_begin(state: State, quota: QuotaRecord) -> bool:
    """Return whether a pending quota can be scanned: its tree is complete, and overlaps no other quota or realm."""
    directory = state.inode(quota.directory)
    realm = region_rows.realms(state).get(directory.realm)
    if realm is not None and (realm.diverged_after is not None or region_rows.is_copied(state, realm)):
        return False
    return conflict(state, directory) is None and overlapping(state, directory, state.quotas.pending) is None


def _begin_pending(state: State, quota: QuotaRecord) -> Done:
    if not can_begin(state, quota):
        raise NamespaceRefusal(errno.EBUSY)
    state.delete_quota(quota.id)
    state.put_quota(replace(quota, id=state.index, unscanned=1))
    _put_cursor(state, state.index, quota.directory, b"")
    return Done(value=state.index)


def conflict(state: State, directory: Inode) -> Combination | None:
    """Return the feature that rules out a quota on a directory, or None."""
    for realm in region_rows.realms(state).values():
        if realm.id == directory.realm and realm.merges:
            return Combination.QUOTA_ACTIVE_ACTIVE
        if realm.root not in {0, directory.number} and directory.number in partitions.ancestors(state, realm.root):
            return Combination.QUOTA_NESTED_REALM
    return None


def check_new(state: State, directory: Inode) -> None:
    """Refuse a new quota that has a conflict (EXDEV), is nested (EEXIST) or is one too many (EOVERFLOW)."""
    if conflict(state, directory) is not None:
        raise NamespaceRefusal(errno.EXDEV)
    is_unsettled = state.version < SPANNING_FEATURES or state.partitions.has_frozen  # a scan misses hidden rows
    if is_unsettled and partitions.reaches_other_groups(state, directory.number):
        raise NamespaceRefusal(errno.EXDEV)
    if overlapping(state, directory) is not None:
        raise NamespaceRefusal(errno.EEXIST)
    if len(state.quotas.by_id) >= QUOTAS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)


def overlapping(state: State, directory: Inode, ignored: Container[int] = ()) -> QuotaRecord | None:
    """Return a quota on, above or below a directory, or None."""
    table = state.quotas
    for number in partitions.ancestors(state, directory.number):
        if (project := beginning_at(state, number)) and project not in ignored:
            return table.by_id[project]
    if directory.links == 2:  # noqa: PLR2004 - it has no subdirectories
        return None
    others = (quota for quota in table.by_id.values() if quota.id not in ignored)
    return next((quota for quota in others if directory.number in partitions.ancestors(state, quota.directory)), None)


def beginning_at(state: State, number: InodeNumber) -> int:
    """Return the quota of a directory itself, or that above it if its parent is in another group, or 0."""
    table = state.quotas
    if number in table.by_directory or state.partitions.is_root or state.partitions.rooted_at(number) is None:
        return table.by_directory.get(number, 0)
    queued = (project for project in sorted(table.scanning) if state.store.get(keys.quota_scan(project, number)))
    return state.live_project(state.inode(number)) or next(queued, 0)


def _scan(state: State, project: int) -> Done:
    if project in state.quotas.scanning and leases.in_force(state):
        raise NamespaceRefusal(errno.EBUSY)
    budget = _SCAN_ROWS
    while budget > 0 and (rows := list(state.store.range(*keys.rows_of(b"i", project), min(budget, 16)))):
        for key, raw in rows:
            if project not in state.quotas.by_id:
                state.delete(key)
                budget -= 1
            elif budget > 0:
                budget -= _scan_directory(state, project, records.QUOTA_SCAN.decode(raw), budget)
    return Done()


def _scan_directory(state: State, project: int, cursor: QuotaScanRecord, budget: int) -> int:
    """Add up to `budget` entries of a directory to a quota, and return the cost."""
    directory = state.find_inode(cursor.directory)
    if (
        directory is not None and directory.links and directory.project != project
    ):  # the quota's own directory, or a partition's
        state.change(directory, project=project)
    start, end = keys.rows_of(b"D", cursor.directory)
    entries = list(state.store.range(cursor.start or start, end, budget))
    for _, raw in entries:
        adopt(state, state.inode(records.ENTRY.decode(raw).number), project)
    if len(entries) == budget:
        _put_cursor(state, project, cursor.directory, entries[-1][0] + b"\0")
    else:
        state.delete(keys.quota_scan(project, cursor.directory))
        _count_unscanned(state, project, -1)
    return len(entries) + 1


def _put_cursor(state: State, project: int, directory: InodeNumber, start: bytes) -> None:
    record = QuotaScanRecord(state.index, directory, start)
    state.put(keys.quota_scan(project, directory), records.QUOTA_SCAN.encode(record))


def _count_unscanned(state: State, project: int, count: int) -> None:
    quota = state.quotas.by_id[project]
    state.put_quota(replace(quota, unscanned=quota.unscanned + count))


def queue_scan(state: State, project: int, directory: InodeNumber) -> None:
    """Have a directory and everything below it added to a quota."""
    _put_cursor(state, project, directory, b"")
    _count_unscanned(state, project, 1)


def adopt(state: State, inode: Inode, project: int) -> Inode:
    """Add an inode to a quota, unless `project` is 0 or the inode is already in one. Return the current inode."""
    if not project or inode.project in state.quotas.by_id or partitions.is_elsewhere(state, inode.number):
        return inode
    if inode.is_directory:
        queue_scan(state, project, inode.number)
    return state.change(inode, project=project)


def enclosing(state: State, directory: Inode) -> int:
    """Return the id of the quota that contains a directory's entries, or 0."""
    table, project = state.quotas, state.live_project(directory)
    if project or not table.scanning:
        return project
    above = partitions.ancestors(state, directory.number)
    projects = filter(None, (beginning_at(state, number) for number in above))
    return next((project for project in projects if project not in table.pending), 0)


def _crossing(state: State, *inodes: Inode) -> int:
    """Refuse a change between quotas with EXDEV, unless its primary accepted it while it was still counting."""
    if not state.origin:
        raise NamespaceRefusal(errno.EXDEV)
    invalidate(state, *inodes)
    return 0


def check_rename(state: State, source: Inode, target: Inode, *moved: Inode) -> int:
    """Refuse a move between quotas with EXDEV. Return the quota that must adopt the moved inodes, or 0."""
    if not state.quotas.scanning:
        if source.project != target.project and state.live_project(source) != state.live_project(target):
            return _crossing(state, source, target, *moved)
        return 0
    if not any(map(state.live_project, (source, target, *moved))) and not any(inode.is_directory for inode in moved):
        return 0  # the scan has reached none of them, and a mount may have acknowledged the move
    project = enclosing(state, target)
    if enclosing(state, source) != project:
        return _crossing(state, source, target, *moved)
    return project


def check_link(state: State, inode: Inode, parent: Inode, replaced: Inode | None = None, credit: int = 0) -> int:
    """Refuse a link between quotas with EXDEV. Return the quota that must adopt the inode, or 0.

    An unnamed file that is in no quota is unmetered or older than the quota, and is adopted if it fits (EDQUOT
    otherwise). `credit` is the size of files that are about to be removed.
    """
    if inode.project == parent.project:
        return 0
    own = state.live_project(inode)
    project = enclosing(state, parent) if own else state.live_project(parent)
    if own == project:
        return 0
    if own or (inode.links and project not in state.quotas.scanning):
        return _crossing(state, inode, parent)
    if not (inode.links or state.origin):
        freed = replaced if replaced is not None and (replaced.links, replaced.project) == (1, project) else None
        quota = state.quotas.by_id[project]
        _check(quota.bytes_max, quota.total_bytes, inode.allocated - credit - (0 if freed is None else freed.allocated))
        _check(quota.inodes_max, quota.total_inodes, int(freed is None and not credit))
    return project


def check_create(state: State, parent: Inode) -> None:
    """Raise NamespaceRefusal(EDQUOT) if a directory's quota allows no further inode."""
    quota = state.quotas.by_id.get(parent.project)
    if quota is not None and not (state.is_acknowledged or state.origin):
        _check(quota.inodes_max, quota.total_inodes, 1)


def check_growth(state: State, inode: Inode, growth: int) -> None:
    """Raise NamespaceRefusal(EDQUOT) if an inode's quota does not allow `growth` more bytes."""
    quota = state.quotas.by_id.get(inode.project)
    if quota is not None:
        _check(
            quota.bytes_max, quota.total_bytes + (quota.orphan_bytes if state.is_orphan(inode.number) else 0), growth
        )


def _check(limit: int, used: int, growth: int) -> None:
    if limit and growth > 0 and used + growth > limit:
        raise NamespaceRefusal(errno.EDQUOT)


def forget(state: State, directory: Inode) -> None:
    """Drop the quota of a directory that is being removed, if it has one."""
    if project := state.quotas.by_directory.get(directory.number):
        state.delete_quota(project)
