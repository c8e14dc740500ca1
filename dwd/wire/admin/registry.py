"""The registry of admin commands, which drives the admin socket, the command line, REST and the docs.

To add a command, define its request here or in the module for its command group, define its response, add it to VERBS,
and add a handler in dwd.gateways.admin.handlers.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Annotated, Final

from dwd.model.invariants import invariant
from dwd.wire.admin.bricks import (
    BRICK_ADD,
    BRICK_BALANCE,
    BRICK_DRAIN,
    BRICK_LS,
    BRICK_REMOVE,
    BRICK_REPLACE,
    BRICK_WEIGH,
)
from dwd.wire.admin.ca import CA_ROTATE, CA_STATUS
from dwd.wire.admin.cluster import (
    INIT,
    JOIN,
    NODE_DRAIN,
    NODE_LS,
    NODE_OK_TO_STOP,
    NODE_REMOVE,
    NODE_TRANSFER,
    NODE_UNDRAIN,
    READ_LEVEL,
    TOKEN_CREATE,
)
from dwd.wire.admin.command import AdminCommand, AnyAdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.conflicts import CONFLICT_DIFF, CONFLICT_LS, CONFLICT_RESOLVE, CONFLICT_SHOW
from dwd.wire.admin.debug import DEBUG_BUNDLE
from dwd.wire.admin.geo import GEO_FAILOVER, GEO_LEVEL, GEO_LS, GEO_MODE, GEO_WRITES, REGION_PROMOTE
from dwd.wire.admin.health import HEALTH, HEALTH_DETAIL, HEALTH_MUTE, HEALTH_UNMUTE
from dwd.wire.admin.metrics import METRICS_CERTIFICATE, METRICS_SHOW, METRICS_WRITE
from dwd.wire.admin.overview import DELAYS, TOP, UI
from dwd.wire.admin.protection import HEAL_SET, HEAL_STATUS, PROTECT, SCRUB_START, SCRUB_STATUS, WHAT_IF_LOSE, WHERE
from dwd.wire.admin.regions import (
    REGION_ADD,
    REGION_LIMIT,
    REGION_LS,
    REGION_PAUSE,
    REGION_REMOVE,
    REGION_RESUME,
    REGION_STATUS,
    REGION_SYNC,
    REGION_TOKEN,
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


class FsckRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd fsck`."""

    metadata_only: Annotated[bool, option("check that every shard exists, but do not read its data")] = False


class VolumeShowRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd volume show`."""


STATUS: Final = AdminCommand(
    "status", "show the status of the daemon, bricks, mounts, capacity and log",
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
    FsckRequest, FsckReport, Permission.OPERATE, AuditClass.READ, streams=True,
)  # fmt: skip
VOLUME_SHOW: Final = AdminCommand(
    "volume show", "show the volume's id, protection mode and format versions",
    VolumeShowRequest, VolumeReport, Permission.OBSERVE, AuditClass.READ,
)  # fmt: skip


def _registry(*verbs: AnyAdminCommand) -> Mapping[str, AnyAdminCommand]:
    named = {verb.name: verb for verb in verbs}
    invariant(len(named) == len(verbs), "V1", "duplicate admin command name")
    return MappingProxyType(named)


VERBS: Final = _registry(
    STATUS, STATISTICS, VERSION, STOP, CONFIG_CHECK, FSCK, VOLUME_SHOW,
    BRICK_LS, BRICK_ADD, BRICK_DRAIN, BRICK_REPLACE, BRICK_REMOVE, BRICK_WEIGH, BRICK_BALANCE,
    PROTECT, WHERE, WHAT_IF_LOSE, SCRUB_START, SCRUB_STATUS, HEAL_STATUS, HEAL_SET,
    INIT, JOIN, TOKEN_CREATE, NODE_LS, NODE_DRAIN, NODE_UNDRAIN, NODE_REMOVE, NODE_TRANSFER, NODE_OK_TO_STOP,
    READ_LEVEL, CA_ROTATE, CA_STATUS,
    REGION_TOKEN, REGION_ADD, REGION_LS, REGION_STATUS, REGION_PAUSE, REGION_RESUME, REGION_REMOVE,
    REGION_LIMIT, REGION_SYNC, REGION_PROMOTE, GEO_LS, GEO_MODE, GEO_LEVEL, GEO_WRITES, GEO_FAILOVER,
    CONFLICT_LS, CONFLICT_SHOW, CONFLICT_DIFF, CONFLICT_RESOLVE,
    HEALTH, HEALTH_DETAIL, HEALTH_MUTE, HEALTH_UNMUTE, METRICS_SHOW, METRICS_WRITE, TOP, DELAYS, UI,
    METRICS_CERTIFICATE, DEBUG_BUNDLE,
)  # fmt: skip
