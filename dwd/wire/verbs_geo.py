"""The verbs about realms: which region is the home of a directory, and how changes of it are taken."""

from typing import Annotated, Final, Literal

from dwd.wire.reports_regions import GeoLevelName, GeoModeName, PromoteReport, RealmListReport, RealmReport
from dwd.wire.verb import AuditClass, PathKind, Permission, Request, Verb, argument, option

_PATH: Final = "a directory, with all below it; / is the volume"


class PromoteRequest(Request, frozen=True, kw_only=True):
    """Ask that this region takes over."""

    region: Annotated[str, argument("this region, by name or id, to be sure that it is the one that was meant")] = ""
    path: Annotated[str, option("only this directory and all below it; everything unless given", PathKind.VOLUME)] = ""
    force: Annotated[bool, option("also what fails over by itself, lacks what was acknowledged, or is a mixture")] = (
        False
    )
    dry_run: Annotated[bool, option("say what it would take over, or why not, and do nothing")] = False


class GeoListRequest(Request, frozen=True, kw_only=True):
    """Ask which realms there are."""


class GeoModeRequest(Request, frozen=True, kw_only=True):
    """Ask who takes changes of a directory, or say it for it and all below it."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    mode: Annotated[
        GeoModeName | None, argument("home: only its home; active-active: every region; nothing: only say how it is")
    ] = None


class GeoLevelRequest(Request, frozen=True, kw_only=True):
    """Ask where a change must be before it is acknowledged, or say it for a directory and all below it."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    level: Annotated[
        GeoLevelName | None,
        argument("eventual, local: here; quorum: in most regions; strong: in all; nothing: only say how it is"),
    ] = None


class GeoWritesRequest(Request, frozen=True, kw_only=True):
    """Ask what becomes of a change in a region that is not the home, or say it for a directory and all below it."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    elsewhere: Annotated[
        Literal["refuse", "forward"] | None, argument("forward: it is sent to the home; nothing: only say how it is")
    ] = None


class GeoFailoverRequest(Request, frozen=True, kw_only=True):
    """Ask whether a directory gets another home by itself, or say it for it and all below it."""

    path: Annotated[str, argument(_PATH, PathKind.VOLUME)]
    automatic: Annotated[
        Literal["on", "off"] | None,
        argument("on: when most regions have lost its home, one takes its place; nothing: only say how it is"),
    ] = None


REGION_PROMOTE: Final = Verb(
    "region promote", "make this region the home of everything, or of a directory",
    PromoteRequest, PromoteReport, Permission.OWN, AuditClass.CHANGE, streams=True,
)  # fmt: skip
GEO_LS: Final = Verb(
    "geo ls", "every directory with a home, mode or level of its own",
    GeoListRequest, RealmListReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
GEO_MODE: Final = Verb(
    "geo mode", "who takes changes of a directory: its home, or every region",
    GeoModeRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
GEO_LEVEL: Final = Verb(
    "geo level", "in how many regions a change must be before it is acknowledged",
    GeoLevelRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
GEO_WRITES: Final = Verb(
    "geo writes", "what becomes of a change in a region that is not the home: refused, or forwarded",
    GeoWritesRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
GEO_FAILOVER: Final = Verb(
    "geo failover", "whether another region takes the place of a lost home by itself",
    GeoFailoverRequest, RealmReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
