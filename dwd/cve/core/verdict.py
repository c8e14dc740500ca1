"""The outcome of a scan. It depends on the time, because data goes stale and exceptions expire."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from dwd.cve.core.exceptions import DAY_S, covers
from dwd.wire.admin.cve import RATINGS, CveException, CveReport, Outcome, Rating, ScanProblem, Threshold, Vulnerability

_NAMED_MAX: Final = 5


def judged(scan: CveReport, exceptions: Sequence[CveException], now: float) -> CveReport:
    """Return the report of a stored scan as of `now`, given the node's exceptions in addition to the scan's own."""
    exceptions = (*scan.exceptions, *exceptions)
    found = [_with_state(one, scan.fail_on, exceptions, now) for one in scan.vulnerabilities]
    found.sort(key=lambda one: (not one.fails, -_rank(one.severity), one.package, one.id))
    gaps = scan.gaps
    if scan.data_modified is not None and (age := now - scan.data_modified) > scan.max_age:
        detail = f"the scan's advisory data is {age / DAY_S:.1f} days old; the limit is {scan.max_age / DAY_S:g} days"
        gaps += (ScanProblem(kind="stale-data", detail=detail),)
    failing = [one for one in found if one.fails]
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
    named = ", ".join(f"{one.id} in {one.package} {one.version} ({one.severity})" for one in failing[:_NAMED_MAX])
    return named + (f" and {len(failing) - _NAMED_MAX} more" if len(failing) > _NAMED_MAX else "")


def _rank(severity: Rating) -> int:
    return RATINGS.index("high" if severity == "unknown" else severity)


def _with_state(found: Vulnerability, fail_on: Threshold, known: Sequence[CveException], now: float) -> Vulnerability:
    expiries = [one.expires for one in known if covers(one, found)]
    if expiries and now <= max(expiries):
        return replace(found, state="ignored")
    if _rank(found.severity) < _rank(fail_on):
        return replace(found, state="below-threshold")
    return replace(found, state="exception-expired" if expiries else "failing")
