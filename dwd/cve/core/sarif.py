"""A scan report as a SARIF 2.1.0 log."""

from typing import Final
from urllib.parse import quote

import msgspec

from dwd.cve.core.exceptions import covers
from dwd.wire.admin.cve import CveReport, Vulnerability

_SCORES: Final = {"low": "2.0", "medium": "5.5", "high": "8.0", "unknown": "8.0", "critical": "9.5"}


def encode_sarif(report: CveReport, location: str, version: str) -> bytes:
    """Return the log. `location` is the path of what was scanned, and `version` that of this program."""
    where = [{"physicalLocation": {"artifactLocation": {"uri": quote(location, errors="surrogateescape")}}}]
    rules: dict[str, object] = {gap.kind: {"id": gap.kind} for gap in report.gaps}
    for one in report.vulnerabilities:
        rules[one.id] = {
            "id": one.id,
            "shortDescription": {"text": one.summary or one.id},
            "properties": {"security-severity": _SCORES[one.severity]},
        }
    results = [_result(report, one) for one in report.vulnerabilities]
    results += [{"ruleId": gap.kind, "level": "error", "message": {"text": gap.detail}} for gap in report.gaps]
    run = {
        "tool": {"driver": {"name": "dwd cve", "version": version, "rules": list(rules.values())}},
        "invocations": [{"executionSuccessful": not report.gaps}],
        "results": [result | {"locations": where} for result in results],
    }
    return msgspec.json.format(msgspec.json.encode({"version": "2.1.0", "runs": [run]})) + b"\n"


def _result(report: CveReport, found: Vulnerability) -> dict[str, object]:
    fix = f"fixed in {', '.join(found.fixed_in)}" if found.fixed_in else "no fix is known"
    reasons = [one.reason for one in report.exceptions if found.state == "ignored" and covers(one, found)]
    return {
        "ruleId": found.id,
        "level": "error" if found.fails else "note",
        "message": {"text": f"{found.package} {found.version} is affected by {found.id} ({found.severity}); {fix}"},
        "suppressions": [{"kind": "external", "justification": reason} for reason in dict.fromkeys(reasons)],
    }
