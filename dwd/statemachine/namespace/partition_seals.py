"""Retention periods and legal holds in partitions that change groups (ADR 63).

Each group has its own retention clock, so a seal travels with the time that remains of its period. The source group
measures that from its clock's latest step, which can only overstate it: a move never shortens a period. While a
partition has seals, its stub is pinned, so that no directory above them can be renamed.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.namespace import retention
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import PinStubs, UnpinStubs
from dwd.statemachine.schema.partition_table import FeatureCounts
from dwd.statemachine.schema.records import AnyRecord, HoldRecord
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.statemachine.schema.state import State


def is_seal(key: bytes) -> bool:
    """Return whether a key is that of a SealRecord."""
    return key.startswith(b"ri")


def exported(state: State, raw: bytes) -> bytes:
    """Return a seal as ImportRows carries it."""
    seal = rows.SEAL.decode(raw)
    return rows.SEAL.encode(replace(seal, due=max(0, seal.due - rows.summary(state).clock))) if seal.until else raw


def import_seal(state: State, counts: FeatureCounts, key: bytes, raw: bytes | None) -> None:
    """Store or remove a seal of an arriving partition, with its row in the expiry index."""
    if (before := discard(state, key)) is not None:
        _count_seal(counts, before, -1)
    if raw is not None:
        seal = rows.SEAL.decode(raw)
        if seal.until:
            seal = replace(seal, due=retention.start_clock(state) + seal.due)
            state.all_rows.put(_expiry_key(key, seal), records.ANY.encode(AnyRecord(state.index)))
        state.all_rows.put(key, rows.SEAL.encode(seal))
        _count_seal(counts, seal, 1)


def discard(state: State, key: bytes) -> SealRecord | None:
    """Remove a hidden seal and its row in the expiry index, and return it."""
    if (raw := state.all_rows.get(key)) is None:
        return None
    seal = rows.SEAL.decode(raw)
    state.all_rows.delete(key)
    state.all_rows.delete(_expiry_key(key, seal))
    return seal


def _expiry_key(key: bytes, seal: SealRecord) -> bytes:
    return rows.expiry_key(InodeNumber(keys.number_of(key[1:])), seal)


def _count_seal(counts: FeatureCounts, seal: SealRecord, sign: int) -> None:
    counts.retained += sign * bool(seal.until)
    counts.held += sign * bool(seal.holds)
    for name in seal.holds:
        if count := counts.holds.pop(name, 0) + sign:
            counts.holds[name] = count


def count_inode(counts: FeatureCounts, inode: Inode, sign: int) -> None:
    """Add an imported inode to the counts if it is sealed, or subtract it."""
    if inode.is_sealed and inode.is_directory:
        counts.sealed_directories += sign
    elif inode.is_sealed:
        counts.sealed_files += sign


def arrive(state: State, root: InodeNumber, counts: FeatureCounts, holds: Iterable[HoldRecord]) -> None:
    """Count the seals of a partition that this group has begun to serve."""
    if (seal := rows.find_seal(state, root)) is not None:
        rows.put_seal(state, root, seal, replace(seal, parents=()))
        _add(state, counts, [rows.find_hold(state, hold.name) or replace(hold, inodes=0) for hold in holds], 1)


def leave(state: State, root: InodeNumber, counts: FeatureCounts) -> None:
    """Stop counting the seals of a released partition, and keep its stub pinned."""
    if counts.sealed_files or counts.sealed_directories:
        _add(state, counts, rows.holds(state), -1)
        if state.partitions.is_root:
            retention.set_stub_pins(state, state.inode(root), 1)


def _add(state: State, counts: FeatureCounts, holds: Iterable[HoldRecord], sign: int) -> None:
    summary = rows.summary(state)
    summary = replace(
        summary,
        files=summary.files + sign * counts.sealed_files,
        directories=summary.directories + sign * counts.sealed_directories,
        retained=summary.retained + sign * counts.retained,
        held=summary.held + sign * counts.held,
    )
    rows.put_summary(state, summary)
    for hold in holds:
        retention.resize_hold(state, hold, sign * counts.holds.get(hold.name, 0))


def set_pins(state: State, op: PinStubs | UnpinStubs) -> Done:
    """Apply one of these commands. Inodes other than stubs are skipped."""
    for stub in filter(None, map(state.find_inode, op.numbers)):
        if stub.is_stub and isinstance(op, PinStubs):
            retention.set_stub_pins(state, stub, 1)
        elif stub.is_stub and isinstance(op, UnpinStubs):
            seal = rows.find_seal(state, stub.number)
            if seal is not None and seal.changed <= op.seen:
                retention.set_stub_pins(state, stub, 0)
    return Done()
