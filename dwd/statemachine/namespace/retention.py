"""Retention periods and legal holds: their commands, and the checks that other commands make (ADR 53).

An inode with either is sealed, and every directory above any of its entries is pinned. Both are flags in the inode, so
the checks read no clock and no other row, and also work on a mount's cache. Only a command of this module clears them.
"""

import errno
from collections.abc import Mapping
from typing import Final, assert_never

from msgspec.structs import replace

from dwd.model.cluster_version import COMBINED_FEATURES, SECURITY
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import SEALED, Inode
from dwd.model.units import NS_PER_S
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import HoldRecord
from dwd.statemachine.schema.retention_commands import (
    AdvanceRetentionClock,
    PlaceHold,
    ReleaseHold,
    Retain,
    RetentionOperation,
    SealTarget,
)
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.statemachine.schema.state import State

# These constants determine outcomes, so changing one requires a new cluster version.
BATCH_MAX: Final = 256  # inodes per command, and directory entries per command
HOLDS_MAX: Final = 256  # per volume
INODE_HOLDS_MAX: Final = 16
STEP_MAX: Final = 120 * NS_PER_S  # of the retention clock
PERIOD_MAX: Final = 100 * 366 * 86_400 * NS_PER_S
_RECHECK_MAX: Final = 3600 * NS_PER_S  # between checks of a period that has passed only by the retention clock


def check_unsealed(inode: Inode) -> None:
    """Raise NamespaceRefusal(EPERM) if an inode is sealed."""
    if inode.retention & SEALED:
        raise NamespaceRefusal(errno.EPERM, "the file is under retention or a legal hold")


def check_movable(inode: Inode) -> None:
    """Raise NamespaceRefusal(EPERM) if an inode is sealed, or is a directory above one that is."""
    if inode.retention:
        raise NamespaceRefusal(errno.EPERM)


def perform(state: State, op: RetentionOperation) -> Done:
    """Apply a retention command."""
    if state.version < SECURITY or not group_version.is_current(state):
        raise NamespaceRefusal(errno.EOPNOTSUPP)
    match op:
        case Retain():
            return _retain(state, op)
        case PlaceHold():
            return _place_hold(state, op)
        case ReleaseHold():
            return _release_hold(state, op)
        case AdvanceRetentionClock():
            return _advance(state, op)
        case _:
            assert_never(op)


def _check_batch(targets: tuple[SealTarget, ...]) -> None:
    if len(targets) > BATCH_MAX or sum(len(target.entries) for target in targets) > BATCH_MAX:
        raise NamespaceRefusal(errno.EINVAL)


def _record_of(state: State, target: SealTarget) -> SealRecord | None:
    """Return a target's record, which is empty if it has none. Return None unless all its entries are known."""
    if (record := rows.find_seal(state, target.number)) is not None:
        return record
    inode, entries = state.find_inode(target.number), dict.fromkeys(target.entries)
    if inode is None or not inode.links:
        return None
    if len(entries) != (int(inode.number != ROOT) if inode.is_directory else inode.links):
        return None
    if any((entry := state.find_entry(*location)) is None or entry.number != inode.number for location in entries):
        return None
    return _unsealed(state, inode) if inode.is_directory else SealRecord(parents=tuple(parent for parent, _ in entries))


def _unsealed(state: State, directory: Inode) -> SealRecord:
    """Return the empty record of a directory.

    Pins stop at the root of a realm, which cannot be moved anyway, and where the parent is in another group.
    """
    is_top = directory.parent == ROOT and not state.partitions.is_root
    return SealRecord(
        parents=() if is_top or region_rows.is_realm_root(state, directory.number) else (directory.parent,)
    )


def _retain(state: State, op: Retain) -> Done:
    _check_batch(op.targets)
    if op.until <= 0 or not 0 < op.period <= PERIOD_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    count = 0
    for target in op.targets:
        record = _record_of(state, target)
        if record is not None and record.until < op.until:
            due = max(record.due, start_clock(state) + op.period)
            _update(state, target.number, record, replace(record, until=op.until, due=due))
            count += 1
    return Done(value=count)


def start_clock(state: State) -> int:
    """Start the retention clock if it is stopped, and return its value."""
    summary = rows.summary(state)
    if not (summary.retained or (state.partitions.hidden and rows.has_periods(state))):
        rows.put_summary(state, replace(summary, clock=state.logged, stepped=state.logged, step=state.index))
    return clock_now(state)


def clock_now(state: State) -> int:
    """Return the value of the retention clock, including the time since its latest step."""
    summary = rows.summary(state)
    return summary.clock + min(max(0, state.logged - summary.stepped), STEP_MAX)


def _advance(state: State, op: AdvanceRetentionClock) -> Done:
    summary = rows.summary(state)
    if not summary.retained or op.after != summary.step:
        raise NamespaceRefusal(errno.ESTALE)
    clock = summary.clock + min(max(0, op.elapsed), STEP_MAX)
    rows.put_summary(state, replace(summary, clock=clock, stepped=state.logged, step=state.index))
    unsealing = None  # a command ships the changes of one realm
    for number, listed in rows.next_to_expire(state, BATCH_MAX):
        if listed.due > clock:
            break
        # an earlier expiry of this batch may have changed its pins
        record = listed if state.version < COMBINED_FEATURES else rows.find_seal(state, number) or listed
        realm = region_rows.realm_of(state, number)
        if record.until > state.logged:
            _update(state, number, record, replace(record, due=clock + min(record.until - state.logged, _RECHECK_MAX)))
        elif not region_rows.is_sole_writer(state, realm):  # only the primary ends a period
            delay = min(max(state.logged - record.until, NS_PER_S), _RECHECK_MAX)
            rows.put_seal(state, number, record, replace(record, due=clock + delay))
        elif unsealing in {None, realm}:
            unsealing = realm
            _update(state, number, record, replace(record, until=0, due=0))
    return Done(value=state.index)


