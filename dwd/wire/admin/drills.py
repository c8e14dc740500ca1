"""Admin commands for recovery drills and runbooks."""

import re
from typing import Annotated, Final, Literal, TypeAlias, get_args
from urllib.parse import unquote

import msgspec

from dwd.model.buckets import bucket_url, is_url
from dwd.model.database_url import database_url
from dwd.model.errors import BadConfig, Refusal
from dwd.model.quantities import parse_duration
from dwd.wire.admin.command import (
    AdminCommand,
    AnyAdminCommand,
    AuditClass,
    PathKind,
    Permission,
    Request,
    Scheduling,
    argument,
    option,
)
from dwd.wire.admin.keys import KeyCommand, KeyFile
from dwd.wire.admin.reports import ByteCount, Report, Seconds, UnixTime

Scenario: TypeAlias = Literal["brick", "node", "quorum", "site", "region", "takeover", "bucket"]
DrillOutcome: TypeAlias = Literal["passed", "scratch-only", "failed"]
StepState: TypeAlias = Literal["pending", "planned", "running", "done", "skipped", "failed"]
RunState: TypeAlias = Literal["planned", "running", "succeeded", "failed", "interrupted"]

SCENARIOS: Final[tuple[Scenario, ...]] = get_args(Scenario)
BUCKET_SCENARIOS: Final = frozenset({"takeover", "bucket"})  # their scratch copy is in a bucket
_PASSWORD: Final = re.compile(r"://[^/@]*:[^/]*@|[?&](ssl)?password=")


class StepRow(msgspec.Struct, frozen=True, kw_only=True):
    """One step of a runbook's run."""

    step: str
    state: StepState = "pending"
    destructive: bool = False
    seconds: Seconds | None = None
    command: str  # with secrets masked
    detail: str = ""


class DrillRunRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd drill run`."""

    scenario: Annotated[str, argument("brick, node, quorum, site, region, takeover (PostgreSQL) or bucket")]
    backup: Annotated[
        str, option("take the copy from the backups in this target (default: from the running volume)", PathKind.TARGET)
    ] = ""
    key: Annotated[str, option("accept only these signers of backups: a file or a fingerprint", PathKind.TARGET)] = ""
    scratch: Annotated[str, option("where to put the copy (default: $TMPDIR or /var/tmp)", PathKind.FOLDER)] = ""
    bucket: Annotated[
        str, option("for takeover and bucket: the s3:// URL below which to put the copy (default: beside the volume)")
    ] = ""
    database: Annotated[
        str, option("for takeover: a PostgreSQL URL without a password (default: the volume's database)")
    ] = ""
    rpo: Annotated[str, option("the longest acceptable period of lost writes, such as 0 or 26h")] = ""
    rto: Annotated[str, option("the longest acceptable time until reads and writes work, such as 15m")] = ""
    strict: Annotated[bool, option("also fail if the real volume would not survive the scenario")] = False
    key_file: KeyFile = None
    key_command: KeyCommand = None

    @property
    def lost(self) -> Scenario:
        """The scenario. Raises Refusal."""
        for scenario in SCENARIOS:
            if self.scenario.lower() in {scenario, f"{scenario}-loss"}:
                return scenario
        raise Refusal(f"there is no scenario {self.scenario!r}; choose one of: {', '.join(SCENARIOS)}")

    @property
    def targets_s(self) -> tuple[float | None, float | None]:
        """The targets for RPO and RTO, each None if it is not set. Raises Refusal."""
        return _target_s(self.rpo), _target_s(self.rto)

    def check_repeatable(self) -> None:
        """Refuse invalid arguments."""
        _ = self.lost, self.targets_s
        if self.backup == "-":
            raise Refusal("a drill reads the backup twice, so it cannot come from standard input; save it as a file")
        if self.key and not self.backup:
            raise Refusal("--key applies only with --backup")
        if self.bucket:
            if self.lost not in BUCKET_SCENARIOS:
                raise Refusal("--bucket applies only to the takeover and bucket drills")
            if not is_url(self.bucket):
                raise Refusal("--bucket must have the form s3://BUCKET/PREFIX")
            bucket_url(self.bucket)
        if self.database:
            if self.lost != "takeover":
                raise Refusal("--database applies only to the takeover drill")
            _check_database(self.database)


def _check_database(url: str) -> None:
    malformed = Refusal("--database must have the form postgresql://USER@HOST:PORT/DATABASE")
    try:
        is_valid = database_url(url) == url and is_url(url)
    except BadConfig:
        raise malformed from None
    if not is_valid:
        raise malformed
    if _PASSWORD.search(url) or _PASSWORD.search(unquote(url)):
        raise Refusal("--database is stored and shown, so give the password in ~/.pgpass or PGPASSWORD instead")


def _target_s(text: str) -> float | None:
    if not text:
        return None
    return 0.0 if text in {"0", "0s"} else float(parse_duration(text))


class Validation(msgspec.Struct, frozen=True, kw_only=True):
    """The comparison of the recovered volume with the copy that the drill began with."""

    valid: bool
    entries: int  # directory entries, with the attributes of their files
    data_bytes: ByteCount
    differences: int
    fsck_errors: int


class DrillReport(Report, frozen=True, kw_only=True):
    """The result of a drill. The measurements are those of the scratch deployment."""

    id: str
    scenario: Scenario
    outcome: DrillOutcome  # scratch-only: the scratch deployment recovered, but `volume_risks` is not empty
    started: UnixTime
    seconds: Seconds = 0.0
    copy_of: str = ""
    scratch_layout: str = ""
    failure: str = ""
    rpo_seconds: Seconds | None = None
    volume_rpo_seconds: Seconds | None = None  # the real volume's lag or checkpoint age; `rpo_seconds` is no lower
    rpo_target_seconds: Seconds | None = None
    rto_seconds: Seconds | None = None
    rto_target_seconds: Seconds | None = None
    recovery_seconds: Seconds | None = None  # from the failure to the end of the runbook
    writes_acknowledged: int = 0
    writes_lost: int = 0
    validation: Validation | None = None
    steps: tuple[StepRow, ...] = ()
    volume_risks: tuple[str, ...] = ()  # why the result may not hold for the real volume
    problems: tuple[str, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether the drill recovered valid data within its targets."""
        return not self.problems


class DrillListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd drill ls`."""


class DrillRow(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one drill."""

    id: str
    scenario: Scenario
    outcome: DrillOutcome
    started: UnixTime
    rpo_seconds: Seconds | None
    rto_seconds: Seconds | None
    problem: str  # the first problem or risk


