"""The registry of admin commands, which drives the admin socket, the command line, REST and the docs.

Each command group exports its own `COMMANDS`; this module defines those that concern the daemon itself. See
docs/development/adding-an-admin-command.md.
"""

from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Annotated, Final

from dwd.model.errors import Refusal
from dwd.model.invariants import invariant
from dwd.wire.admin import (
    alerts,
    anomalies,
    audit,
    backup,
    balance,
    bricks,
    ca,
    catalog,
    cluster,
    compliance,
    conflicts,
    cve,
    debug,
    drills,
    geo,
    health,
    keys,
    locks,
    metrics,
    overview,
    partitions,
    protection,
    quotas,
    recovery,
    regions,
    retention,
    schedules,
    security,
    slo,
    snapshots,
    tiers,
    trash,
    upgrade,
    users,
)
from dwd.wire.admin.command import (
    AdminCommand,
    AnyAdminCommand,
    AuditClass,
    Permission,
    Request,
    Scheduling,
    argument,
    option,
)
from dwd.wire.admin.reports import (
    ConfigReport,
    FsckReport,
    StatisticsReport,
    StatusReport,
    StopReport,
    VersionReport,
    VolumeReport,
)


class StatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd status`."""


class StatisticsRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd statistics`."""

    component: Annotated[str, argument("show only this component, such as log (default: all)")] = ""


class VersionRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd version`."""


class StopRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd stop`."""


class ConfigCheckRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd config check`."""


class FsckRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd fsck`. Defaults are not sent, because an older daemon refuses fields that it lacks."""

    metadata_only: Annotated[bool, option("check that every shard exists, but do not read its data")] = False
    resume: Annotated[bool, option("continue the interrupted check on this node, if there is one")] = False
    check_id: Annotated[str, option("keep the result under this id; with --resume, continue only that check")] = ""


class VolumeShowRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd volume show`."""


STATUS: Final = AdminCommand(
    "status", "summarize the daemon, bricks, mounts and capacity; --wide shows the details",
    StatusRequest, StatusReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
STATISTICS: Final = AdminCommand(
    "statistics", "show internal counters and gauges by component",
    StatisticsRequest, StatisticsReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
VERSION: Final = AdminCommand(
    "version", "show the versions of this program and the running daemon",
    VersionRequest, VersionReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
STOP: Final = AdminCommand(
    "stop", "shut down the daemon cleanly and wait for it to exit",
    StopRequest, StopReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
CONFIG_CHECK: Final = AdminCommand(
    "config check", "validate the settings and the data directory; needs no daemon",
    ConfigCheckRequest, ConfigReport, Permission.OBSERVE, AuditClass.READ,
)  # fmt: skip
FSCK: Final = AdminCommand(
    "fsck", "check every inode, extent, segment and shard; exit code 1 if problems are found",
    FsckRequest, FsckReport, Permission.OPERATE, AuditClass.READ, streams=True, scheduling=Scheduling.ON_LEADER,
)  # fmt: skip
VOLUME_SHOW: Final = AdminCommand(
    "volume show", "show the volume's id, protection mode and format versions",
    VolumeShowRequest, VolumeReport, Permission.OBSERVE, AuditClass.READ,
)  # fmt: skip


def _registry(*commands: AnyAdminCommand) -> Mapping[str, AnyAdminCommand]:
    named = {command.name: command for command in commands}
    invariant(len(named) == len(commands), "V1", "duplicate admin command name")
    return MappingProxyType(named)


_COMMANDS: Final = (STATUS, STATISTICS, VERSION, STOP, CONFIG_CHECK, FSCK, VOLUME_SHOW)
COMMANDS_BY_NAME: Final = _registry(
    *_COMMANDS,
    *bricks.COMMANDS,
    *protection.COMMANDS,
    *cluster.COMMANDS,
    *ca.COMMANDS,
    *upgrade.COMMANDS,
    *locks.COMMANDS,
    *users.COMMANDS,
    *audit.COMMANDS,
    *quotas.COMMANDS,
    *trash.COMMANDS,
    *partitions.COMMANDS,
    *slo.COMMANDS,
    *tiers.COMMANDS,
    *balance.COMMANDS,
    *catalog.COMMANDS,
    *keys.COMMANDS,
    *anomalies.COMMANDS,
    *retention.COMMANDS,
    *compliance.COMMANDS,
    *snapshots.COMMANDS,
    *backup.COMMANDS,
    *recovery.COMMANDS,
    *drills.COMMANDS,
    *cve.COMMANDS,
    *security.COMMANDS,
    *schedules.COMMANDS,
    *regions.COMMANDS,
    *geo.COMMANDS,
    *conflicts.COMMANDS,
    *health.COMMANDS,
    *alerts.COMMANDS,
    *metrics.COMMANDS,
    *overview.COMMANDS,
    *debug.COMMANDS,
)


def schedulable(arguments: Sequence[str]) -> AnyAdminCommand:
    """Return the command with which a job's arguments begin. Raises Refusal if it cannot be scheduled."""
    allowed = [command for command in COMMANDS_BY_NAME.values() if command.scheduling is not Scheduling.NEVER]
    for command in allowed:
        if tuple(arguments[: len(command.words)]) == command.words:
            return command
    raise Refusal(f"this command cannot be scheduled; use one of: {', '.join(command.name for command in allowed)}")
