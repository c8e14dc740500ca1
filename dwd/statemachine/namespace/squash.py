"""The permission checks for a squashed session, all of whose requests count as those of one user.

As in NFS, an inode's owner may read and write it whatever its mode: the server does not see open(2), and the owner
could change the mode anyway. Such a session gets write leases only on the user's own inodes, so the mount needs only
`check_values` to be sure that a change which it acknowledges early will be accepted.
"""

import errno
import stat
from typing import Final

from dwd.model.errors import NamespaceRefusal
from dwd.model.identity import Identity
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode, without_privileges
from dwd.statemachine.namespace import acl
from dwd.statemachine.schema import commands, file_commands, partition_commands
from dwd.statemachine.schema.command_rules import RULES
from dwd.statemachine.schema.state import State

_READ, _WRITE, _EXECUTE = 4, 2, 1
_SEARCH_AND_WRITE: Final = _WRITE | _EXECUTE
_USER_PREFIX: Final = b"user."
_CAPABILITIES: Final = b"security.capability"


def permits(user: Identity, inode: Inode, access: acl.Acl | None, wanted: int) -> bool:
    """Return whether the user has these permission bits. Executing a file requires reading it."""
    if inode.uid == user.uid:
        return True
    if wanted & _WRITE and _is_privileged(inode.mode):
        return False
    alternatives = (_READ, _EXECUTE) if wanted == _READ and inode.is_regular else (wanted,)
    return any(acl.permits(inode, access, user.uid, user.is_member, bits) for bits in alternatives)


def may_access(state: State, user: Identity, inode: Inode, wanted: int) -> bool:
    """Like permits(), with the inode's stored ACL."""
    raw = state.find_xattr(inode.number, acl.ACCESS) if inode.xattr_bytes else None
    return permits(user, inode, None if raw is None else acl.decode_acl(raw), wanted)


def check_values(user: Identity, operation: commands.Operation, inode: Inode | None = None) -> None:
    """Refuse other owners, setuid, devices and privileged attributes with EPERM. SetAttributes needs its inode."""
    match operation:
        case commands.MakeNode() | file_commands.MakeUnnamed():
            is_special = stat.S_ISBLK(operation.mode) or stat.S_ISCHR(operation.mode)
            is_own = operation.uid == user.uid and user.is_member(operation.gid)
            _require(is_own and not is_special and not _is_privileged(operation.mode | operation.masked))
        case commands.SetAttributes() if inode is not None:
            _require(operation.uid in {None, inode.uid})
            _require(operation.gid is None or operation.gid == inode.gid or user.is_member(operation.gid))
            _require(operation.mode is None or not _is_privileged(inode.with_permissions(operation.mode)))
        case commands.RemoveXattr() if operation.name == _CAPABILITIES:
            pass  # the kernel does this before a write
        case commands.SetXattr() | commands.RemoveXattr():
            _require(operation.name.startswith(_USER_PREFIX) or operation.name in {acl.ACCESS, acl.DEFAULT})
        case commands.LeaveWhiteout():
            raise NamespaceRefusal(errno.EPERM)
        case _:
            pass


def check_change(state: State, user: Identity, op: commands.Operation) -> None:  # noqa: C901, PLR0912 - one case per rule
    """Raise NamespaceRefusal unless the user may make a change. MakeNodes is checked part by part."""
    check_values(user, op, state.find_inode(op.number) if isinstance(op, commands.SetAttributes) else None)
    if isinstance(op, file_commands.Allocate | file_commands.CloneRange) and op.privileged:
        _require(not _is_privileged(state.inode(op.number).mode))
    match op:
        case commands.MakeNode() | file_commands.MakeUnnamed():
            _check(state, user, op.parent, _SEARCH_AND_WRITE)
        case commands.Link():
            _check(state, user, op.parent, _SEARCH_AND_WRITE)
            _check(state, user, op.number, _READ | _WRITE)
        case commands.Unlink() | commands.RemoveDirectory():
            _check_removal(state, user, op.parent, op.name)
        case commands.Rename():
            changes_parent = op.parent != op.new_parent
            _check_removal(state, user, op.parent, op.name, changes_parent=changes_parent)
            _check_removal(state, user, op.new_parent, op.new_name, changes_parent=changes_parent and op.exchange)
        case commands.SetAttributes():
            _require(owns(state, user, op.number) or (op.mode, op.uid, op.gid) == (None, None, None))
            _check(state, user, op.number, _WRITE)
        case commands.SetXattr() | commands.RemoveXattr():
            _require(owns(state, user, op.number) or op.name.startswith((_USER_PREFIX, _CAPABILITIES)))
            _check(state, user, op.number, _WRITE)
        case commands.StoreData():  # after EPERM, unlike EACCES, a mount sends each of the files again by itself
            written = filter(None, map(state.find_inode, RULES[type(op)].touches(state, op)))
            _require(
                all(
                    may_access(state, user, inode, _WRITE) and not _grants_privileges(state, inode) for inode in written
                )
            )
        case file_commands.Allocate():
            _check(state, user, op.number, _WRITE)
        case file_commands.CloneRange():
            _check(state, user, op.number, _WRITE)
            _check(state, user, op.source, _READ)
        case commands.PutLocks() if (op.held or op.waits or op.wanted) and (inode := state.find_inode(op.number)):
            _check(state, user, op.number, _WRITE if may_access(state, user, inode, _WRITE) else _READ)
        case partition_commands.RemovePartitionRoot() | partition_commands.RemovePartitionStub():
            raise NamespaceRefusal(errno.EPERM)  # no group has both the directory and its parent
        case _:
            pass  # it changes no inode; scopes.named_inodes refuses the commands that are not listed there


def owns(state: State, user: Identity, number: InodeNumber) -> bool:
    """Return whether an inode is the user's, or does not exist."""
    inode = state.find_inode(number)
    return inode is None or inode.uid == user.uid


def _grants_privileges(state: State, inode: Inode) -> bool:
    """Return whether a file has the privileges that a mount must remove before it writes."""
    has_capabilities = bool(inode.xattr_bytes) and state.find_xattr(inode.number, _CAPABILITIES) is not None
    return has_capabilities or without_privileges(inode.mode) != inode.mode


def _check_removal(
    state: State, user: Identity, parent: InodeNumber, name: bytes, *, changes_parent: bool = False
) -> None:
    _check(state, user, parent, _SEARCH_AND_WRITE)
    if (entry := state.find_entry(parent, name)) is None:
        return
    if state.inode(parent).mode & stat.S_ISVTX:
        _require(owns(state, user, parent) or owns(state, user, entry.number))
    if changes_parent and stat.S_ISDIR(entry.kind):
        _check(state, user, entry.number, _WRITE)


def _check(state: State, user: Identity, number: InodeNumber, wanted: int) -> None:
    if (inode := state.find_inode(number)) is not None and not may_access(state, user, inode, wanted):
        raise NamespaceRefusal(errno.EACCES)


def _require(is_allowed: bool) -> None:  # noqa: FBT001 - the condition is the only argument
    if not is_allowed:
        raise NamespaceRefusal(errno.EPERM)


def _is_privileged(mode: int) -> bool:
    """Return whether a mode gives a program privileges, now or once an ACL makes it executable."""
    return not stat.S_ISDIR(mode) and bool(mode & (stat.S_ISUID | stat.S_ISGID))
