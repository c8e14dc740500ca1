"""The formatting and writing of `dwd compliance report`."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.cli.invocation import Invocation, Performer, ask_daemon
from dwd.compliance.core.html_report import render_html
from dwd.compliance.core.oscal import render_oscal
from dwd.model.errors import Fault
from dwd.model.escaping import read_name
from dwd.wire.admin import compliance as verbs
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.reports import Report


def _render_json(report: verbs.AssessmentReport) -> str:
    return msgspec.json.format(msgspec.json.encode(report)).decode() + "\n"


_RENDERERS: Final = {"html": render_html, "json": _render_json, "oscal": render_oscal}


def _report(invocation: Invocation) -> Report | Failed:
    request = msgspec.convert(invocation.request, verbs.ComplianceReportRequest)
    report = ask_daemon(attrs.evolve(invocation, request=verbs.ComplianceReportRequest(profile=request.profile)))
    if not isinstance(report, verbs.AssessmentReport) or not (request.format or request.output):
        return report
    name = request.format or ("json" if request.output.endswith(".json") else "html")
    document = _RENDERERS[name](report)
    if not request.output:
        return verbs.RenderedReport(status=report.status, format=name, document=document)
    try:
        Path(os.fsdecode(read_name(request.output))).write_text(document, encoding="utf-8")
    except OSError as error:
        raise Fault(f"cannot write {request.output}: {error.strerror}") from error
    return verbs.WrittenReport(status=report.status, format=name, file=request.output)


PERFORMED_HERE: Final[Mapping[str, Performer]] = {verbs.COMPLIANCE_REPORT.name: _report}
