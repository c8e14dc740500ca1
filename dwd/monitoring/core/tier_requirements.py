"""What each tier requires of a deployment."""

from collections.abc import Iterator, Sequence
from typing import Final

import attrs

from dwd.model.protection import Protection
from dwd.model.tiers import Tier, choose_policy
from dwd.wire.admin.drills import DrillRow
from dwd.wire.admin.schedules import JobRow
from dwd.wire.admin.tiers import MissingRow, TierReport


@attrs.frozen(kw_only=True)
class Deployment:
    """The facts that the requirements concern."""

    now: float
    protection: Protection  # of the root directory
    bricks: int | None  # None: the data is in a bucket, which has its own redundancy
    nodes: int  # that store data, or that stand by for a volume in PostgreSQL
    racks: int
    has_second_region: bool
    wants_second_region: bool  # because of its availability level
    jobs: Sequence[JobRow]
    drills: Sequence[DrillRow]  # oldest first
    receivers: int
    is_encrypted: bool
    monitored_tiers: frozenset[Tier]  # those whose objectives, or stricter ones, raise findings


@attrs.frozen
class _Requirements:
    nodes: int
    snapshot_hours: int
    backup_hours: int
    drill_days: int = 0
    racks: int = 0


_TIERS: Final = {
    Tier.INDIVIDUAL: _Requirements(1, 24, 168),
    Tier.SMB: _Requirements(1, 24, 24, 365),
    Tier.ENTERPRISE: _Requirements(3, 1, 24, 90),
    Tier.HIGH_STAKES: _Requirements(3, 1, 24, 30),
    Tier.HYPERSCALE: _Requirements(5, 1, 24, 90, racks=5),
}


def check(tier: Tier, deployment: Deployment) -> TierReport:
    """Compare a deployment with a tier."""
    rows = [*_storage(tier, deployment), *_operation(tier, deployment)]
    return TierReport(
        tier=tier.value,
        met=tuple(name for name, problem, _ in rows if not problem),
        missing=tuple(MissingRow(requirement=name, problem=text, remedy=remedy) for name, text, remedy in rows if text),
    )


def _storage(tier: Tier, deployment: Deployment) -> Iterator[tuple[str, str, str]]:
    """Yield each requirement's name, its problem or an empty string, and its remedy."""
    wanted, mode, actual = _TIERS[tier], choose_policy(tier).protection, deployment.protection
    if deployment.bricks is not None:
        is_weaker = actual.m < mode.m or actual.m * mode.k < mode.m * actual.k
        problem = f"the mode is {actual.name}" if is_weaker else ""
        yield "protection", problem, f"dwd protect / {mode.k}+{mode.m}"
        yield "bricks", _shortage(deployment.bricks, (mode if is_weaker else actual).width), "dwd brick add DIR"
    yield "nodes", _shortage(deployment.nodes, wanted.nodes), "dwd token create; dwd join --token TOKEN"
    if wanted.racks:
        yield "racks", _shortage(deployment.racks, wanted.racks), "dwd token create; dwd join --rack NAME"
    if tier is Tier.HIGH_STAKES or deployment.wants_second_region:
        problem = "" if deployment.has_second_region else "no active region has a copy"
        yield "second region", problem, "dwd region token create; dwd region add --token TOKEN"
    if wanted.nodes > 1:
        problem = "" if deployment.is_encrypted else "the volume is not encrypted"
        yield "encryption", problem, "dwd backup restore TARGET --data NEW --key-file KEY"


def _operation(tier: Tier, deployment: Deployment) -> Iterator[tuple[str, str, str]]:
    wanted = _TIERS[tier]
    yield _job("snapshots", "snapshot create", "auto --keep 24", wanted.snapshot_hours, deployment.jobs)
    yield _job("backups", "backup create", "TARGET", wanted.backup_hours, deployment.jobs)
    if wanted.drill_days:
        yield "drills", *_drills(deployment, wanted.drill_days)
        yield "alert receivers", _shortage(deployment.receivers, 1), "dwd alert receiver add NAME URL"
    if wanted.nodes > 1:
        problem = "" if tier in deployment.monitored_tiers else "they are lower, or raise no findings"
        yield "objectives", problem, f"dwd slo set --tier {tier}"


def _shortage(count: int, wanted: int) -> str:
    return f"{count} of {wanted}" if count < wanted else ""


def _job(name: str, command: str, arguments: str, hours: int, jobs: Sequence[JobRow]) -> tuple[str, str, str]:
    found = [job for job in jobs if job.command.removeprefix("dwd ").startswith(command) and job.every <= 3600 * hours]
    if not found:
        remedy = f"dwd schedule add {name} --every {hours}h --replace -- {command} {arguments}"
        return name, f"no job runs every {hours} h", remedy
    if any(job.last_success and not job.problem for job in found):
        return name, "", ""
    return name, found[0].problem or "the job has not run yet", f"dwd schedule run {found[0].name}"


def _drills(deployment: Deployment, days: int) -> tuple[str, str]:
    remedy = "dwd drill run site --backup TARGET"
    latest = {drill.scenario: drill for drill in deployment.drills if deployment.now - drill.started <= days * 86_400}
    if failed := [scenario for scenario, drill in latest.items() if drill.outcome == "failed"]:
        return f"the latest {failed[0]} drill failed", remedy if failed[0] == "site" else f"dwd drill run {failed[0]}"
    if "site" not in latest:
        return f"no site drill ran on this node in {days} days", remedy
    return "" if latest["site"].outcome == "passed" else latest["site"].problem or "the site drill did not pass", remedy
