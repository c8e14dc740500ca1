"""Admin commands for realms: a directory's primary region and its replication settings."""

from typing import Annotated, Final, Literal

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, Routing, argument, option
from dwd.wire.admin.regions import GeoLevelName, GeoModeName, PromoteReport, RealmListReport, RealmReport

_PATH: Final = "a directory tree; / is the whole volume"


class PromoteRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd region promote`."""

    region: Annotated[
        str, argument("name or id of the local region, as a check that you are promoting the intended one")
    ] = ""
    path: Annotated[str, option("promote only for this directory tree (default: everything)", PathKind.VOLUME)] = ""
    force: Annotated[
        bool,
        option(
            "promote even if automatic failover is on, acknowledged changes are missing, or a full resync is incomplete"
        ),
    ] = False
    dry_run: Annotated[bool, option("show what would be taken over, or why it cannot be, without doing it")] = False
    planned: Annotated[bool, option("refuse unless the current primary hands over all its changes")] = False


class GeoListRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd geo ls`."""


class GeoModeRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd geo mode`."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    mode: Annotated[
        GeoModeName | None,
        argument(
            "home: only the primary region accepts writes; active-active: every region does; omit to show the "
            "current mode"
        ),
    ] = None


class GeoLevelRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd geo level`."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    level: Annotated[
        GeoLevelName | None,
        argument(
            "acknowledge a write once it is in this region (eventual, local), a majority of regions (quorum) or all "
            "regions (strong); omit to show the current level"
        ),
    ] = None


class GeoWritesRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd geo writes`."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    elsewhere: Annotated[
        Literal["refuse", "forward"] | None,
        argument("forward: send writes to the primary region; refuse: reject them; omit to show the current setting"),
    ] = None


class GeoFailoverRequest(Request, frozen=True, kw_only=True, omit_defaults=True):
    """Arguments of `dwd geo failover`."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    automatic: Annotated[
        Literal["on", "off"] | None,
        argument(
            "on: another region takes over when a majority of regions cannot reach the primary; off: promote "
            "manually; omit to show the current setting"
        ),
    ] = None
    degraded_writes: Annotated[
        Literal["allow", "refuse"] | None,
        option(
            "with two data regions and a witness, whether to acknowledge large writes that only the primary has while "
            "the other is down or lagging (initially refuse)"
        ),
    ] = None


REGION_PROMOTE: Final = AdminCommand(
    "region promote", "make this region the primary for the whole volume or for a directory",
    PromoteRequest, PromoteReport, Permission.OWN, AuditClass.CHANGE, streams=True,
    routing=Routing.LEADER,
)  # fmt: skip
GEO_LS: Final = AdminCommand(
    "geo ls", "list the directories that have their own primary region, mode or level",
    GeoListRequest, RealmListReport, Permission.OBSERVE, AuditClass.NONE,
    routing=Routing.LEADER,
)  # fmt: skip
GEO_MODE: Final = AdminCommand(
    "geo mode", "show or set which regions accept writes to a directory: the primary only, or all. Setting it "
    "prevents renaming or removing the directory while the volume has regions",
    GeoModeRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
GEO_LEVEL: Final = AdminCommand(
    "geo level", "show or set how many regions must have a write before it is acknowledged",
    GeoLevelRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
GEO_WRITES: Final = AdminCommand(
    "geo writes", "show or set whether writes outside the primary region are refused or forwarded",
    GeoWritesRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip
GEO_FAILOVER: Final = AdminCommand(
    "geo failover", "show or set automatic failover to another region when the primary is lost",
    GeoFailoverRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
    routing=Routing.LEADER,
)  # fmt: skip

COMMANDS: Final = (REGION_PROMOTE, GEO_LS, GEO_MODE, GEO_LEVEL, GEO_WRITES, GEO_FAILOVER)
