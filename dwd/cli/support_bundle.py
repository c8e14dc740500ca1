"""`dwd debug bundle`: a support bundle that can be created even if the daemon is hung or not running.

Anything that could hang runs in a child process with time and output limits, and whatever a child fails to collect is
listed as missing. The bundle contains no volume data and no secrets. If the secrets cannot be read, they cannot be
redacted, so the logs are omitted as well. Nothing on the node is modified.
"""

import io
import os
import socket
import tarfile
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

import attrs
import msgspec

from dwd.cli.admin_client import NotRunning, open_admin
from dwd.codec.undecodable import UNDECODABLE
from dwd.daemon.config import CONFIG_NAME, ServeOptions, read_config, with_config
from dwd.model.errors import BadConfig, DwError, StoreFailed
from dwd.model.escaping import read_name, shown_name
from dwd.model.partition_ids import GROUPS
from dwd.model.units import MIB
from dwd.monitoring.core.redaction import Json, Redactor
from dwd.monitoring.io import diagnostics
from dwd.monitoring.io.source_index import program_directories, program_words
from dwd.system.host.timed_subprocess import SubprocessOutput, perform_bounded
from dwd.system.host.version import program_version
from dwd.system.pki.cluster_dir import CLUSTER, CLUSTER_NEW
from dwd.wire.admin.bricks import BRICK_LS
from dwd.wire.admin.cluster import NODE_LS
from dwd.wire.admin.command import AnyAdminCommand
from dwd.wire.admin.debug import DebugBundleReport, DebugBundleRequest
from dwd.wire.admin.health import HEALTH, HEALTH_DETAIL
from dwd.wire.admin.metrics import METRICS_SHOW
from dwd.wire.admin.overview import TOP
from dwd.wire.admin.partitions import PARTITION_LS
from dwd.wire.admin.protection import HEAL_STATUS, SCRUB_STATUS
from dwd.wire.admin.protocol import ADMIN_PROTOCOL, Failed, Progress
from dwd.wire.admin.registry import STATISTICS, STATUS, VERSION, VOLUME_SHOW

COLLECTED_COMMANDS: Final[tuple[AnyAdminCommand, ...]] = (
    *(VERSION, STATUS, STATISTICS, METRICS_SHOW, HEALTH, HEALTH_DETAIL, VOLUME_SHOW, BRICK_LS),
    *(HEAL_STATUS, SCRUB_STATUS, TOP, NODE_LS),  # last because it waits for a leader
)
GATHER_S_MAX: Final = 20.0
DEVICES_S_MAX: Final = 5.0
OUTPUT_BYTES_MAX: Final = 8 * MIB  # per child process
_REPLY_TIMEOUT_S: Final = 5
_HEALTH_TIMEOUT_S: Final = 8  # health may wait 7 s for the leader and its scan
_FAILURES_MAX: Final = 2  # stop querying the daemon after this many unanswered commands
_FILE_MODE: Final = 0o600
_SECRETS: Final = "secrets"
_LOGS: Final = "logs"


@attrs.frozen
class BundleItem:
    """One bundle item: a JSON file, a log line, or (if `file` is empty) a collection error."""

    file: str
    body: Json


def make_bundle(data: Path, request: DebugBundleRequest) -> DebugBundleReport:
    """Collect diagnostics, redact them and write the archive.

    Raises:
        BadConfig: the data directory is invalid, or the output file already exists.
        StoreFailed: the output file cannot be written.
    """
    output = Path(os.fsdecode(read_name(request.output))) if request.output else _default_output()
    if output.exists():
        raise BadConfig(f"{output}: file already exists; choose another name")
    gathered = _gather(data)
    redactor = _redactor(gathered, hide_names=request.redact)
    files = _files(gathered, redactor, data, redacted=request.redact)
    archive = _build_archive(files)
    _write(output, archive)
    return DebugBundleReport(
        output=shown_name(os.fsencode(output)),
        size=len(archive),
        redacted=request.redact,
        files=tuple(files),
        missing=tuple(gathered.missing),
    )


