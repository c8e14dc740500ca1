"""Which protection a file has: set on a directory or file itself, and handed down by copy to what is made in it.

A row of table P with a protection says that it was set right there; such an inode's own value is the row's, and what
stands above it does not reach it. Everything else has a copy, which a conversion changes inode by inode
(dwd.namespace.converting).
A file that moves to another directory has that directory's from then on. Its bytes follow, and so does a directory
that moves, with all that is in it (dwd.namespace.arrivals). A file with several names does not know where the others
are: it is given what is stronger, and never what is weaker.
"""

import errno
from collections.abc import Iterable, Iterator

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import CONVERSIONS_MAX, SHARDS_MAX
from dwd.model.protection import Protection
from dwd.namespace import arrivals, keys
from dwd.namespace.commands import DropConversion, PutConversion, SetPolicy, SetProtection
from dwd.namespace.fences import check_seen
from dwd.namespace.outcomes import Done
from dwd.namespace.records import ConversionRecord, PolicyRecord
from dwd.namespace.state import State


def set_protection(state: State, op: SetProtection) -> Done:
    """Hand a value down to one inode."""
    inode = _carrier(state, op.number)
    _check(op.protection)
    stale = op.changed not in {0, inode.changed}
    if stale or inode.protection == op.protection or has_own(state, inode):
        return Done((inode,))
    return Done((state.change(inode, protection=op.protection),))


def set_policy(state: State, op: SetPolicy) -> Done:
    """Set a value on an inode itself, or take it away; what is below follows by a conversion."""
    inode = _carrier(state, op.number)
    _check(op.protection)
    own = _own(state, inode)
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


def _carrier(state: State, number: InodeNumber) -> Inode:
    """A file or directory with a name: nothing else has bytes to protect."""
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


def _own(state: State, inode: Inode) -> PolicyRecord | None:
    """A row of table P is not looked for where there can be none."""
    row = None if inode.protection is None else state.policy(inode.number)
    return None if row is None or row.protection is None else row


def has_own(state: State, inode: Inode) -> bool:
    """Whether a protection was set on this inode itself."""
    return _own(state, inode) is not None


def effective(state: State, number: InodeNumber, default: Protection) -> Protection:
    """What the bytes of a file are to be stored at; `default` is the volume's."""
    inode = state.find_inode(number)
    return default if inode is None or inode.protection is None else inode.protection


def ruler(state: State, number: InodeNumber) -> Inode:
    """The nearest with a policy of its own, of a directory that has a name and those above it; or the root."""
    return next((one for one in _upwards(state, state.inode(number)) if has_own(state, one)), None) or state.inode(ROOT)


def ruling(state: State, number: InodeNumber) -> Protection | None:
    """What a directory that has a name has once all conversions are done."""
    return ruler(state, number).protection


def _upwards(state: State, directory: Inode | None) -> Iterator[Inode]:
    """It refuses nothing, for no outcome may depend on it. In a mixture a directory may lie in itself."""
    passed: set[InodeNumber] = set()
    while directory is not None and directory.number not in passed:
        passed.add(directory.number)
        yield directory
        directory = None if directory.number == ROOT else state.find_inode(directory.parent)


def strongest(protections: Iterable[Protection], default: Protection) -> Protection:
    """The one that survives most losses, and of those the one in the fewest pieces."""
    return max(protections, key=_strength, default=default)


def has_other_names(inode: Inode) -> bool:
    """Whether it is a file that may be under several policies."""
    return inode.links > 1 and inode.is_regular


def is_weaker(one: Protection | None, other: Protection | None, default: Protection) -> bool:
    """Whether `one` protects less; None is the volume's, `default`."""
    return _strength(one or default) < _strength(other or default)


def _strength(protection: Protection) -> tuple[int, int]:
    return protection.m, -protection.k


def _inherited(state: State, inode: Inode) -> Protection | None:
    """What a directory has without a policy. A file does not know its own: its value stays until one is handed down."""
    if not inode.is_directory:
        return inode.protection
    return None if inode.number == ROOT else state.inode(inode.parent).protection


def _changed(state: State, inode: Inode, protection: Protection | None) -> Inode:
    return inode if inode.protection == protection else state.change(inode, protection=protection)


def on_arrival(state: State, moved: Inode, source: Inode, parent: Inode) -> Protection | None:
    """What an inode has once it has moved from `source` into `parent`; what is left to do for it is noted.

    Under a conversion its value does not tell what its bytes have, or what is below it.
    """
    if moved.protection == parent.protection and not _is_under_conversion(state, moved, source, parent):
        return moved.protection
    if not (moved.is_regular or moved.is_directory) or has_own(state, moved):
        return moved.protection
    others = (moved.protection,) if has_other_names(moved) else ()
    arrivals.note(state, moved.number, parent.number, *others)
    return parent.protection if moved.is_regular else moved.protection


def _is_under_conversion(state: State, moved: Inode, source: Inode, parent: Inode) -> bool:
    if not state.converting:
        return False
    return any(one.number in state.converting for one in (moved, *_upwards(state, source), *_upwards(state, parent)))


def on_link(state: State, linked: Inode, parent: Inode) -> None:
    """A file has got a name in `parent`, which may ask for more than it has."""
    if linked.protection != parent.protection and linked.is_regular and not has_own(state, linked):
        arrivals.note(state, linked.number, parent.number, parent.protection)


def forget(state: State, inode: Inode) -> None:
    """An inode lost its last name: nobody can ask for its policy any more. Its value stays, for it may be open.

    Only of a directory a former policy is remembered, so that the unlink of a plain file looks for no row.
    """
    if (inode.is_directory or inode.protection is not None) and state.policy(inode.number) is not None:
        state.delete(keys.policy(inode.number))
    state.drop_conversion(inode.number)


def put_conversion(state: State, op: PutConversion) -> Done:
    """Begin one, or change it; how long it has been going on is counted from the first."""
    inode = _carrier(state, op.number)
    _check(op.protection)
    _check(op.previous)
    known = state.conversion(inode.number)
    check_seen(op.seen, known)
    if known is None and len(state.converting) >= CONVERSIONS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    started = state.time if known is None else known.started
    state.put_conversion(ConversionRecord(state.index, inode.number, op.protection, op.previous, op.state, started))
    arrival = arrivals.find(state, inode.number) if inode.is_directory else None
    if arrival is not None and inode.protection == op.protection == ruling(state, inode.number):
        arrivals.drop(state, inode.number, arrival.changed)  # this is what it waited for
    return Done()


def drop_conversion(state: State, op: DropConversion) -> Done:
    """Forget one; where there is none, an arrival. The outcome is the same on a replica that never noted that."""
    known = state.conversion(op.number)
    if known is None:
        arrivals.drop(state, op.number, op.seen)
    else:
        check_seen(op.seen, known)
        state.drop_conversion(op.number)
    return Done()
