"""An assessment as one HTML page without scripts or external resources."""

from collections import Counter
from datetime import UTC, datetime
from typing import Final

from dwd.monitoring.core.report_page import page, prose, shown_time, summary, table
from dwd.wire.admin.compliance import AssessmentReport

_COUNTED: Final = {"pass": "Passed", "fail": "Failed", "unknown": "Unknown", "manual": "Manual"}
_LEGEND: Final = (
    "pass: the evidence supports the product's part. fail: it does not. unknown: evidence is missing or could not be "
    "collected. manual: only the operator can assess the control."
)


def timestamp(seconds: int) -> str:
    """Return a Unix time in RFC 3339 format."""
    return datetime.fromtimestamp(seconds, UTC).isoformat()


def render_html(report: AssessmentReport) -> str:
    """Return the page."""
    evidence = {
        row.name: f"{row.name} ({row.status}, {shown_time(row.collected)}): {row.detail}" for row in report.evidence
    }
    controls = (
        (
            control.status,
            (
                control.id,
                control.status,
                control.summary,
                "\n\n".join(evidence[n] for n in control.evidence),
                control.operator_duty,
            ),
        )
        for control in report.controls
    )
    algorithms = (
        ("", (algorithm.use, algorithm.algorithm, "yes" if algorithm.nist_approved else "no"))
        for algorithm in report.algorithms
    )
    libraries = (("", (library.library, library.version, library.fips_provider)) for library in report.libraries)
    state = "enabled" if report.enabled else "not enabled, so nothing is enforced for it"
    facts = (
        f"The profile {report.profile} is {state}. Overall status: {report.status}.",
        f"Volume {report.volume}, collected by node {report.node} at {shown_time(report.generated)}.",
        report.notice,
        _LEGEND,
    )
    counts = Counter[str](control.status for control in report.controls)
    totals = ((status if counts[status] else "", label, str(counts[status])) for status, label in _COUNTED.items())
    parts = (
        summary((("", "Controls", str(len(report.controls))), *totals)),
        *(f"<p>{prose(text)}</p>" for text in facts),
        table("Controls", ("Control", "Status", "Summary", "Evidence", "Operator's duty"), controls),
        table("Algorithms", ("Use", "Algorithm", "NIST-approved algorithm"), algorithms),
        table("Cryptographic libraries of the daemon", ("Library", "Version", "FIPS provider"), libraries),
    )
    return page(f"Control evidence: {report.title}", parts)