class DrillListReport(Report, frozen=True, kw_only=True):
    """The drills that ran on this node, oldest first."""

    drills: tuple[DrillRow, ...]
    scenarios: tuple[Scenario, ...] = SCENARIOS[:4]  # earlier clients reject the others, so the client adds them
    warnings: tuple[str, ...] = ()


class DrillReportRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd drill report`."""

    id: Annotated[str, argument("a drill's id, or a scenario for its latest drill (default: the latest drill)")] = ""


class RunbookListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd runbook ls`."""


class RunbookRow(msgspec.Struct, frozen=True, kw_only=True):
    """One runbook."""

    name: str
    shipped: bool
    steps: int
    parameters: tuple[str, ...]  # optional ones in brackets
    summary: str
    problem: str = ""  # why the file is invalid


class RunbookListReport(Report, frozen=True, kw_only=True):
    """The shipped runbooks and those in the data directory."""

    runbooks: tuple[RunbookRow, ...]

    @property
    def clean(self) -> bool:
        """Whether every runbook is valid."""
        return not any(row.problem for row in self.runbooks)


class RunbookRunRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd runbook run`. Only the runbook tells whether confirmation is needed, so `yes` is a field."""

    runbook: Annotated[str, argument("a name from `dwd runbook ls`, or the path of a .toml file")]
    set: Annotated[tuple[str, ...], option("a parameter, as NAME=VALUE; repeatable")] = ()
    dry_run: Annotated[bool, option("show the commands, and run only the checks that precede the first change")] = False
    resume: Annotated[bool, option("continue the runbook's latest run at its first unfinished step")] = False
    yes: Annotated[bool, option("do not ask for confirmation of destructive steps")] = False

    @property
    def is_path(self) -> bool:
        """Whether the runbook is given as a file instead of by name."""
        return "/" in self.runbook or self.runbook.lower().endswith(".toml")

    def check_repeatable(self) -> None:
        """Refuse --resume and a relative path."""
        if self.resume:
            raise Refusal("--resume can succeed only once; schedule the runbook without it")
        if self.is_path and not self.runbook.startswith("/"):
            raise Refusal("a scheduled runbook needs a name or an absolute path")


class RunbookRunReport(Report, frozen=True, kw_only=True):
    """One run of a runbook."""

    id: str  # empty in a dry run
    runbook: str
    state: RunState
    dry_run: bool = False
    started: UnixTime
    resumed: int = 0
    parameters: tuple[str, ...]  # NAME=VALUE, without secrets
    steps: tuple[StepRow, ...]
    problems: tuple[str, ...] = ()

    @property
    def clean(self) -> bool:
        """Whether no step has failed."""
        return not self.problems


class RunbookHistoryRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd runbook history`."""

    runbook: Annotated[str, argument("show only this runbook's runs, or the run with this id and its steps")] = ""


class RunRow(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of one run."""

    id: str
    runbook: str
    state: RunState
    started: UnixTime
    steps_done: int
    steps: int
    problem: str


class RunbookHistoryReport(Report, frozen=True, kw_only=True):
    """The runs in this data directory, oldest first."""

    runs: tuple[RunRow, ...]
    latest: RunbookRunReport | None  # the last of `runs`, in full
    warnings: tuple[str, ...] = ()


DRILL_RUN: Final = AdminCommand(
    "drill run", "rehearse a failure and its recovery on a scratch copy; exit code 1 if the drill fails",
    DrillRunRequest, DrillReport, Permission.OWN, AuditClass.CHANGE, streams=True, scheduling=Scheduling.ON_NODE,
)  # fmt: skip
DRILL_LS: Final = AdminCommand(
    "drill ls", "list the drills that ran on this node; needs no daemon",
    DrillListRequest, DrillListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
DRILL_REPORT: Final = AdminCommand(
    "drill report", "show the report of a drill; exit code 1 if it failed; needs no daemon",
    DrillReportRequest, DrillReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
RUNBOOK_LS: Final = AdminCommand(
    "runbook ls", "list and validate the runbooks; needs no daemon",
    RunbookListRequest, RunbookListReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip
RUNBOOK_RUN: Final = AdminCommand(
    "runbook run", "execute the steps of a runbook; exit code 1 if one fails; needs no daemon",
    RunbookRunRequest, RunbookRunReport, Permission.OWN, AuditClass.CHANGE, scheduling=Scheduling.ON_NODE,
)  # fmt: skip
RUNBOOK_HISTORY: Final = AdminCommand(
    "runbook history", "list the runs of runbooks in this data directory; needs no daemon",
    RunbookHistoryRequest, RunbookHistoryReport, Permission.OWN, AuditClass.READ,
)  # fmt: skip

COMMANDS: Final[tuple[AnyAdminCommand, ...]] = (
    *(DRILL_RUN, DRILL_LS, DRILL_REPORT, RUNBOOK_LS, RUNBOOK_RUN, RUNBOOK_HISTORY),
)
