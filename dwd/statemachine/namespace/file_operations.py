"""Dispatch of the commands for fallocate, clones and unnamed files, and the conditions under which they exist."""

import errno
import stat
from typing import assert_never

from msgspec.structs import replace

from dwd.model.cluster_version import ASSEMBLED_FILES, NETWORK_ACCESS, SHARED_FILES
from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal
from dwd.model.limits import UNNAMED_FILES_MAX
from dwd.statemachine.namespace import allocation, clones, replacement, tree
from dwd.statemachine.schema import group_version, region_rows, unnamed_rows
from dwd.statemachine.schema.commands import MakeNode
from dwd.statemachine.schema.file_commands import (
    Allocate,
    CloneRange,
    FileOperation,
    MakeUnmetered,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
    ReplaceOnCredit,
)
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State


def check_supported(state: State, op: FileOperation) -> None:
    """Raise NamespaceRefusal(EOPNOTSUPP) if an older node may exist, or if other regions would miss the change."""
    since = NETWORK_ACCESS if isinstance(op, ReplaceEntry) else SHARED_FILES
    if isinstance(op, MakeUnmetered | ReplaceOnCredit):
        since = ASSEMBLED_FILES
    if state.version < since:
        raise NamespaceRefusal(errno.EOPNOTSUPP, f"{type(op).__name__} requires cluster version {since}")
    if state.volume.region and not (state.origin or isinstance(op, ReleaseUnnamed)):
        _check_with_regions(state, op)


def _check_with_regions(state: State, op: FileOperation) -> None:
    if isinstance(op, CloneRange):
        raise NamespaceRefusal(errno.EOPNOTSUPP, Combination.CLONES_REGIONS.message)
    if not group_version.is_current(state):
        raise NamespaceRefusal(errno.EOPNOTSUPP, "a region has not finalized its upgrade")
    inode = state.inode(op.parent if isinstance(op, MakeUnnamed | ReplaceEntry) else op.number)
    realm = region_rows.realms(state).get(inode.realm)
    if realm is None or realm.merges:
        raise NamespaceRefusal(errno.EOPNOTSUPP, Combination.FILE_OPERATIONS_ACTIVE_ACTIVE.message)
    if realm.forwards and realm.primary != state.volume.region and not isinstance(op, Allocate):
        raise NamespaceRefusal(errno.EOPNOTSUPP, Combination.CONDITIONS_FORWARDING.message)


def perform(state: State, op: FileOperation) -> Done:
    """Apply one of these commands."""
    check_supported(state, op)
    match op:
        case Allocate():
            return allocation.allocate(state, op)
        case CloneRange():
            return clones.clone_range(state, op)
        case MakeUnnamed():
            return _make_unnamed(state, op)
        case ReleaseUnnamed():
            return _release_unnamed(state, op)
        case ReplaceEntry():
            return replacement.replace_entry(state, op)
        case _:
            assert_never(op)


def _make_unnamed(state: State, op: MakeUnnamed) -> Done:
    parent = state.directory(op.parent)
    session = unnamed_rows.NO_SESSION if state.origin else state.session
    if not (session and stat.S_ISREG(op.mode)):
        raise NamespaceRefusal(errno.EINVAL)
    if unnamed_rows.count(state) >= UNNAMED_FILES_MAX and not state.origin:
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    if isinstance(op, MakeUnmetered):
        parent = replace(parent, project=0)
    made = tree.make_unlinked(
        state, MakeNode(op.parent, b"", op.number, op.mode, op.uid, op.gid, masked=op.masked), parent
    )
    unnamed_rows.add(state, session, made.number)
    return Done((made,))


def _release_unnamed(state: State, op: ReleaseUnnamed) -> Done:
    for session in (unnamed_rows.acting_session(state, op.number), unnamed_rows.NO_SESSION):
        if unnamed_rows.exists(state, session, op.number):
            unnamed_rows.remove(state, session, op.number)
            state.put_orphan(op.number)
            return Done((state.inode(op.number),) if state.origin else (), (op.number,))
    return Done()
