"""The verbs about conflicts: what two regions of an active-active directory changed without knowing of each other."""

from typing import Annotated, Final, Literal

from dwd.wire.reports_conflicts import (
    ConflictDiffReport,
    ConflictListReport,
    ConflictReport,
    ConflictResolveReport,
)
from dwd.wire.verb import AuditClass, PathKind, Permission, Request, Verb, argument, option

_ID: Final = "the conflict, as `dwd conflict ls` names it"


class ConflictListRequest(Request, frozen=True, kw_only=True):
    """Ask which conflicts there are."""

    after: Annotated[str, option("only those behind this one, as `dwd conflict ls` names it")] = ""


class ConflictShowRequest(Request, frozen=True, kw_only=True):
    """Ask about one conflict."""

    conflict: Annotated[str, argument(_ID)]


class ConflictDiffRequest(Request, frozen=True, kw_only=True):
    """Ask how its files differ."""

    conflict: Annotated[str, argument(_ID)]


class ConflictResolveRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Ask to end a conflict. What is not said is not sent: a leader of an older version knows no dry run."""

    conflict: Annotated[str, argument(_ID)]
    keep: Annotated[
        Literal["winner", "loser", "both"] | None,
        option("winner: what has the name; loser: what was kept beside it takes the name; both: they stay as they are"),
    ] = None
    take: Annotated[str, option("this file takes the name, and both others are removed", PathKind.VOLUME)] = ""
    dry_run: Annotated[bool, option("say what it would do, and do nothing")] = False

    @property
    def endangers(self) -> bool:
        """Of a branch, whose id names its node: that is the only copy of any number of files."""
        return ":" in self.conflict and self.keep == "winner" and not self.dry_run

    @property
    def risk(self) -> str:
        """What it may cost, behind its name in a sentence."""
        return "deletes all files of that branch for good"


CONFLICT_LS: Final = Verb(
    "conflict ls", "what two regions changed without knowing of each other, and what a replaced home had not shipped",
    ConflictListRequest, ConflictListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
CONFLICT_SHOW: Final = Verb(
    "conflict show", "one conflict: both files, whose they are, and when it happened",
    ConflictShowRequest, ConflictReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
CONFLICT_DIFF: Final = Verb(
    "conflict diff", "how the two files of a conflict differ",
    ConflictDiffRequest, ConflictDiffReport, Permission.OPERATE, AuditClass.READ,
)  # fmt: skip
CONFLICT_RESOLVE: Final = Verb(
    "conflict resolve", "end a conflict: choose a file, keep both, or take a third",
    ConflictResolveRequest, ConflictResolveReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
