"""`dwd cve scan`: list the packages, look up their vulnerabilities, and record whatever makes the scan incomplete."""

from functools import partial
from pathlib import Path

from msgspec.structs import replace

from dwd.cve.core.exceptions import decode_exceptions
from dwd.cve.core.pins import Pin
from dwd.cve.io.download import shown_url
from dwd.cve.io.inventory import read_input, read_inventory
from dwd.cve.io.lookups import OSV_URL, Lookup, imported_lookup, query_service
from dwd.cve.io.native import native_libraries
from dwd.cve.io.scanner import audit
from dwd.cve.io.store import CveStore, summarized
from dwd.model.errors import BadRequest, CorruptStore, ToolFailed
from dwd.model.quantities import parse_duration
from dwd.wire.admin.cve import ENVIRONMENT, CveReport, CveScanRequest, ProblemKind, ScanProblem


def run_scan(
    store: CveStore, request: CveScanRequest, lock: Path | None, exceptions: Path | None, now: float
) -> CveReport:
    """Return a scan that has yet to be judged. Raises Refusal or Fault if it cannot begin."""
    try:
        accepted = decode_exceptions(read_input(exceptions), now) if exceptions else ()
    except BadRequest as error:
        raise BadRequest(f"{exceptions}: {error}") from error
    pins, skipped = read_inventory(lock)
    report = CveReport(
        target=request.requirements or ENVIRONMENT,
        scanned=int(now),
        fail_on=request.fail_on,
        max_age=parse_duration(request.max_age),
        exceptions=accepted,
        native_libraries=native_libraries(pins),
    )
    report = _with_gaps(report, "package-skipped", *(skipped if pins or skipped else ("there is no package to scan",)))
    if request.online:
        url = request.osv_url or OSV_URL
        report = replace(report, source=shown_url(url), data_modified=int(now))
        return _audited(report, pins, partial(query_service, url))
    try:
        advisories = store.advisories()
    except CorruptStore as error:
        return _with_gaps(report, "no-data", str(error))
    summary = summarized(advisories)
    if not summary.advisories:
        return _with_gaps(report, "no-data", "there is no advisory data; run `dwd cve import`, or scan with --online")
    report = replace(report, source=f"imported advisories ({summary.advisories})", data_modified=summary.modified)
    return _audited(report, pins, imported_lookup(advisories))


def _audited(report: CveReport, pins: tuple[Pin, ...], lookup: Lookup) -> CveReport:
    try:
        audited = audit(pins, lookup)
    except ToolFailed as error:
        return _with_gaps(report, "scanner-failed", str(error))
    found = tuple(one for pin in pins for one in audited.get(pin, ()))
    skipped = (f"pip-audit skipped {pin.name} {pin.version}" for pin in pins if pin not in audited)
    return _with_gaps(replace(report, packages=len(audited), vulnerabilities=found), "package-skipped", *skipped)


def _with_gaps(report: CveReport, kind: ProblemKind, *details: str) -> CveReport:
    return replace(report, gaps=(*report.gaps, *(ScanProblem(kind=kind, detail=detail) for detail in details)))
