"""Conditional, atomic replacement or removal of a directory entry."""

import errno

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.inode import Inode
from dwd.model.limits import XATTR_BYTES_PER_INODE_MAX
from dwd.statemachine.namespace import acl, attributes, partitions, policies, quotas, retention, tree
from dwd.statemachine.schema import unnamed_rows
from dwd.statemachine.schema.commands import Unlink
from dwd.statemachine.schema.file_commands import ReplaceEntry, ReplaceOnCredit
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State


def replace_entry(state: State, op: ReplaceEntry) -> Done:
    """Apply a ReplaceEntry command."""
    tree.check_name(op.name)
    parent = state.directory(op.parent)
    entry = state.find_entry(op.parent, op.name)
    old = None if entry is None else state.inode(entry.number)
    _check_old(replace(op, expected=None) if state.origin else op, old)  # content versions are local to a region
    if not op.number:
        if op.xattrs:
            raise NamespaceRefusal(errno.EINVAL)
        return tree.unlink(state, Unlink(op.parent, op.name))
    session = unnamed_rows.acting_session(state, op.number)
    if not unnamed_rows.exists(state, session, op.number):
        raise NamespaceRefusal(errno.ENOENT)
    partitions.check_same(op.number, op.parent)
    inode, xattrs = state.inode(op.number), dict(op.xattrs)
    xattr_bytes = _xattr_bytes(state, inode, xattrs)
    credit = op.credit if isinstance(op, ReplaceOnCredit) else 0
    inode = quotas.adopt(state, inode, quotas.check_link(state, inode, parent, old, credit))
    for name, value in xattrs.items():
        state.put_xattr(inode.number, name, value)
    unnamed_rows.remove(state, session, inode.number)
    if old is not None:
        inode = policies.on_upload(state, inode, old, op.parent)
    replaced = () if old is None else (tree.drop_link(state, old),)
    state.put_entry(op.parent, op.name, inode)
    policies.on_link(state, inode, parent)
    linked = state.change(inode, links=1, xattr_bytes=xattr_bytes, ctime=state.time)
    directory = tree.change_directory(state, parent, 1 - len(replaced))
    return Done((linked, *replaced, directory), tuple(inode.number for inode in replaced if not inode.links))


def _check_old(op: ReplaceEntry, old: Inode | None) -> None:
    if old is not None and old.is_directory:
        raise NamespaceRefusal(errno.EISDIR)
    if old is not None and op.number and not op.replace:
        raise NamespaceRefusal(errno.EEXIST)
    if op.expected is not None and (old is None or op.expected != (old.number, old.content, old.mtime)):
        raise NamespaceRefusal(errno.ESTALE)
    if old is not None:
        retention.check_unsealed(old)


def _xattr_bytes(state: State, inode: Inode, xattrs: dict[bytes, bytes]) -> int:
    """Validate the new attributes and return the inode's total with them. ACLs must be set with SetXattr."""
    total = inode.xattr_bytes
    for name, value in xattrs.items():
        attributes.check_xattr(name, value)
        if name in {acl.ACCESS, acl.DEFAULT}:
            raise NamespaceRefusal(errno.EINVAL)
        old = state.find_xattr(inode.number, name)
        total += len(value) + (len(name) if old is None else -len(old))
    if total > XATTR_BYTES_PER_INODE_MAX:
        raise NamespaceRefusal(errno.ENOSPC)
    return total