def _default_output() -> Path:
    return Path.cwd() / f"dwd-bundle-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime())}.tar.gz"


# ---- collection ----


@attrs.define
class _CollectedOutput:
    """The output collected from the child processes."""

    json: dict[str, Json] = attrs.field(factory=dict)
    lines: dict[str, list[str]] = attrs.field(factory=dict)
    secrets: list[str] = attrs.field(factory=list)
    missing: list[str] = attrs.field(factory=list)

    def take(self, name: str, output: SubprocessOutput) -> None:
        if output.problem:
            self.missing.append(f"{name}: {output.problem}")
        for file, body in map(msgspec.json.decode, output.lines):
            if name == _SECRETS:
                self.secrets.append(body)
            elif not file:
                self.missing.append(f"{name}: {body}")
            elif name == _LOGS:
                self.lines.setdefault(file, []).append(body)
            else:
                self.json[file] = body


def _gather(data: Path) -> _CollectedOutput:
    collectors = {
        "folder": lambda: _encode_items(_directory(data)),
        "daemon": lambda: _encode_items(_daemon(data)),
        "machine": lambda: _encode_items([BundleItem("machine.json", diagnostics.machine_facts())]),
        _SECRETS: lambda: _encode_items(_secrets(data)),
        _LOGS: lambda: _encode_items(_logs(data)),
    }
    gathered = _CollectedOutput()
    found = perform_bounded(collectors, seconds=GATHER_S_MAX, bytes_max=OUTPUT_BYTES_MAX)
    for name, output in found.items():
        gathered.take(name, output)
    if found[_SECRETS].problem:
        gathered.lines.clear()
        gathered.missing.append("logs: omitted because the secrets to redact could not be read")
    paths = _paths(data, gathered.json.get("identity.json"))
    devices = {
        f"device {number}": partial(_device, number, path, paths if number == 0 else [])
        for number, path in enumerate(paths)
    }
    for name, output in perform_bounded(devices, seconds=DEVICES_S_MAX, bytes_max=OUTPUT_BYTES_MAX).items():
        gathered.take(name, output)
    return gathered


def _encode_items(items: Iterable[BundleItem]) -> Iterator[bytes]:
    return (msgspec.json.encode((item.file, item.body)) for item in items)


def _paths(data: Path, identity: Json) -> list[Path]:
    """Return the data directory and the brick paths listed in its identity file."""
    bricks = identity.get("bricks") if isinstance(identity, dict) else None
    rows = bricks if isinstance(bricks, list) else []
    return [data, *(data / str(row.get("path")) for row in rows if isinstance(row, dict))]


def _device(number: int, path: Path, mounts_of: Sequence[Path]) -> Iterator[bytes]:
    if mounts_of:  # first device only; reading the mount table needs no disk I/O
        yield from _encode_items([BundleItem("mounts.json", diagnostics.mount_facts(list(mounts_of)))])
    yield from _encode_items([BundleItem(f"devices/{number}.json", diagnostics.device_facts(path))])


def _directory(data: Path) -> Iterator[BundleItem]:
    if not data.is_dir():
        yield BundleItem("", "the data directory does not exist")
        return
    try:
        settings: Json = dict(with_config(ServeOptions(data)).settings())
    except DwError as error:
        settings = {"problem": str(error)}
    yield BundleItem("settings.json", settings)
    for file, facts in diagnostics.directory_facts(data):
        yield BundleItem(file, facts)


def _daemon(data: Path) -> Iterator[BundleItem]:
    """Yield the daemon's reports, preceded by the kernel's process information in case the daemon hangs."""
    failures = 0
    for number, command in enumerate(
        (*COLLECTED_COMMANDS, PARTITION_LS) if (data / GROUPS).exists() else COLLECTED_COMMANDS
    ):
        timeout_s = _HEALTH_TIMEOUT_S if command.name in {HEALTH.name, HEALTH_DETAIL.name} else _REPLY_TIMEOUT_S
        try:
            with open_admin(data, timeout_s) as connection:
                if number == 0 and connection.pid:
                    yield BundleItem("process.json", diagnostics.process_facts(connection.pid))
                reply = connection.call(command, command.request(), _ignore_progress)
        except NotRunning:
            yield BundleItem("", "not running")
            return
        except DwError as error:
            failures += 1
            yield BundleItem("", f"{command.name}: {error}")
            if failures == _FAILURES_MAX:
                return
            continue
        if isinstance(reply, Failed):
            yield BundleItem("", f"{command.name}: {reply.message}")
        else:
            yield BundleItem(f"daemon/{command.name.replace(' ', '-')}.json", msgspec.to_builtins(reply))


