"""The cve and sbom commands, which run in the command line's process and so need no daemon or volume.

Their implementations are imported on use, because they load libraries that may not be installed.
"""

# ruff: noqa: PLC0415

import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import attrs
import msgspec

from dwd.cli.admin_client import NotRunning
from dwd.cli.invocation import Invocation, Performer, call_daemon
from dwd.model.errors import BadRequest, DwError, NotFound
from dwd.model.escaping import read_name
from dwd.system.host.version import program_version
from dwd.wire.admin import cve as commands
from dwd.wire.admin.command import Request
from dwd.wire.admin.protocol import Failed, failed
from dwd.wire.admin.reports import Report

_REMEDIES: Final = {  # for codes whose usual remedy concerns a volume or a cluster
    "bad-request": "docs/guides/vulnerabilities.md describes the formats and their limits.",
    "corrupt-store": "Delete the file, then repeat the command that wrote it.",
    "not-found": "Check the name or path; `dwd cve status` shows what has been imported and scanned.",
    "not-permitted": "Run the command as the daemon's user or as root.",
}

RequestT = TypeVar("RequestT", bound=Request)


def _request(invocation: Invocation, kind: type[RequestT]) -> RequestT:
    request = msgspec.convert(invocation.request, kind)
    request.check_repeatable()
    return request


def _path(shown: str) -> Path | None:
    return Path(os.fsdecode(read_name(shown))) if shown else None


def _notify_daemon(invocation: Invocation) -> None:
    with suppress(DwError):  # a daemon that is down reads the files when it starts
        call_daemon(attrs.evolve(invocation, command=commands.CVE_STATUS, request=commands.CveStatusRequest()))


def _write(path: Path, content: bytes) -> None:
    from dwd.system.host.durable_files import file_errors

    with file_errors(path):
        path.write_bytes(content)


def _scan(invocation: Invocation) -> Report:
    from dwd.security.cve.io.tools import require

    request = _request(invocation, commands.CveScanRequest)
    require("cvss", "packaging")
    from dwd.cli.cve_scan import run_scan
    from dwd.security.cve.io.store import CveStore

    store = CveStore(invocation.data)
    scan = run_scan(store, request, _path(request.requirements), _path(request.exceptions), time.time())
    with store.locked():
        store.put_scan(scan)
    _notify_daemon(invocation)
    return _presented(scan, store.exceptions(), request.sarif)


def _report(invocation: Invocation) -> Report:
    from dwd.security.cve.io.store import CveStore

    request, store = _request(invocation, commands.CveReportRequest), CveStore(invocation.data)
    scan = store.last_scan(environment=request.environment)
    if scan is None:
        raise NotFound("there is no scan to report; run `dwd cve scan`")
    return _presented(scan, store.exceptions(), request.sarif)


def _presented(scan: commands.CveReport, exceptions: tuple[commands.CveException, ...], sarif: str) -> Report:
    from dwd.security.cve.core.sarif import encode_sarif
    from dwd.security.cve.core.verdict import evaluate_scan

    report = evaluate_scan(scan, exceptions, time.time())
    if path := _path(sarif):
        _write(path, encode_sarif(report, os.path.relpath(os.fsdecode(read_name(scan.target))), program_version()))
    return report


def _import(invocation: Invocation) -> Report:
    from dwd.cli.cve_import import run_import
    from dwd.security.cve.io.store import CveStore

    request = _request(invocation, commands.CveImportRequest)
    report = run_import(CveStore(invocation.data), request, time.time(), invocation.show)
    if not request.dry_run:
        _notify_daemon(invocation)
    return report


def _status(invocation: Invocation) -> Report:
    from dwd.security.cve.io.store import CveStore

    with suppress(NotRunning):
        reply = call_daemon(invocation)  # members of the admin group cannot read the files
        if not isinstance(reply, Failed):
            return reply
    return CveStore(invocation.data).state().status(time.time())


def _ignore(invocation: Invocation) -> Report:
    from dwd.security.cve.core.exceptions import EXCEPTIONS_MAX, new_exception

    new = new_exception(_request(invocation, commands.CveIgnoreRequest), time.time())

    def added(old: tuple[commands.CveException, ...]) -> list[commands.CveException]:
        kept = [
            exception for exception in old if (exception.id.lower(), exception.package) != (new.id.lower(), new.package)
        ]
        if len(kept) >= EXCEPTIONS_MAX:
            raise BadRequest(f"there are already {EXCEPTIONS_MAX} exceptions; remove some with `dwd cve unignore`")
        return [*kept, new]

    return _change_exceptions(invocation, added)


def _unignore(invocation: Invocation) -> Report:
    wanted = _request(invocation, commands.CveUnignoreRequest).id

    def removed(old: tuple[commands.CveException, ...]) -> list[commands.CveException]:
        kept = [exception for exception in old if exception.id.lower() != wanted.lower()]
        if len(kept) == len(old):
            raise NotFound(f"there is no exception for {wanted}; `dwd cve status` lists them")
        return kept

    return _change_exceptions(invocation, removed)


def _change_exceptions(
    invocation: Invocation, change: Callable[[tuple[commands.CveException, ...]], list[commands.CveException]]
) -> Report:
    from dwd.security.cve.io.store import CveStore

    store = CveStore(invocation.data)
    with store.locked():
        store.put_exceptions(exceptions := change(store.exceptions()))
    _notify_daemon(invocation)
    return commands.CveExceptionsReport(exceptions=tuple(exceptions))


def _sbom(invocation: Invocation) -> Report:
    from dwd.security.cve.io.tools import require

    request = _request(invocation, commands.SbomRequest)
    require("cyclonedx_py", "packaging")
    from dwd.security.cve.io.sbom import build_sbom

    document, components = build_sbom(_path(request.requirements))
    if path := _path(request.output):
        _write(path, document.encode())
        return commands.SbomReport(components=components, file=request.output)
    return commands.SbomReport(components=components, document=document)


def _with_remedy(perform: Performer, invocation: Invocation) -> Report | Failed:
    try:
        return perform(invocation)
    except DwError as error:
        failure = failed(error)
        return msgspec.structs.replace(failure, remedy=_REMEDIES.get(failure.code, failure.remedy))


PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    command.name: partial(_with_remedy, perform)
    for command, perform in (
        (commands.CVE_SCAN, _scan),
        (commands.CVE_IMPORT, _import),
        (commands.CVE_REPORT, _report),
        (commands.CVE_STATUS, _status),
        (commands.CVE_IGNORE, _ignore),
        (commands.CVE_UNIGNORE, _unignore),
        (commands.SBOM, _sbom),
    )
}
