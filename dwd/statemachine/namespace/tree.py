"""Directory operations: create, link, unlink, rmdir and rename. Each validates fully before it writes."""

import errno
import stat
from typing import Final

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.model.limits import LINKS_MAX, NAME_BYTES_MAX, SYMLINK_BYTES_MAX
from dwd.model.partition_ids import partition_of, sequence_of
from dwd.model.region import ROOT_REALM
from dwd.model.upload_names import TEMPORARY_NAME
from dwd.statemachine.namespace import acl, partitions, policies, quotas, retention, sessions, trash
from dwd.statemachine.schema import unnamed_rows
from dwd.statemachine.schema.commands import LeaveWhiteout, Link, MakeNode, RemoveDirectory, Rename, Unlink
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State

_KINDS: Final = frozenset(
    {stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFBLK, stat.S_IFCHR}
)
_TYPE_AND_PERMISSIONS: Final = 0o177777
_SLASH: Final = ord("/")  # `in` finds an int five times faster than a bytes object
_NO_PARENT: Final = InodeNumber(0)
_DEVICES: Final = frozenset({stat.S_IFBLK, stat.S_IFCHR})


def check_name(name: bytes) -> None:
    """Validate a name: 1 to 255 bytes, without a slash or NUL, and neither "." nor ".."."""
    if len(name) > NAME_BYTES_MAX:
        raise NamespaceRefusal(errno.ENAMETOOLONG)
    if name in {b"", b".", b".."} or _SLASH in name or 0 in name:
        raise NamespaceRefusal(errno.EINVAL)


def _free_name(state: State, parent: InodeNumber, name: bytes) -> Inode:
    """Check that `name` is valid and unused, and return its directory."""
    check_name(name)
    directory = state.directory(parent)
    if state.find_entry(parent, name) is not None:
        raise NamespaceRefusal(errno.EEXIST)
    return directory


def change_directory(state: State, directory: Inode, entries: int, links: int = 0) -> Inode:
    """Adjust a directory's entry and link counts, and update its times."""
    size, now = directory.size + entries, state.time
    return state.put_inode(
        replace(directory, changed=state.index, size=size, links=directory.links + links, mtime=now, ctime=now)
    )


def make_node(state: State, make: MakeNode) -> Done:
    """Create an inode of any type under an unused name."""
    parent = _free_name(state, make.parent, make.name)
    check_kind(make.mode, make.target)
    if parent.project:
        quotas.check_create(state, parent)
    make = _numbered(state, make, parent)
    state.volume.inodes += 1
    made = state.put_inode(_new_inode(state, make, parent))
    made = _inherit_acl(state, parent, made, make.masked)
    state.put_entry(parent.number, make.name, made)
    return Done((made, change_directory(state, parent, 1, links=1 if made.is_directory else 0)))


def make_unlinked(state: State, make: MakeNode, parent: Inode) -> Inode:
    """Create an inode as make_node() does, but without a directory entry."""
    quotas.check_create(state, parent)
    make = _numbered(state, make, parent)
    state.volume.inodes += 1
    made = state.put_inode(replace(_new_inode(state, make, parent), links=0))
    return _inherit_acl(state, parent, made, make.masked)


def _numbered(state: State, make: MakeNode, parent: Inode) -> MakeNode:
    """Consume a new inode's number, which the leader chose, the session reserved, or the origin region assigned.

    A number that the leader chose is given its partition.
    """
    if state.origin:
        return make
    is_partitioned = state.partitions.in_use
    sequence = sequence_of(make.number) if is_partitioned else make.number
    if state.session and sequence < state.volume.next_number:
        if is_partitioned and partition_of(make.number) != partition_of(parent.number):
            raise NamespaceRefusal(errno.ESTALE)
        sessions.use_number(state, make.number, make.name)
        return make
    invariant(sequence >= state.volume.next_number, "N1", make.number)
    state.volume.next_number = sequence + 1
    if not is_partitioned:
        return make
    number = partitions.new_number(
        state, InodeNumber(sequence), parent, make.name, is_directory=stat.S_ISDIR(make.mode)
    )
    return replace(make, number=number)


