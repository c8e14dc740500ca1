"""The verbs about regions: how a group of them is made, how it grows and shrinks, and how far each is."""

from typing import Annotated, Final

import msgspec

from dwd.wire.reports_cluster import TokenReport
from dwd.wire.reports_regions import RegionListReport, RegionReport
from dwd.wire.verb import AuditClass, Permission, Request, Verb, argument, option

_DRY_RUN: Final = "say what it would do, and do nothing"
_REGION: Final = "the region, by name or id"


class RegionTokenRequest(Request, frozen=True, kw_only=True):
    """Ask for a token with which one region may join."""

    expires: Annotated[float, option("seconds that it is good for; a day unless given")] = 86_400.0
    listen: Annotated[str, option("HOST:PORT, for a node that never listened; chosen unless given")] = ""


class RegionAddRequest(Request, frozen=True, kw_only=True):
    """Ask to join the group of a token."""

    token: Annotated[str, option("what `dwd region token create` printed in the other region")]
    listen: Annotated[str, option("HOST:PORT, for a node that never listened; chosen unless given")] = ""
    witness: Annotated[bool, option("it votes on what counts as done and who is home, and has no data")] = False


class RegionListRequest(Request, frozen=True, kw_only=True):
    """Ask which regions there are."""


class RegionStatusRequest(Request, frozen=True, kw_only=True):
    """Ask how one region is."""

    region: Annotated[str, argument(f"{_REGION}; nothing: all of them")] = ""


class RegionPauseRequest(Request, frozen=True, kw_only=True):
    """Ask to send nothing to a region, and take nothing from it."""

    region: Annotated[str, argument(_REGION)]


class RegionResumeRequest(Request, frozen=True, kw_only=True):
    """Ask to go on with a region that is paused."""

    region: Annotated[str, argument(_REGION)]


class RegionLimitRequest(Request, frozen=True, kw_only=True):
    """Ask that bytes go slower or faster to and from a region."""

    region: Annotated[str, argument(_REGION)]
    rate: Annotated[float, argument("MiB a second, each way, from 0.25 on; 0: no bound")]
    begins: Annotated[str, option("HH:MM (UTC): only from then on, each day")] = msgspec.field(
        default="00:00", name="from"
    )
    ends: Annotated[str, option("HH:MM (UTC): only until then, each day")] = msgspec.field(default="00:00", name="to")


class RegionSyncRequest(Request, frozen=True, kw_only=True):
    """Ask to compare all that a region is the home of with what is here."""

    region: Annotated[str, argument(_REGION)]


class RegionRemoveRequest(Request, frozen=True, kw_only=True):
    """Ask to take a region out of the group for good."""

    region: Annotated[str, argument(_REGION)]
    force: Annotated[bool, option("although it is the home of something, or has changes that are nowhere else")] = False
    dry_run: Annotated[bool, option(_DRY_RUN)] = False

    @property
    def endangers(self) -> bool:
        """Only when safety is waived."""
        return self.force and not self.dry_run


REGION_TOKEN: Final = Verb(
    "region token create", "print a token with which one more region may join; a volume that has none is the first",
    RegionTokenRequest, TokenReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_ADD: Final = Verb(
    "region add", "make this volume, which must be empty, a region of the group that made a token",
    RegionAddRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_LS: Final = Verb(
    "region ls", "every region: state, and how much has not crossed yet, in seconds, bytes and commands",
    RegionListRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
REGION_STATUS: Final = Verb(
    "region status", "one region, as `dwd region ls` shows it",
    RegionStatusRequest, RegionListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
REGION_PAUSE: Final = Verb(
    "region pause", "send nothing to a region, and take nothing from it, until it is resumed",
    RegionPauseRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_RESUME: Final = Verb(
    "region resume", "go on with a region that was paused",
    RegionResumeRequest, RegionReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_LIMIT: Final = Verb(
    "region limit", "how fast bytes may go to and from a region, all day or at some time of it",
    RegionLimitRequest, RegionListReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
REGION_SYNC: Final = Verb(
    "region sync", "fetch from a region whatever is not here as it is there",
    RegionSyncRequest, RegionReport, Permission.OPERATE, AuditClass.CHANGE,
)  # fmt: skip
REGION_REMOVE: Final = Verb(
    "region remove", "take a region out of the group for good; its volume keeps what it has",
    RegionRemoveRequest, RegionReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
