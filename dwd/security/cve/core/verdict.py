"""The outcome of a scan. It depends on the time, because data goes stale and exceptions expire."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dwd.model.units import DAY_S
from dwd.security.cve.core.exceptions import covers
from dwd.wire.admin.cve import RATINGS, CveException, CveReport, Outcome, Rating, ScanProblem, Threshold, Vulnerability

_NAMED_MAX: Final = 5


def evaluate_scan(scan: CveReport, exceptions: Sequence[CveException], now: float) -> CveReport:
    """Return the report of a stored scan as of `now`, given the node's exceptions in addition to the scan's own."""
    exceptions = (*scan.exceptions, *exceptions)
    found = [_with_state(vulnerability, scan.fail_on, exceptions, now) for vulnerability in scan.vulnerabilities]
    found.sort(
        key=lambda vulnerability: (
            not vulnerability.fails,
            -_rank(vulnerability.severity),
            vulnerability.package,
            vulnerability.id,
        )
    )
    gaps = scan.gaps
    for kind, modified in (("advisory", scan.data_modified), ("NVD", scan.nvd_modified)):
        if modified is not None and (age := now - modified) > scan.max_age:
            detail = f"the scan's {kind} data is {age / DAY_S:.1f} days old; the limit is {scan.max_age / DAY_S:g} days"
            gaps += (ScanProblem(kind="stale-data", detail=detail),)
    failing = [vulnerability for vulnerability in found if vulnerability.fails]
    outcome: Outcome = "vulnerable" if failing else "incomplete" if gaps else "passed" if found else "clean"
    return replace(
        scan,
        outcome=outcome,
        vulnerabilities=tuple(found),
        gaps=gaps,
        exceptions=exceptions,
        problems=((summary_of(failing),) if failing else ()) + tuple(gap.detail for gap in gaps[:_NAMED_MAX]),
    )


def summary_of(failing: Sequence[Vulnerability]) -> str:
    """Name the first few vulnerabilities."""
    named = ", ".join(
        f"{vulnerability.id} in {vulnerability.subject} ({vulnerability.severity})"
        for vulnerability in failing[:_NAMED_MAX]
    )
    return named + (f" and {len(failing) - _NAMED_MAX} more" if len(failing) > _NAMED_MAX else "")


def _rank(severity: Rating) -> int:
    return RATINGS.index("high" if severity == "unknown" else severity)


def _with_state(found: Vulnerability, fail_on: Threshold, known: Sequence[CveException], now: float) -> Vulnerability:
    expiries = [exception.expires for exception in known if covers(exception, found)]
    if expiries and now <= max(expiries):
        return replace(found, state="ignored")
    if _rank(found.severity) < _rank(fail_on):
        return replace(found, state="below-threshold")
    return replace(found, state="exception-expired" if expiries else "failing")
