"""Log commands for documents and snapshots. They require cluster version DATA_PROTECTION."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import LogIndex


class PutDocument(msgspec.Struct, frozen=True, array_like=True, tag=74):
    """Store a service's document, or remove it if `value` is None. Refused with ESTALE if it changed after `seen`."""

    kind: str
    name: str
    value: bytes | None
    seen: LogIndex | None  # None, from cluster version COMBINED_FEATURES: unconditional


class CreateSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=75):
    """Create a snapshot of the volume. The outcome's value is its id."""

    name: str
    series: str = ""
    lifetime_s: int = 0  # 0: it does not expire


class DeleteSnapshot(msgspec.Struct, frozen=True, array_like=True, tag=76):
    """Delete a snapshot. DropSavedRows then frees what only it has held."""

    id: LogIndex


class DropSavedRows(msgspec.Struct, frozen=True, array_like=True, tag=77):
    """Remove those of the given saved rows that no snapshot contains."""

    keys: tuple[bytes, ...]
    completes: LogIndex = LogIndex(0)  # nothing remains of the snapshots that were deleted up to this index


class ReviewSavedRows(DropSavedRows, frozen=True, array_like=True, tag=191):
    """Like DropSavedRows, with keys of table o or 6, and index the rows that remain. Requires BOUNDED_COMMANDS."""

    scanned: LogIndex = LogIndex(0)  # every row that table o had at this index has been reviewed


SnapshotOperation: TypeAlias = CreateSnapshot | DeleteSnapshot | DropSavedRows | ReviewSavedRows
