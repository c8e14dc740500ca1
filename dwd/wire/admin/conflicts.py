"""Admin commands for conflicts, which arise when two regions change the same item concurrently."""

from typing import Annotated, Final, Literal

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, argument, option
from dwd.wire.admin.reports_conflicts import (
    ConflictDiffReport,
    ConflictListReport,
    ConflictReport,
    ConflictResolveReport,
)

_ID: Final = "the conflict id, as shown by `dwd conflict ls`"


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
)  # fmt: skip
CONFLICT_SHOW: Final = AdminCommand(
    "conflict show", "show a conflict: both files, their origins and when it occurred",
    ConflictShowRequest, ConflictReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
CONFLICT_DIFF: Final = AdminCommand(
    "conflict diff", "show the differences between the two files of a conflict",
    ConflictDiffRequest, ConflictDiffReport, Permission.OPERATE, AuditClass.READ,
)  # fmt: skip
CONFLICT_RESOLVE: Final = AdminCommand(
    "conflict resolve", "resolve a conflict by keeping one file, keeping both, or substituting a third",
    ConflictResolveRequest, ConflictResolveReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
