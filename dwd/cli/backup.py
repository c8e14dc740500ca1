"""The backup commands, which run in the command line's process and so use the caller's credentials.

Their implementations are imported on use, because they load libraries that no other command needs.
"""

# ruff: noqa: PLC0415

import os
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from dwd.cli.admin_client import NotRunning, open_admin
from dwd.cli.arguments import Usage
from dwd.cli.invocation import Invocation, Performer
from dwd.daemon.config import ServeOptions
from dwd.model.buckets import is_url
from dwd.model.errors import BadConfig, DwError, NotFound
from dwd.model.escaping import read_name
from dwd.model.quantities import parse_duration
from dwd.model.segment_settings import parse_compression
from dwd.system.host.key_source import remembered, source_of
from dwd.system.host.user_files import user_path
from dwd.wire.admin import backup as commands
from dwd.wire.admin.protocol import Failed, failed
from dwd.wire.admin.reports import Report

_STDOUT: Final = 1
_STDERR: Final = 2
_REMEDIES: Final = {  # for codes whose usual remedy concerns a volume or a cluster
    "corrupt-store": "`dwd backup verify` shows which backups are intact; select one with --backup.",
    "data-busy": "Wait for the other command to finish.",
    "name-taken": "Choose another file name.",
    "no-space": "Free some space at the location named above; `dwd backup prune` removes old backups.",
    "not-found": "Check the location; `dwd backup ls TARGET` lists the backups.",
    "not-permitted": "Run the command as the owner of the files, or with credentials for the bucket.",
    "not-safe": "`dwd backup verify` shows which backups are intact.",
    "not-served": "Run the backup on a node that stores data.",
    "not-trusted": "Compare the signer with the output of `dwd backup key` on the node that made the backup.",
    "segment-lost": "Bring missing bricks back or, if the data is lost, delete the files and snapshots that hold it. "
    "Then run the backup again; it reuses what was already sent.",
    "volume-mismatch": "Use an empty directory or prefix.",
}
_FILL_REMEDIES: Final = {
    "corrupt-store": "Run the command with an intact copy of the target.",
    "no-space": "Add nodes or bricks, and repeat the command; it continues where it stopped.",
    "volume-mismatch": "Give the target that `dwd backup restore` has read.",
}


def _path(shown: str) -> str:
    return os.fsdecode(read_name(shown))


def _volume_keys(data: Path) -> list[bytes]:
    """Return this node's public key, if it has one, and those that a running daemon knows from other nodes."""
    from dwd.operations.backup.core.public_keys import decode_public_keys
    from dwd.operations.backup.io.signing import read_signing_key

    own = read_signing_key(data)
    keys = [] if own is None else [own.public_key().public_bytes_raw()]
    with suppress(NotRunning), open_admin(data) as connection:
        reply = connection.call(commands.BACKUP_KEY, commands.BackupKeyRequest(), lambda _: None)
        if not isinstance(reply, Failed):  # an older daemon knows no keys
            keys += decode_public_keys(reply.pem.encode())
    return keys


def accepted_signers(key: str, data: Path | None) -> frozenset[str] | None:
    """Return the pinned signers: those of --key, otherwise those of the volume in `data`, otherwise None."""
    from dwd.operations.backup.core.manifest import fingerprint
    from dwd.operations.backup.io.signing import pinned_signers

    if key:
        return pinned_signers(_path(key))
    return None if data is None else frozenset(map(fingerprint, _volume_keys(data))) or None


def _create(invocation: Invocation) -> Report | Failed:
    from dwd.cli.backup_source import create

    request = msgspec.convert(invocation.request, commands.BackupCreateRequest)
    return create(invocation.data, _path(request.target), request, invocation.show)


def _list(invocation: Invocation) -> Report:
    from dwd.operations.backup.io.repository import list_backups

    return list_backups(_path(msgspec.convert(invocation.request, commands.BackupListRequest).target))


def _verify(invocation: Invocation) -> Report:
    from dwd.operations.backup.io.verify import verify

    request = msgspec.convert(invocation.request, commands.BackupVerifyRequest)
    source = source_of(request)
    return verify(
        _path(request.target),
        backup=request.backup,
        signers=accepted_signers(request.key, invocation.data),
        max_age_s=parse_duration(request.max_age) if request.max_age else 0,
        show=invocation.show,
        keys=lambda: [source] if source else remembered(invocation.data),
    )


def _restore(invocation: Invocation) -> Report:
    request = msgspec.convert(invocation.request, commands.BackupRestoreRequest)
    return (_restore_path if request.path or request.to else _restore_volume)(invocation, request)


