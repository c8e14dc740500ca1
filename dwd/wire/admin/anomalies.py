"""Admin commands for anomaly detection."""

from typing import Annotated, Final, Literal

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, Permission, Request, argument, option
from dwd.wire.admin.reports import Report, UnixTime, WholeSeconds


class SeriesRow(msgspec.Struct, frozen=True, kw_only=True):
    """One series. Its values are per five minutes."""

    series: str
    state: Literal["learning", "normal", "anomalous"]
    observed: float | None
    expected: float | None
    limit: float | None
    unit: str


class PinRow(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot that cannot expire."""

    snapshot: str
    until: UnixTime


class AnomalyReport(Report, frozen=True, kw_only=True):
    """This node's series, and the pinned snapshots."""

    series: tuple[SeriesRow, ...]
    pin_seconds: WholeSeconds
    pins: tuple[PinRow, ...]


class AnomalyStatusRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd anomaly status`."""


class AnomalySetRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd anomaly set`."""

    pin: Annotated[str, option("how long a mass rewrite or deletion pins earlier snapshots, such as 7d; 0 never pins")]


class AnomalyUnpinRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd anomaly unpin`."""

    snapshot: Annotated[str, argument("the snapshot's name")]
    dry_run: Annotated[bool, option("check that the snapshot is pinned, and change nothing")] = False

    @property
    def endangers(self) -> bool:
        """Whether the request needs confirmation."""
        return not self.dry_run

    @property
    def risk(self) -> str:
        """The risk, as a phrase that follows the command name."""
        return "deletes the snapshot if it has expired"


ANOMALY_STATUS: Final = AdminCommand(
    "anomaly status", "show the observed and expected latency, errors, growth, deletes and rewrites",
    AnomalyStatusRequest, AnomalyReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
ANOMALY_SET: Final = AdminCommand(
    "anomaly set", "choose for how long an anomaly pins snapshots",
    AnomalySetRequest, AnomalyReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
ANOMALY_UNPIN: Final = AdminCommand(
    "anomaly unpin", "let a pinned snapshot expire",
    AnomalyUnpinRequest, AnomalyReport, Permission.OWN, AuditClass.DESTRUCTIVE,
)  # fmt: skip
COMMANDS: Final = (ANOMALY_STATUS, ANOMALY_SET, ANOMALY_UNPIN)