def _ignore_progress(_: Progress) -> None:
    """Discard progress updates."""


def _secrets(data: Path) -> Iterator[BundleItem]:
    """Yield each line of secret material to redact. Raises OSError if a secret cannot be read."""
    files = [path for directory in (CLUSTER, CLUSTER_NEW) for path in sorted((data / directory).glob("*.key"))]
    try:
        token = read_config(data).metrics_token_file
    except BadConfig:
        token = None
    if token is not None and (data / token).exists():
        files.append(data / token)
    for file in files:
        for line in file.read_bytes().decode("utf-8", "backslashreplace").split("\n"):
            if line.strip() and not line.startswith("-----"):
                yield BundleItem(_SECRETS, line.strip())


def _logs(data: Path) -> Iterator[BundleItem]:
    for name in diagnostics.LOGS:
        try:
            for line in diagnostics.log_lines(data / name):
                yield BundleItem(f"logs/{name}", line)
        except FileNotFoundError:
            yield BundleItem("", f"{name}: not found; only processes started in the background write this log")
        except OSError as error:
            yield BundleItem("", f"{name}: {error.strerror}")


# ---- redaction and archiving ----


def _redactor(gathered: _CollectedOutput, *, hide_names: bool) -> Redactor:
    vocabulary = program_words() if hide_names else None
    redactor = Redactor(gathered.secrets, vocabulary=vocabulary, directories=program_directories())
    names = [socket.gethostname(), *(os.environ.get(name, "") for name in ("USER", "LOGNAME", "HOME"))]
    redactor.learn(names)
    for body in gathered.json.values():
        redactor.learn_from(body)
    return redactor


def _files(gathered: _CollectedOutput, redactor: Redactor, data: Path, *, redacted: bool) -> dict[str, bytes]:
    """Return the contents of the bundle, keyed by file name."""
    redactor.learn([shown_name(os.fsencode(data)), shown_name(os.fsencode(data / CONFIG_NAME))])
    about: Json = {
        "made": int(time.time()),
        "version": program_version(),
        "admin_protocol": ADMIN_PROTOCOL,
        "redacted": redacted,
        "missing": list(gathered.missing),
    }
    documents = {"bundle.json": about} | dict(sorted(gathered.json.items()))
    files = {name: msgspec.json.format(msgspec.json.encode(redactor.value(body))) for name, body in documents.items()}
    logs = {name: "\n".join(_log_line(redactor, line) for line in lines) for name, lines in gathered.lines.items()}
    return files | {name: text.encode("utf-8", "backslashreplace") for name, text in sorted(logs.items())}


def _log_line(redactor: Redactor, line: str) -> str:
    """Redact one log line, in either console or JSON format."""
    if line.startswith("{"):
        try:
            record = msgspec.json.decode(line)
        except UNDECODABLE:
            return redactor.text(line)
        return msgspec.json.encode(redactor.value(record)).decode()
    return redactor.text(line)


def _build_archive(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(f"dwd-bundle/{name}")
            entry.size, entry.mode, entry.mtime = len(content), _FILE_MODE, int(time.time())
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def _write(output: Path, content: bytes) -> None:
    """Write the archive with owner-only permissions, so that it can be reviewed before it is shared."""
    try:
        with os.fdopen(os.open(output, os.O_WRONLY | os.O_CREAT | os.O_EXCL, _FILE_MODE), "wb") as file:
            file.write(content)
    except OSError as error:
        raise StoreFailed(f"{output}: {error.strerror}; specify a writable file with --output") from error