def check_kind(mode: int, target: bytes) -> None:
    """Validate a mode and link target. Only a symbolic link has a target, which must be a valid path."""
    if mode & ~_TYPE_AND_PERMISSIONS or stat.S_IFMT(mode) not in _KINDS:
        raise NamespaceRefusal(errno.EINVAL)
    symlink = stat.S_ISLNK(mode)
    if symlink and not target:
        raise NamespaceRefusal(errno.ENOENT)
    if target and (0 in target or not symlink):
        raise NamespaceRefusal(errno.EINVAL)
    if len(target) > SYMLINK_BYTES_MAX:
        raise NamespaceRefusal(errno.ENAMETOOLONG)


def _new_inode(state: State, make: MakeNode, parent: Inode) -> Inode:
    mode, gid, now = make.mode, make.gid, state.time
    kind = stat.S_IFMT(mode)
    directory = kind == stat.S_IFDIR
    if parent.mode & stat.S_ISGID:
        gid = parent.gid
        mode |= stat.S_ISGID if directory else 0
    links, above = (2, parent.number) if directory else (1, _NO_PARENT)
    device = make.device if kind in _DEVICES else 0
    protection = parent.protection if directory or kind == stat.S_IFREG else None
    realm = ROOT_REALM if parent.realm and state.volume.is_leaving_group else parent.realm
    # Positional arguments: keywords take five times as long.
    return Inode(
        state.index, make.number, mode, links, make.uid, gid, now, now, now, len(make.target), 0, device,
        above, make.target, 0, protection, parent.read_level, realm, 0, parent.project,
    )  # fmt: skip


def _inherit_acl(state: State, parent: Inode, made: Inode, masked: int) -> Inode:
    """Apply a directory's default ACL to a new inode, in place of the umask."""
    if not parent.xattr_bytes or made.is_symlink:
        return made
    raw = state.find_xattr(parent.number, acl.DEFAULT)
    default = None if raw is None else acl.decode_acl(raw)
    if raw is None or default is None:
        return made
    inherited = default.inherited(made.mode | masked)
    kept = {} if inherited.is_minimal else {acl.ACCESS: acl.encode_acl(inherited)}
    if made.is_directory:
        kept[acl.DEFAULT] = raw
    for name, value in kept.items():
        state.put_xattr(made.number, name, value)
    size = sum(len(name) + len(value) for name, value in kept.items())
    return state.change(made, mode=inherited.mode(made.mode), xattr_bytes=size)


def link(state: State, op: Link) -> Done:
    """Add a hard link. Directories, orphans and the unnamed files of other sessions cannot be linked."""
    inode = state.inode(op.number)
    parent = _free_name(state, op.parent, op.name)
    if inode.is_directory:
        raise NamespaceRefusal(errno.EPERM)
    partitions.check_same(inode.number, parent.number)
    retention.check_unsealed(inode)
    session = state.session if inode.links else unnamed_rows.acting_session(state, inode.number)
    if inode.links == 0 and not unnamed_rows.exists(state, session, inode.number):
        raise NamespaceRefusal(errno.ENOENT)
    if inode.links >= LINKS_MAX:
        raise NamespaceRefusal(errno.EMLINK)
    inode = quotas.adopt(state, inode, quotas.check_link(state, inode, parent))
    if inode.links == 0:
        unnamed_rows.remove(state, session, inode.number)
    state.put_entry(parent.number, op.name, inode)
    policies.on_link(state, inode, parent)
    linked = state.change(inode, links=inode.links + 1, ctime=state.time)
    return Done((linked, change_directory(state, parent, 1)))


