"""Protection policies, set on a directory or file and copied to inodes created below it.

A row of table P with a protection marks an explicit policy. That inode takes its value from the row, and policies
further up do not affect it. Every other inode holds an inherited copy, which a conversion updates inode by inode
(dwd.storage.maintenance.core.conversion_plan).

A file that moves to another directory takes that directory's protection immediately. Its data is converted later, as is
a moved directory with all its contents (dwd.statemachine.namespace.pending_conversions). A file with several hard links
does not know where its other links are, so its protection is only ever strengthened.
"""

import errno
from collections.abc import Iterable, Iterator

from dwd.model.cluster_version import UPLOAD_POLICIES
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import CONVERSIONS_MAX, SHARDS_MAX
from dwd.model.protection import Protection
from dwd.statemachine.namespace import pending_conversions
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import DropConversion, PutConversion, SetPolicy, SetProtection
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import ConversionRecord, PolicyRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.version_check import check_seen


def set_protection(state: State, op: SetProtection) -> Done:
    """Set the inherited protection of one inode."""
    inode = _protectable_inode(state, op.number)
    _check(op.protection)
    stale = op.changed not in {0, inode.changed}
    if stale or inode.protection == op.protection or has_own(state, inode):
        return Done((inode,))
    return Done((state.change(inode, protection=op.protection),))


def set_policy(state: State, op: SetPolicy) -> Done:
    """Set or remove an inode's explicit policy. A conversion updates the inodes below it."""
    inode = _protectable_inode(state, op.number)
    _check(op.protection)
    own = _own_policy(state, inode)
    if op.protection is None:
        if own is not None and inode.is_directory and not op.reverts:
            state.put_policy(inode.number, PolicyRecord(state.index, None, own.protection))
        elif own is not None:
            state.delete(keys.policy(inode.number))
        return Done((_changed(state, inode, _inherited(state, inode)),))
    if own is None or own.protection != op.protection or op.reverts:
        before = None if own is None else own.protection
        previous = op.protection if op.reverts else before
        state.put_policy(inode.number, PolicyRecord(state.index, op.protection, previous))
    return Done((_changed(state, inode, op.protection),))


def _protectable_inode(state: State, number: InodeNumber) -> Inode:
    """Return the inode, which must be a linked file or directory: nothing else has data to protect."""
    inode = state.inode(number)
    if inode.links == 0:
        raise NamespaceRefusal(errno.ENOENT)
    if not (inode.is_directory or inode.is_regular):
        raise NamespaceRefusal(errno.EINVAL)
    return inode


def _check(protection: Protection | None) -> None:
    if protection is None:
        return
    if not (protection.k >= 1 and protection.m >= 0 and protection.width <= SHARDS_MAX):
        raise NamespaceRefusal(errno.EINVAL)


def _own_policy(state: State, inode: Inode) -> PolicyRecord | None:
    """Return an inode's explicit policy, or None, skipping the lookup if it cannot have one."""
    row = None if inode.protection is None else state.policy(inode.number)
    return None if row is None or row.protection is None else row


def has_own(state: State, inode: Inode) -> bool:
    """Return whether an inode has an explicit policy."""
    return _own_policy(state, inode) is not None


def effective(state: State, number: InodeNumber, default: Protection) -> Protection:
    """Return the protection at which a file's data is to be stored. `default` is the volume's protection."""
    inode = state.find_inode(number)
    return default if inode is None or inode.protection is None else inode.protection


def ruler(state: State, number: InodeNumber) -> Inode:
    """Return the nearest inode with an explicit policy at or above a linked directory, or else the root."""
    return next(
        (inode for inode in _ancestors(state, state.inode(number)) if has_own(state, inode)), None
    ) or state.inode(ROOT)


def ruling(state: State, number: InodeNumber) -> Protection | None:
    """Return the protection that a linked directory will have once all conversions have finished."""
    return ruler(state, number).protection


def _ancestors(state: State, directory: Inode | None) -> Iterator[Inode]:
    """Yield a directory and its ancestors.

    This never raises a refusal, because no outcome may depend on it. A partially resynced tree may contain a cycle.
    """
    visited: set[InodeNumber] = set()
    while directory is not None and directory.number not in visited:
        visited.add(directory.number)
        yield directory
        directory = None if directory.number == ROOT else state.find_inode(directory.parent)


def strongest(protections: Iterable[Protection], default: Protection) -> Protection:
    """Return the protection that tolerates the most failures, preferring the fewest shards."""
    return max(protections, key=_strength, default=default)


