"""Admin commands for conflicts, which arise when two regions change the same item concurrently."""

from typing import Annotated, Final, Literal, TypeAlias

import msgspec

from dwd.wire.admin.command import (
    AdminCommand,
    AuditClass,
    Delegation,
    PathKind,
    Permission,
    Request,
    Routing,
    argument,
    option,
)
from dwd.wire.admin.reports import ByteCount, Report, UnixTime

_ID: Final = "the conflict id, as shown by `dwd conflict ls`"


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


class ConflictListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd conflict ls`."""

    after: Annotated[str, option("list only the conflicts after this conflict id")] = ""


class ConflictShowRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd conflict show`."""

    conflict: Annotated[str, argument(_ID)]


class ConflictDiffRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd conflict diff`."""

    conflict: Annotated[str, argument(_ID)]


class ConflictResolveRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd conflict resolve`. Defaults are not sent, because older leaders reject `dry_run`."""

    conflict: Annotated[str, argument(_ID)]
    keep: Annotated[
        Literal["winner", "loser", "both"] | None,
        option(
            "winner: keep the file that has the original name; loser: replace it with the conflict copy; both: leave "
            "both files as they are"
        ),
    ] = None
    take: Annotated[
        str, option("give this file the original name and delete both conflicting versions", PathKind.VOLUME)
    ] = ""
    dry_run: Annotated[bool, option("show what would be done, without doing it")] = False

    @property
    def endangers(self) -> bool:
        """True when discarding a branch (its id names a node), which may be the only copy of many files."""
        return ":" in self.conflict and self.keep == "winner" and not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, as a phrase that follows the command name in a sentence."""
        return "permanently deletes all files in that branch"


CONFLICT_LS: Final = AdminCommand(
    "conflict ls", "list conflicts between regions, and changes that a former primary region had not replicated",
    ConflictListRequest, ConflictListReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip
CONFLICT_SHOW: Final = AdminCommand(
    "conflict show", "show a conflict: both files, their origins and when it occurred",
    ConflictShowRequest, ConflictReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip
CONFLICT_DIFF: Final = AdminCommand(
    "conflict diff", "show the differences between the two files of a conflict",
    ConflictDiffRequest, ConflictDiffReport, Permission.OPERATE, AuditClass.READ,
    routing=Routing.LEADER, delegation=Delegation.OWNERS,
)  # fmt: skip
CONFLICT_RESOLVE: Final = AdminCommand(
    "conflict resolve", "resolve a conflict by keeping one file, keeping both, or substituting a third",
    ConflictResolveRequest, ConflictResolveReport, Permission.OWN, AuditClass.DESTRUCTIVE,
    routing=Routing.LEADER,
)  # fmt: skip

COMMANDS: Final = (CONFLICT_LS, CONFLICT_SHOW, CONFLICT_DIFF, CONFLICT_RESOLVE)