def unlink(state: State, op: Unlink) -> Done:
    """Remove a link. Removing the last one leaves an orphan, which exists as long as it is held open."""
    parent = state.directory(op.parent)
    inode = state.inode(state.entry(op.parent, op.name).number)
    if inode.is_directory:
        raise NamespaceRefusal(errno.EISDIR)
    retention.check_unsealed(inode)
    state.delete_entry(op.parent, op.name)
    left = drop_link(state, inode, trash.record_removal(state, parent, op.name, inode))
    return Done((left, change_directory(state, parent, -1)), _orphaned(left))


def remove_directory(state: State, op: RemoveDirectory) -> Done:
    """Remove an empty directory."""
    parent = state.directory(op.parent)
    inode = state.inode(state.entry(op.parent, op.name).number)
    if not inode.is_directory:
        raise NamespaceRefusal(errno.ENOTDIR)
    if state.partitions.in_use:
        partitions.check_served(state, (inode.number,))
    if inode.size:
        raise NamespaceRefusal(errno.ENOTEMPTY)
    retention.check_unsealed(inode)
    state.delete_entry(op.parent, op.name)
    left = drop_link(state, inode, trash.record_removal(state, parent, op.name, inode))
    return Done((left, change_directory(state, parent, -1, links=-1)), _orphaned(left))


def drop_link(state: State, inode: Inode, expires: int = 0) -> Inode:
    """Decrement an inode's link count. A directory has only one link, so its count drops to 0."""
    links = 0 if inode.is_directory else inode.links - 1
    if links == 0:
        state.put_orphan(inode.number, expires)
        policies.forget(state, inode)
        quotas.forget(state, inode)
        if state.partitions.in_use and inode.is_directory:
            partitions.forget(state, inode)
    return state.change(inode, links=links, ctime=state.time)


def _orphaned(inode: Inode) -> tuple[InodeNumber, ...]:
    return () if inode.links else (inode.number,)


def rename(state: State, op: Rename) -> Done:
    """Rename an entry, replacing the target or exchanging the two if requested."""
    check_name(op.name)
    check_name(op.new_name)
    source, target = state.directory(op.parent), state.directory(op.new_parent)
    moved = state.inode(state.entry(op.parent, op.name).number)
    existing = state.find_entry(op.new_parent, op.new_name)
    victim = None if existing is None else state.inode(existing.number)
    check_no_cycle(state, moved, op.new_parent)
    if op.exchange:
        return _exchange(state, op, moved, victim, source, target)
    if victim is not None and not op.replace:
        raise NamespaceRefusal(errno.EEXIST)
    if victim is not None and victim.number == moved.number:
        return Done((moved,))
    retention.check_movable(moved)
    if victim is not None:
        _check_replaceable(moved, victim)
        retention.check_unsealed(victim)
    partitions.check_move(state, moved, source, target, victim)
    moved = quotas.adopt(state, moved, quotas.check_rename(state, source, target, moved))
    return _move(state, op, moved, victim, source, target)


def leave_whiteout(state: State, op: LeaveWhiteout) -> Done:
    """Rename an entry and leave a whiteout under the old name. Do nothing if both names refer to the same file."""
    if op.number < state.volume.next_number and not state.origin:
        raise NamespaceRefusal(errno.ESTALE)
    quotas.check_create(state, state.directory(op.parent))
    moved = rename(state, Rename(op.parent, op.name, op.new_parent, op.new_name, op.replace))
    if state.find_entry(op.parent, op.name) is not None:
        return moved
    left = make_node(state, MakeNode(op.parent, op.name, op.number, stat.S_IFCHR, op.uid, op.gid))
    latest = {inode.number: inode for inode in (*moved.inodes, *left.inodes)}
    return Done(tuple(latest.values()), moved.orphans)


