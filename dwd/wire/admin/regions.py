"""Admin commands for creating a group of regions, managing its members and monitoring replication."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.reports_cluster import TokenReport
from dwd.wire.admin.reports_regions import RegionListReport, RegionReport

_DRY_RUN: Final = "show what would be done, without doing it"
_REGION: Final = "region name or id"


class RegionTokenRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region token create`."""

    expires: Annotated[float, option("token lifetime in seconds (default: one day)")] = 86_400.0
    listen: Annotated[
        str, option("HOST:PORT to listen on if this node is not listening yet (default: chosen automatically)")
    ] = ""


class RegionAddRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region add`."""

    token: Annotated[str, option("the token printed by `dwd region token create` in the other region")]
    listen: Annotated[
        str, option("HOST:PORT to listen on if this node is not listening yet (default: chosen automatically)")
    ] = ""
    witness: Annotated[
        bool, option("join as a witness, which counts toward write quorums and failover votes but stores no files")
    ] = False


class RegionListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region ls`."""


class RegionStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region status`."""

    region: Annotated[str, argument(f"{_REGION} (default: all regions)")] = ""


class RegionPauseRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region pause`."""

    region: Annotated[str, argument(_REGION)]


class RegionResumeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region resume`."""

    region: Annotated[str, argument(_REGION)]


class RegionLimitRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region limit`."""

    region: Annotated[str, argument(_REGION)]
    rate: Annotated[float, argument("MiB per second in each direction, at least 0.25; 0 for no limit")]
    begins: Annotated[str, option("start of the daily period in which the limit applies, as HH:MM (UTC)")] = (
        msgspec.field(default="00:00", name="from")
    )
    ends: Annotated[str, option("end of the daily period in which the limit applies, as HH:MM (UTC)")] = msgspec.field(
        default="00:00", name="to"
    )


class RegionSyncRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region sync`."""

    region: Annotated[str, argument(_REGION)]


class RegionRemoveRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd region remove`."""

    region: Annotated[str, argument(_REGION)]
    force: Annotated[
        bool, option("remove the region even if it is a primary or has changes that no other region has")
    ] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """True only if --force overrides the safety checks."""
        return self.force and not self.dry_run


REGION_TOKEN: Final = AdminCommand(
    "region token create", "print a token that lets one region join; a standalone volume becomes the first region",
    RegionTokenRequest, TokenReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_ADD: Final = AdminCommand(
    "region add", "join this volume, which must be empty, to a group of regions using a token",
    RegionAddRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_LS: Final = AdminCommand(
    "region ls", "list regions with their state and replication lag in seconds, bytes and commands",
    RegionListRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
REGION_STATUS: Final = AdminCommand(
    "region status", "show one region in the format of `dwd region ls`",
    RegionStatusRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
REGION_PAUSE: Final = AdminCommand(
    "region pause", "pause replication to and from a region",
    RegionPauseRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_RESUME: Final = AdminCommand(
    "region resume", "resume replication with a paused region",
    RegionResumeRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_LIMIT: Final = AdminCommand(
    "region limit", "limit the replication bandwidth to and from a region, all day or for a daily period",
    RegionLimitRequest, RegionListReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_SYNC: Final = AdminCommand(
    "region sync", "compare with a remote region and resync any differences",
    RegionSyncRequest, RegionReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
REGION_REMOVE: Final = AdminCommand(
    "region remove", "permanently remove a region from the group; its volume keeps its data",
    RegionRemoveRequest, RegionReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
