"""Runs pip-audit on a list of exact versions, so that it neither resolves nor installs anything."""

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from dwd.backup.io.directory_target import file_errors
from dwd.codec.undecodable import UNDECODABLE
from dwd.cve.core.advisory import normalized
from dwd.cve.core.matching import vulnerabilities
from dwd.cve.core.pins import Pin
from dwd.cve.io.lookups import Lookup
from dwd.cve.io.osv_endpoint import osv_endpoint
from dwd.cve.io.tools import failure_of, run_tool
from dwd.model.errors import ToolFailed
from dwd.wire.admin.cve import Vulnerability


class _Finding(msgspec.Struct):
    id: str
    aliases: tuple[str, ...] = ()


class _Dependency(msgspec.Struct):
    name: str
    version: str = ""  # empty if it was skipped
    vulns: tuple[_Finding, ...] = ()


class _Output(msgspec.Struct):
    dependencies: tuple[_Dependency, ...]


def audit(pins: Sequence[Pin], lookup: Lookup) -> dict[Pin, list[Vulnerability]]:
    """Return the vulnerabilities of each version that pip-audit checked. Raises Refusal, Fault."""
    known = {pin: vulnerabilities(*pin, lookup(pin)) for pin in pins}
    audited = {}
    with (
        file_errors(tempfile.gettempdir()),
        tempfile.TemporaryDirectory(prefix="dwd-cve-") as scratch,
        osv_endpoint(known) as url,
    ):
        for batch in _batches(pins):
            for dependency in _run_pip_audit(batch, url, Path(scratch)):
                pin = Pin(normalized(dependency.name), dependency.version)
                if pin in known:
                    reported = {id_ for one in dependency.vulns for id_ in (one.id, *one.aliases)}
                    if lost := [one.id for one in known[pin] if one.id not in reported]:
                        raise ToolFailed(f"pip_audit did not report {lost[0]}, which affects {pin.name}")
                    audited[pin] = known[pin]  # these have the severity, which pip-audit does not report
    return audited


def _batches(pins: Sequence[Pin]) -> Iterator[list[Pin]]:
    """Split the list, because pip-audit refuses two versions of one package."""
    remaining = set(pins)
    while remaining:
        batch = list({pin.name: pin for pin in sorted(remaining)}.values())
        remaining.difference_update(batch)
        yield batch


def _run_pip_audit(pins: Sequence[Pin], url: str, scratch: Path) -> tuple[_Dependency, ...]:
    (scratch / "pins.txt").write_text("".join(f"{pin.name}=={pin.version}\n" for pin in pins), encoding="utf-8")
    arguments = ["--requirement=pins.txt", "--no-deps", "--disable-pip", "--cache-dir=cache", "--format=json"]
    arguments += ["--vulnerability-service=osv", f"--osv-url={url}", "--aliases=on", "--progress-spinner=off"]
    done = run_tool("pip_audit", arguments, scratch)
    if done.returncode not in {0, 1}:
        raise failure_of("pip_audit", done)
    try:  # status 1 means either findings or a crash
        return msgspec.json.decode(done.stdout, type=_Output).dependencies
    except UNDECODABLE as error:
        raise failure_of("pip_audit", done) from error
