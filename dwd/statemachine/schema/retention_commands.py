"""Log commands for retention and legal holds. They require cluster version SECURITY."""

from typing import TypeAlias

import msgspec

from dwd.model.ids import InodeNumber, LogIndex


class SealTarget(msgspec.Struct, frozen=True, array_like=True):
    """An inode and all its directory entries, as (parent, name). They may be omitted if it is sealed or pinned."""

    number: InodeNumber
    entries: tuple[tuple[InodeNumber, bytes], ...] = ()


class Retain(msgspec.Struct, frozen=True, array_like=True, tag=90):
    """Seal inodes until the log time has reached `until` and the retention clock has advanced by `period`.

    Targets that are retained as long already, or whose entries have changed, are skipped. The outcome's value is the
    number of the others.
    """

    targets: tuple[SealTarget, ...]
    until: int  # ns since 1970
    period: int  # ns


class PlaceHold(msgspec.Struct, frozen=True, array_like=True, tag=91):
    """Seal inodes under a named legal hold. The outcome's value is the number that were added to it.

    Targets whose entries have changed, or that have the maximum number of holds, are skipped.
    """

    targets: tuple[SealTarget, ...]
    name: str
    reason: str = ""  # recorded if the hold has none yet


class ReleaseHold(msgspec.Struct, frozen=True, array_like=True, tag=92):
    """Remove inodes from a legal hold. The outcome's value is the number that were in it."""

    numbers: tuple[InodeNumber, ...]
    name: str


class AdvanceRetentionClock(msgspec.Struct, frozen=True, array_like=True, tag=93):
    """Advance the retention clock, and end a bounded number of expired retention periods.

    `elapsed` is monotonic time that the leader has measured since the clock's step at log index `after`. The command is
    refused with ESTALE if there has been another step, so no time counts twice. The outcome's value is its log index.
    """

    after: LogIndex
    elapsed: int  # ns


RetentionOperation: TypeAlias = Retain | PlaceHold | ReleaseHold | AdvanceRetentionClock
