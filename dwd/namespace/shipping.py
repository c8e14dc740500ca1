"""Geo-replicated command dispatch: user changes are accepted on the primary and added to the outbox.

A replicated command and its outbox row are written in one step. Region-local operations (bricks, protection, read
levels, compaction, reaping) are not shipped.
"""

import errno
from collections.abc import Callable
from typing import Final, TypeAlias, cast

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.namespace import merging, outbox, passing, realms, region_rows
from dwd.namespace.commands import (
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
from dwd.namespace.contested import check_not_contested
from dwd.namespace.outcomes import Done
from dwd.namespace.region_commands import SettleConflict
from dwd.namespace.state import State

Dispatch: TypeAlias = Callable[[State, Operation], Done]

CHANGES: Final = frozenset(
    {MakeNode, Link, Unlink, RemoveDirectory, Rename, SetAttributes, SetXattr, RemoveXattr, StoreData, SettleConflict}
)


def perform(state: State, operation: Operation, dispatch: Dispatch) -> Done:
    """Apply a command from the local log in a geo-replicated volume."""
    state.volume.clock = max(state.volume.clock, state.logged)
    if type(operation) not in CHANGES:
        return dispatch(state, operation)
    change = cast("Shippable", operation)
    if isinstance(change, StoreData):
        return _store(state, change, dispatch)
    merges = merging.has_merging(state)
    if merges:
        change = merging.as_it_is_called(state, change)
    realm = realms.check_one_realm(state, change)
    if realms.may_change(state, change) is not None:
        raise NamespaceRefusal(errno.EROFS)
    if merges and merging.merges(state, realm):
        check_not_contested(state, change)
        return merging.change(state, change, realm, dispatch)
    writes = state.writes
    done = dispatch(state, change)
    if state.writes != writes:
        outbox.append(state, change, realm)
    return done


def _store(state: State, op: StoreData, dispatch: Dispatch) -> Done:
    """Apply a multi-file write, skipping files that cannot be changed locally. The value is the number skipped."""
    taken = tuple(file for file in op.files if realms.may_change(state, StoreData(None, (file,))) is None)
    if op.files and not taken:
        raise NamespaceRefusal(errno.EROFS)
    passed_over = len(op.files) - len(taken)
    if passed_over:
        op = replace(op, files=taken)
    passable = passing.is_passable(state, op)
    merged = merging.merging_files(state, op) if merging.has_merging(state) else []
    if merged:
        done = merging.change(state, op, region_rows.realm_of(state, merged[0]), dispatch, passable=passable)
        return replace(done, value=passed_over) if passed_over else done
    done = dispatch(state, op)
    if done.inodes:
        outbox.append(state, op, region_rows.realm_of(state, done.inodes[0].number), passable=passable)
    return replace(done, value=passed_over) if passed_over else done