def _check_replaceable(moved: Inode, victim: Inode) -> None:
    if moved.is_directory and not victim.is_directory:
        raise NamespaceRefusal(errno.ENOTDIR)
    if victim.is_directory and not moved.is_directory:
        raise NamespaceRefusal(errno.EISDIR)
    if victim.is_directory and victim.size:
        raise NamespaceRefusal(errno.ENOTEMPTY)


def check_no_cycle(state: State, moved: Inode, into: InodeNumber) -> None:
    """Refuse to move a directory below itself, or into a cycle, which a partially resynced tree may contain."""
    if not moved.is_directory:
        return
    above, visited = into, {moved.number}
    while above != ROOT:
        if above in visited:
            raise NamespaceRefusal(errno.EINVAL)
        visited.add(above)
        above = state.inode(above).parent


def _move(state: State, op: Rename, moved: Inode, victim: Inode | None, source: Inode, target: Inode) -> Done:
    state.delete_entry(op.parent, op.name)
    touched: list[Inode] = []
    orphans: tuple[InodeNumber, ...] = ()
    if victim is not None:
        if TEMPORARY_NAME.fullmatch(op.name):
            moved = policies.on_upload(state, moved, victim, op.new_parent)
        # The paths of the files that were removed from a directory depend on its record.
        expires = trash.record_removal(state, target, op.new_name, victim) if victim.is_directory else 0
        left = drop_link(state, victim, expires)
        touched.append(left)
        orphans = _orphaned(left)
    replaced_entries = 1 if victim is not None else 0
    replaced_links = 1 if victim is not None and victim.is_directory else 0
    moved_links = 1 if moved.is_directory else 0
    if op.parent == op.new_parent:
        touched.append(change_directory(state, source, -replaced_entries, links=-replaced_links))
    else:
        touched.append(change_directory(state, source, -1, links=-moved_links))
        touched.append(change_directory(state, target, 1 - replaced_entries, links=moved_links - replaced_links))
    arrived = _arrive(state, moved, source, target)
    state.put_entry(op.new_parent, op.new_name, arrived)
    partitions.renamed(state, arrived, op.new_name)
    return Done((arrived, *touched), orphans)


def _arrive(state: State, moved: Inode, source: Inode, parent: Inode) -> Inode:
    changes_parent = source.number != parent.number
    return state.change(
        moved,
        ctime=state.time,
        parent=parent.number if moved.is_directory else InodeNumber(0),
        protection=policies.on_arrival(state, moved, source, parent) if changes_parent else moved.protection,
        read_level=parent.read_level if changes_parent and not moved.is_directory else moved.read_level,
    )


def _exchange(state: State, op: Rename, moved: Inode, other: Inode | None, source: Inode, target: Inode) -> Done:
    if other is None:
        raise NamespaceRefusal(errno.ENOENT)
    check_no_cycle(state, other, op.parent)
    if other.number == moved.number:
        return Done((moved,))
    retention.check_movable(moved)
    retention.check_movable(other)
    partitions.check_move(state, moved, source, target, None)
    partitions.check_move(state, other, target, source, None)
    project = quotas.check_rename(state, source, target, moved, other)
    moved, other = quotas.adopt(state, moved, project), quotas.adopt(state, other, project)
    link_delta = (1 if other.is_directory else 0) - (1 if moved.is_directory else 0)
    is_cross_directory = op.parent != op.new_parent
    at_target = _arrive(state, moved, source, target)
    at_source = _arrive(state, other, target, source)
    state.put_entry(op.parent, op.name, at_source)
    state.put_entry(op.new_parent, op.new_name, at_target)
    partitions.renamed(state, at_source, op.name)
    partitions.renamed(state, at_target, op.new_name)
    left = change_directory(state, state.inode(op.parent), 0, links=link_delta if is_cross_directory else 0)
    if not is_cross_directory:
        return Done((at_target, at_source, left))
    return Done((at_target, at_source, left, change_directory(state, state.inode(op.new_parent), 0, links=-link_delta)))
