"""Admin commands for metrics."""

from typing import Annotated, Final

import msgspec

from dwd.wire.admin.command import AdminCommand, AuditClass, PathKind, Permission, Request, argument
from dwd.wire.admin.reports import Report


class MetricsShowRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd metrics show`."""


class SeriesRow(msgspec.Struct, frozen=True, kw_only=True):
    """One series. For a histogram, `value` is the sum and `counts` holds the non-cumulative bucket counts."""

    metric: str
    labels: dict[str, str]
    value: float
    counts: tuple[int, ...] = ()


class MetricsShowReport(Report, frozen=True, kw_only=True):
    """All series. `bounds` holds the histogram bucket bounds in seconds; one unbounded bucket follows."""

    bounds: tuple[float, ...]
    series: tuple[SeriesRow, ...]


class MetricsWriteRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd metrics write`."""

    folder: Annotated[str, argument("output directory; created if it does not exist", PathKind.FOLDER)]


class MetricsWriteReport(Report, frozen=True, kw_only=True):
    """The files that were written."""

    files: tuple[str, ...]


class MetricsCertificateRequest(Request, frozen=True, kw_only=True):
    """Arguments of `dwd metrics certificate`."""

    folder: Annotated[str, argument("output directory; created if it does not exist", PathKind.FOLDER)]


class MetricsCertificateReport(Report, frozen=True, kw_only=True):
    """The certificate files that were written, and their validity period."""

    files: tuple[str, ...]  # the CA certificate, the client certificate and the client key
    server_name: str  # the server name in the nodes' certificates
    days: int


METRICS_CERTIFICATE: Final = AdminCommand(
    "metrics certificate", "write a TLS client certificate for Prometheus to scrape `/metrics`; needs no daemon",
    MetricsCertificateRequest, MetricsCertificateReport, Permission.OWN, AuditClass.CHANGE,
)  # fmt: skip
METRICS_SHOW: Final = AdminCommand(
    "metrics show", "show the current value of every metric, as served at `/metrics`",
    MetricsShowRequest, MetricsShowReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip
METRICS_WRITE: Final = AdminCommand(
    "metrics write", "write the Grafana dashboards and Prometheus alerting rules; needs no daemon",
    MetricsWriteRequest, MetricsWriteReport, Permission.OBSERVE, AuditClass.NONE,
)  # fmt: skip

COMMANDS: Final = (METRICS_SHOW, METRICS_WRITE, METRICS_CERTIFICATE)
