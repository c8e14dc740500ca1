"""Geo-replicated command dispatch: user changes are accepted on the primary and added to the outbox.

A replicated command and its outbox row are written in one step. Region-local operations (bricks, protection, read
levels, compaction, reaping) are not shipped.
"""

import errno
from collections.abc import Callable
from typing import Final, TypeAlias, cast

from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.limits import FILE_BYTES_MAX
from dwd.statemachine.geo import constraints, hybrid_clock, merge, outbox, realms, witness_quorum
from dwd.statemachine.geo.manual_conflicts import check_not_contested
from dwd.statemachine.geo.primary_change import effective_realm
from dwd.statemachine.namespace import allocation, file_operations, files
from dwd.statemachine.schema import group_version, region_rows, unnamed_rows
from dwd.statemachine.schema.command_rules import RULES
from dwd.statemachine.schema.commands import LeaveWhiteout, Link, Operation, Shippable, StoreData
from dwd.statemachine.schema.file_commands import (
    Allocate,
    MakeUnnamed,
    ReleaseUnnamed,
    ReplaceEntry,
)
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State

Dispatch: TypeAlias = Callable[[State, Operation], Done]

CHANGES: Final = frozenset(command for command, rule in RULES.items() if rule.replicated)


def perform(state: State, operation: Operation, dispatch: Dispatch) -> Done:
    """Apply a command from the local log in a geo-replicated volume."""
    hybrid_clock.tick(state, operation)
    if type(operation) not in CHANGES:
        is_constraint = type(operation) in constraints.COMMANDS
        return constraints.perform(state, operation, dispatch) if is_constraint else dispatch(state, operation)
    change = cast("Shippable", operation)
    if isinstance(change, StoreData):
        return _store(state, change, dispatch)
    if isinstance(change, ReleaseUnnamed):
        return _release(state, change, dispatch)
    change = _shippable(state, change)
    merges = merge.has_merging(state)
    if merges:
        change = merge.with_current_numbers(state, change)
    realm = realms.check_one_realm(state, change)
    if realms.may_change(state, change) is not None:
        raise NamespaceRefusal(errno.EROFS)
    if merges and merge.merges(state, realm):
        check_not_contested(state, change)
        if isinstance(change, Link) and unnamed_rows.exists(state, state.session, change.number):
            raise NamespaceRefusal(errno.EXDEV)  # it was created before the realm became active-active
        return merge.change(state, change, realm, dispatch)
    writes = state.writes
    done = dispatch(state, change)
    if state.writes != writes:
        outbox.append(state, change, realm)
    return done


def _shippable(state: State, change: Shippable) -> Shippable:
    """Refuse a file operation that the other regions cannot apply. Limit a hole to what one command completes here."""
    if isinstance(change, LeaveWhiteout) and (
        not group_version.is_current(state) or merge.merges(state, region_rows.realm_of(state, change.parent))
    ):
        raise NamespaceRefusal(errno.EINVAL)
    if isinstance(change, Allocate | MakeUnnamed | ReplaceEntry):
        file_operations.check_supported(state, change)
    if isinstance(change, Allocate) and change.punch and (end := change.offset + change.length) <= FILE_BYTES_MAX:
        return replace(change, length=allocation.bounded_end(state, change.number, change.offset, end) - change.offset)
    return change


def may_release(state: State, number: InodeNumber) -> bool:
    """Return whether this region decides when an unnamed file is released."""
    realm = region_rows.realms(state).get(region_rows.realm_of(state, number))
    return realm is None or realm.merges or region_rows.is_sole_writer(state, effective_realm(state, realm))


def _release(state: State, op: ReleaseUnnamed, dispatch: Dispatch) -> Done:
    if not may_release(state, op.number):
        if unnamed_rows.exists(state, state.session, op.number):
            unnamed_rows.abandon(state, state.session, op.number)
        return Done()
    done, realm = dispatch(state, op), region_rows.realm_of(state, op.number)
    if done.orphans and region_rows.is_sole_writer(state, realm):
        outbox.append(state, op, realm)
    return done


def _store(state: State, op: StoreData, dispatch: Dispatch) -> Done:
    """Apply a multi-file write, skipping files that cannot be changed locally. The value is the number skipped."""
    taken = tuple(file for file in op.files if realms.may_change(state, StoreData(None, (file,))) is None)
    if op.files and not taken:
        raise NamespaceRefusal(errno.EROFS)
    taken = tuple(file for file in taken if not files.is_sealed_against(state.find_inode(file.number), file))
    skipped = len(op.files) - len(taken)
    if skipped:
        op = replace(op, files=taken)
    passable = witness_quorum.is_passable(state, op)
    merged = merge.merging_files(state, op) if merge.has_merging(state) else []
    if merged:
        done = merge.change(state, op, region_rows.realm_of(state, merged[0]), dispatch, passable=passable)
        return replace(done, value=skipped) if skipped else done
    done = dispatch(state, op)
    if done.inodes:
        outbox.append(state, op, region_rows.realm_of(state, done.inodes[0].number), passable=passable)
    return replace(done, value=skipped) if skipped else done