def has_other_names(inode: Inode) -> bool:
    """Return whether an inode is a file with several hard links, which may be under different policies."""
    return inode.links > 1 and inode.is_regular


def is_weaker(protection: Protection | None, other: Protection | None, default: Protection) -> bool:
    """Return whether `protection` is weaker than `other`. None stands for the volume's protection, `default`."""
    return _strength(protection or default) < _strength(other or default)


def _strength(protection: Protection) -> tuple[int, int]:
    return protection.m, -protection.k


def _inherited(state: State, inode: Inode) -> Protection | None:
    """Return the protection that an inode has without a policy of its own.

    A file does not know its parent, so it keeps its value until a new one is propagated to it.
    """
    if not inode.is_directory:
        return inode.protection
    return None if inode.number == ROOT else state.inode(inode.parent).protection


def _changed(state: State, inode: Inode, protection: Protection | None) -> Inode:
    return inode if inode.protection == protection else state.change(inode, protection=protection)


def on_arrival(state: State, moved: Inode, source: Inode, parent: Inode) -> Protection | None:
    """Return an inode's protection after a move from `source` to `parent`, and record any pending conversion.

    During a conversion, the inode's value says nothing about its data or about the inodes below it.
    """
    if moved.protection == parent.protection and not _is_under_conversion(state, moved, source, parent):
        return moved.protection
    if not (moved.is_regular or moved.is_directory) or has_own(state, moved):
        return moved.protection
    others = (moved.protection,) if has_other_names(moved) else ()
    pending_conversions.note(state, moved.number, parent.number, *others)
    return parent.protection if moved.is_regular else moved.protection


def _is_under_conversion(state: State, moved: Inode, source: Inode, parent: Inode) -> bool:
    if not state.converting:
        return False
    return any(
        inode.number in state.converting for inode in (moved, *_ancestors(state, source), *_ancestors(state, parent))
    )


def on_link(state: State, linked: Inode, parent: Inode) -> None:
    """Record a pending conversion for a new hard link in `parent`, which may require a stronger protection."""
    if linked.protection != parent.protection and linked.is_regular and not has_own(state, linked):
        pending_conversions.note(state, linked.number, parent.number, parent.protection)


def on_upload(state: State, uploaded: Inode, replaced: Inode, parent: InodeNumber) -> Inode:
    """Give an uploaded file the explicit policy of the file that it is about to replace, and return it."""
    own = _own_policy(state, replaced) if uploaded.is_regular and replaced.is_regular else None
    if own is None or state.version < UPLOAD_POLICIES:
        return uploaded
    state.put_policy(uploaded.number, PolicyRecord(state.index, own.protection, own.previous))
    pending_conversions.note(state, uploaded.number, parent, own.protection)
    return _changed(state, uploaded, own.protection)


def forget(state: State, inode: Inode) -> None:
    """Drop the policy and conversion of an inode that lost its last link. Its value stays, as it may be open.

    Only directories remember a former policy, so unlinking an ordinary file needs no lookup.
    """
    if (inode.is_directory or inode.protection is not None) and state.policy(inode.number) is not None:
        state.delete(keys.policy(inode.number))
    state.drop_conversion(inode.number)


def put_conversion(state: State, op: PutConversion) -> Done:
    """Start or update a conversion. An update keeps the original start time."""
    inode = _protectable_inode(state, op.number)
    _check(op.protection)
    _check(op.previous)
    known = state.conversion(inode.number)
    check_seen(op.seen, known)
    if known is None and len(state.converting) >= CONVERSIONS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    started = state.time if known is None else known.started
    state.put_conversion(ConversionRecord(state.index, inode.number, op.protection, op.previous, op.state, started))
    arrival = pending_conversions.find(state, inode.number) if inode.is_directory else None
    if arrival is not None and inode.protection == op.protection == ruling(state, inode.number):
        pending_conversions.drop(state, inode.number, arrival.changed)  # this conversion covers the pending one
    return Done()


def drop_conversion(state: State, op: DropConversion) -> Done:
    """Delete a conversion or, if there is none, a pending-conversion row.

    The outcome is the same on a replica that never recorded that row.
    """
    known = state.conversion(op.number)
    if known is None:
        pending_conversions.drop(state, op.number, op.seen)
    else:
        check_seen(op.seen, known)
        state.drop_conversion(op.number)
    return Done()
