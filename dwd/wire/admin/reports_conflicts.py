"""Responses of the conflict commands."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.admin.reports import ByteCount, Report, UnixTime

ConflictKindName: TypeAlias = Literal["name", "content", "removal", "branch"]


class ConflictVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One of the two files of a conflict."""

    path: str
    size: ByteCount
    modified: UnixTime
    uid: int
    inode: int


class ConflictRow(msgspec.Struct, frozen=True, kw_only=True):
    """A conflict between concurrent changes in two regions."""

    id: str
    kind: ConflictKindName  # name: same name; content: same file; removal: removed in one, written in the other
    # For kind "branch", `kept` is a directory on one node with changes that `loser` had and the primary `region` lacks.
    time: UnixTime  # time of the later change
    region: str  # the region that made the later change
    loser: str  # the region whose version was kept as a conflict copy
    kept: ConflictVersion
    winner: ConflictVersion | None  # the version that has the original name; None if it no longer exists


class ConflictClock(msgspec.Struct, frozen=True, kw_only=True):
    """The timestamp and version vector of a conflicting change.

    Fields are None if they were discarded after all regions had seen the change.
    """

    time_ns: int | None  # since 1970, by the region's hybrid logical clock
    region: str
    index: int | None  # index in that region's log
    seen: tuple[str, ...] | None  # "REGION:INDEX": how far its region had applied each region's changes


class ConflictBranch(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a conflict of kind `branch`, with advice on resolving it."""

    id: str
    node: int  # the node whose data directory holds the branch
    files: tuple[str, ...]
    more: bool  # the file list is truncated
    advice: str


class ConflictListReport(Report, frozen=True, kw_only=True):
    """The unresolved conflicts."""

    conflicts: tuple[ConflictRow, ...]
    more: bool  # more conflicts follow these
    lost_updates: int  # versions that were discarded; 0 unless the policy is last writer wins
    branches: tuple[ConflictBranch, ...] = ()
    warning: str = ""  # set if the list of branches may be incomplete


class ConflictReport(Report, frozen=True, kw_only=True):
    """One conflict."""

    conflict: ConflictRow
    earlier: ConflictClock | None = None  # None if no longer known
    later: ConflictClock | None = None
    branch: ConflictBranch | None = None


class ConflictDiffReport(Report, frozen=True, kw_only=True):
    """The differences between the two files of a conflict."""

    id: str
    differ_at: int | None  # offset of the first differing byte; None if the files are identical
    lines: tuple[str, ...]  # a unified diff, if both files are short text files


class ConflictResolveReport(Report, frozen=True, kw_only=True):
    """The result of resolving a conflict or, with `dry_run`, the predicted result."""

    id: str
    path: str  # the file that now has the original name
    removed: str = ""  # the path of a file that was removed
    dry_run: bool = False