def _restore_path(invocation: Invocation, request: commands.BackupRestoreRequest) -> Report:
    from dwd.daemon.recovery.path_restore import restore_path
    from dwd.operations.backup.io.repository import open_repository

    if not (request.path and request.to):
        raise Usage("give both --path, the file in the backup, and --to, the directory that receives it")
    if request.metadata_only:
        raise Usage("--path copies the data of files; omit --metadata-only")
    if request.bricks or request.brick or request.protection or request.compression:
        raise Usage("--path creates no volume; omit --bricks, --brick, --protection and --compression")
    source = source_of(request)
    with open_repository(_path(request.target), accepted_signers(request.key, None)) as repository:
        return restore_path(repository, request, [source] if source else remembered(invocation.data), invocation.show)


def _restore_volume(invocation: Invocation, request: commands.BackupRestoreRequest) -> Report:
    from dwd.daemon.recovery.restore import restore

    if any(map(is_url, request.brick)):
        raise BadConfig("a backup is restored to directories; afterward, `dwd brick add s3://...` moves it to a bucket")
    options = ServeOptions(
        invocation.data,
        request.bricks,
        tuple(map(user_path, request.brick)),
        protection=request.protection or None,
        key=source_of(request),
        compresses=parse_compression(request.compression),
    )
    signers = accepted_signers(request.key, None)
    return restore(
        _path(request.target),
        options,
        backup=request.backup,
        signers=signers,
        show=invocation.show,
        emergency=request.emergency_access,
        metadata_only=request.metadata_only,
    )


def _fill(invocation: Invocation) -> Report:
    from dwd.cli.backup_fill import fill

    request = msgspec.convert(invocation.request, commands.BackupFillRequest)
    source = source_of(request)
    return fill(
        invocation.data, _path(request.target), [source] if source else remembered(invocation.data), invocation.show
    )


def _prune(invocation: Invocation) -> Report:
    from dwd.operations.backup.core.backup_retention import KeepRules
    from dwd.operations.backup.io.prune import prune
    from dwd.operations.backup.io.repository import open_repository

    request = msgspec.convert(invocation.request, commands.BackupPruneRequest)
    rules = KeepRules(
        last=request.keep_last,
        daily=request.keep_daily,
        weekly=request.keep_weekly,
        monthly=request.keep_monthly,
        within_s=parse_duration(request.keep_within) if request.keep_within else 0,
    )
    wait_s = parse_duration(request.wait)
    with open_repository(
        _path(request.target), accepted_signers(request.key, invocation.data), streams=False
    ) as repository:
        return prune(repository, rules, request.remove, invocation.show, wait_s, dry_run=request.dry_run)


def _export(invocation: Invocation) -> Report:
    from dwd.operations.backup.io.export import export, output_file
    from dwd.operations.backup.io.repository import open_repository
    from dwd.system.host.durable_files import file_errors

    request = msgspec.convert(invocation.request, commands.BackupExportRequest)
    if "://" in request.file:
        raise Usage("an export is written to a file, a device or -, not to a URL")
    to_stdout = request.file == commands.STANDARD_STREAM
    if to_stdout and os.isatty(_STDOUT):
        raise Usage("standard output is a terminal; redirect it, or give a file name")
    with file_errors("standard output" if to_stdout else request.file):
        output = os.fdopen(os.dup(_STDOUT), "wb") if to_stdout else output_file(Path(_path(request.file)))
        if to_stdout:
            os.dup2(_STDERR, _STDOUT)  # the report must not become part of the stream
        signers = accepted_signers(request.key, invocation.data)
        with open_repository(_path(request.target), signers, streams=False) as repository, output as file:
            return export(repository, request.backup, file, invocation.show)


def _key(invocation: Invocation) -> Report:
    from dwd.operations.backup.core.public_keys import key_report
    from dwd.operations.backup.io.signing import signing_key
    from dwd.system.host.durable_files import file_errors

    with file_errors(invocation.data):
        if not (invocation.data / "identity").exists():
            raise NotFound(f"data directory {invocation.data} contains no volume; specify another with --data")
    signing_key(invocation.data)
    return key_report(_volume_keys(invocation.data))


def _with_remedy(perform: Performer, invocation: Invocation) -> Report | Failed:
    try:
        result = perform(invocation)
    except DwError as error:
        result = failed(error)
    if isinstance(result, Failed):
        remedies = _REMEDIES | (_FILL_REMEDIES if perform is _fill else {})
        return msgspec.structs.replace(result, remedy=remedies.get(result.code, result.remedy))
    return result


PERFORMED_HERE: Final[Mapping[str, Performer]] = {
    command.name: partial(_with_remedy, perform)
    for command, perform in (
        (commands.BACKUP_CREATE, _create),
        (commands.BACKUP_LS, _list),
        (commands.BACKUP_VERIFY, _verify),
        (commands.BACKUP_RESTORE, _restore),
        (commands.BACKUP_FILL, _fill),
        (commands.BACKUP_PRUNE, _prune),
        (commands.BACKUP_EXPORT, _export),
        (commands.BACKUP_KEY, _key),
    )
}