def _place_hold(state: State, op: PlaceHold) -> Done:
    _check_batch(op.targets)
    hold = rows.find_hold(state, op.name) or HoldRecord(state.index, op.name, "", state.logged, 0)
    if not hold.inodes and rows.summary(state).holds >= HOLDS_MAX:
        raise NamespaceRefusal(errno.EOVERFLOW)
    count = 0
    for target in op.targets:
        record = _record_of(state, target)
        if record is not None and op.name not in record.holds and len(record.holds) < INODE_HOLDS_MAX:
            _update(state, target.number, record, replace(record, holds=(*record.holds, op.name)))
            count += 1
    resize_hold(state, replace(hold, reason=hold.reason or op.reason), count)
    return Done(value=count)


def _release_hold(state: State, op: ReleaseHold) -> Done:
    if len(op.numbers) > BATCH_MAX:
        raise NamespaceRefusal(errno.EINVAL)
    hold, count = rows.find_hold(state, op.name), 0
    if hold is None:
        return Done()
    for number in op.numbers:
        record = rows.find_seal(state, number)
        if record is not None and op.name in record.holds:
            _update(
                state, number, record, replace(record, holds=tuple(hold for hold in record.holds if hold != op.name))
            )
            count += 1
    resize_hold(state, hold, -count)
    return Done(value=count)


def resize_hold(state: State, hold: HoldRecord, count: int) -> None:
    """Add to the number of inodes in a legal hold, which creates or removes it if necessary."""
    if count:
        rows.put_hold(state, replace(hold, inodes=hold.inodes + count))
        summary = rows.summary(state)
        rows.put_summary(state, replace(summary, holds=summary.holds + bool(hold.inodes + count) - bool(hold.inodes)))


def _update(state: State, number: InodeNumber, before: SealRecord, after: SealRecord) -> None:
    """Change an inode's retention or holds, with the counts and the pins of the directories above it."""
    inode = state.inode(number)
    _count(state, inode, before, after)
    _pin(state, _store(state, inode, before, after))


def put_copy(state: State, inode: Inode, seal: SealRecord, remaining: int, holds: Mapping[str, HoldRecord]) -> None:
    """Store the record that an inode has in its primary region. The directories above it have their own copies."""
    before = rows.find_seal(state, inode.number) or SealRecord()
    if seal.until:
        due = before.due if before.until == seal.until else start_clock(state) + min(remaining, PERIOD_MAX)
        seal = replace(seal, due=due)
    for name in sorted(set(before.holds) ^ set(seal.holds)):
        resize_hold(state, rows.find_hold(state, name) or holds[name], 1 if name in holds else -1)
    _count(state, inode, before, seal)
    _store(state, inode, before, seal)


def pin_above(state: State, number: InodeNumber) -> None:
    """Extend the pins that ended at the root of a former realm to the directories above it."""
    is_top = number == ROOT or not state.partitions.is_root
    if not is_top and (record := rows.find_seal(state, number)) is not None and not record.parents:
        parent = state.inode(number).parent
        rows.put_seal(state, number, record, replace(record, parents=(parent,)))
        _pin(state, [(parent, 1)])


def set_stub_pins(state: State, stub: Inode, pins: int) -> None:
    """Replace the record of a stub with one that has only pins. The counts of seals do not change."""
    before = rows.find_seal(state, stub.number) or SealRecord()
    _pin(state, _store(state, stub, before, SealRecord(parents=(stub.parent,), pins=pins)))


def _count(state: State, inode: Inode, before: SealRecord, after: SealRecord) -> None:
    summary, sealed = rows.summary(state), after.is_sealed - before.is_sealed
    summary = replace(
        summary,
        files=summary.files + (0 if inode.is_directory else sealed),
        directories=summary.directories + (sealed if inode.is_directory else 0),
        retained=summary.retained + bool(after.until) - bool(before.until),
        held=summary.held + bool(after.holds) - bool(before.holds),
    )
    rows.put_summary(state, summary)


def _pin(state: State, pending: list[tuple[InodeNumber, int]]) -> None:
    while pending:
        parent, pins = pending.pop()
        directory = state.inode(parent)
        record = rows.find_seal(state, parent) or _unsealed(state, directory)
        pending += _store(state, directory, record, replace(record, pins=record.pins + pins))


def _store(state: State, inode: Inode, before: SealRecord, after: SealRecord) -> list[tuple[InodeNumber, int]]:
    """Store an inode's record and flags, and return the resulting changes to the pin counts of its parents."""
    rows.put_seal(state, inode.number, before, after)
    flags = after.flags
    if flags != inode.retention or (state.volume.region and replace(after, due=before.due) != before):
        state.change(inode, retention=flags)
    change = bool(flags) - bool(inode.retention)
    return [(parent, change) for parent in after.parents] if change else []
