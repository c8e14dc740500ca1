"""What the verbs about conflicts answer."""

from typing import Literal, TypeAlias

import msgspec

from dwd.wire.reports import ByteCount, Report, UnixTime

ConflictKindName: TypeAlias = Literal["name", "content", "removal", "branch"]


class ConflictVersion(msgspec.Struct, frozen=True, kw_only=True):
    """One of the two files of a conflict."""

    path: str
    size: ByteCount
    modified: UnixTime
    uid: int
    inode: int


class ConflictRow(msgspec.Struct, frozen=True, kw_only=True):
    """A conflict: two regions changed the same, and neither knew of the other."""

    id: str
    kind: ConflictKindName  # two things of one name; two contents of one file; removed here, written to there; or
    # a branch: `kept` is a folder of a node, with what `loser` had and `region`, its home, has not
    time: UnixTime  # of the later change
    region: str  # that made it
    loser: str  # the region whose file was kept beside the other
    kept: ConflictVersion
    winner: ConflictVersion | None  # what has the name; none: nothing else is left


class ConflictClock(msgspec.Struct, frozen=True, kw_only=True):
    """The stamp of one of the two changes, and its version vector. None: that was forgotten when all had seen it."""

    time_ns: int | None  # since 1970, by the hybrid logical clock of its region
    region: str
    index: int | None  # in the log of that region
    seen: tuple[str, ...] | None  # "REGION:INDEX": how far its region had the changes of each


class ConflictBranch(msgspec.Struct, frozen=True, kw_only=True):
    """What is in a conflict of kind `branch`, and what to do about it."""

    id: str
    node: int  # whose data folder has it
    files: tuple[str, ...]
    more: bool  # it has others, too
    advice: str


class ConflictListReport(Report, frozen=True, kw_only=True):
    """Conflicts that nobody has resolved yet."""

    conflicts: tuple[ConflictRow, ...]
    more: bool  # there are others behind these
    lost_updates: int  # versions that are in no file: none, unless the last write wins
    branches: tuple[ConflictBranch, ...] = ()
    warning: str = ""  # there may be other branches


class ConflictReport(Report, frozen=True, kw_only=True):
    """One conflict."""

    conflict: ConflictRow
    earlier: ConflictClock | None = None  # none: nothing is known of it any more
    later: ConflictClock | None = None
    branch: ConflictBranch | None = None


class ConflictDiffReport(Report, frozen=True, kw_only=True):
    """How the two files of a conflict differ."""

    id: str
    differ_at: int | None  # the first byte that is not the same in both; none: they are the same
    lines: tuple[str, ...]  # as `diff -u` has them, if both are text and not long


class ConflictResolveReport(Report, frozen=True, kw_only=True):
    """What became of it, or (dry_run) would."""

    id: str
    path: str  # what has the name now
    removed: str = ""  # the path of a file that was removed
    dry_run: bool = False
