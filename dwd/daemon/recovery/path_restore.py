"""`dwd backup restore --path`: one file or tree from a backup, without a volume."""

import os
import secrets
import socket
from collections.abc import Sequence
from pathlib import Path

from dwd.codec.undecodable import UNDECODABLE
from dwd.daemon.recovery.later_protections import LaterSeals, carry_back
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import CorruptStore, FormatTooNew, NotFound, ObjectArchived, Refusal, WrongKey
from dwd.model.escaping import read_name, shown_name
from dwd.operations.backup.core.document_rules import restored_key
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.io.bounded import scratch_database
from dwd.operations.backup.io.contents import BackupContents
from dwd.operations.backup.io.decryption import unlock_backup
from dwd.operations.backup.io.extraction import Extraction
from dwd.operations.backup.io.repository import UNPINNED, UNUSABLE, Repository, ShowProgress
from dwd.security.audit.io.directory import AuditDirectory
from dwd.security.compliance.restores import authorize_restore
from dwd.statemachine.namespace.tree_diff import components
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.system.host.durable_files import file_errors
from dwd.system.host.key_source import KeySource
from dwd.system.host.wall_clock import SystemClock
from dwd.wire.admin.backup import BackupPathReport, BackupRestoreRequest


def restore_path(
    repository: Repository, request: BackupRestoreRequest, sources: Sequence[KeySource], show: ShowProgress
) -> BackupPathReport:
    """Write a path of a backup into a directory. Blocks, and raises Refusal or Fault."""
    if repository.target.is_stream:
        raise Refusal("--path cannot search an export; unpack it with `tar -xf FILE -C DIR`, and give that directory")
    manifest = repository.load(repository.choose(request.backup)).manifest
    if manifest.cluster_version > NEWEST:
        raise FormatTooNew(f"backup {manifest.id} has cluster version {manifest.cluster_version}; upgrade dwd")
    names = components(os.fsencode(request.path))
    path = b"".join(b"/" + name for name in names)
    target = Path(os.fsdecode(read_name(request.to)), os.fsdecode(names[-1]) if names else manifest.id)
    warnings = [UNPINNED] if repository.signers is None else []
    try:
        with scratch_database() as database:
            contents = BackupContents(repository, manifest, unlock_backup(repository, manifest, sources), database)
            settings = State(MemoryStore())
            for key, value in contents.rows(*keys.table(b"d")):
                settings.store.put(restored_key(key), value)
            warnings += _apply_newest(settings, repository, manifest, sources)
            warnings += _authorize(settings, manifest, request, target.parent)
            if (source := contents.find(names)) is None:
                raise NotFound(f"backup {manifest.id} has no {shown_name(path)}; paths begin at the root of the volume")
            extraction = Extraction(contents, show)
            extraction.run(source, path, target)
    except UNDECODABLE as error:
        raise CorruptStore(f"backup {manifest.id} has a row that cannot be decoded: {error}") from error
    return BackupPathReport(
        id=manifest.id,
        created=manifest.created,
        restored=shown_name(os.fsencode(target)) if os.path.lexists(target) else "",
        files=extraction.files,
        directories=len(extraction.directories),
        data_bytes=extraction.data_bytes,
        read_bytes=contents.read_bytes,
        signer=manifest.signer,
        pinned=repository.signers is not None,
        problems=tuple(extraction.problems),
        problems_total=extraction.problems_total,
        warnings=(*warnings, *sorted(extraction.warnings)),
    )


def _apply_newest(
    settings: State, repository: Repository, manifest: Manifest, sources: Sequence[KeySource]
) -> list[str]:
    """Apply the profiles and revocations of the target's newest backup, and return warnings."""
    if (latest := repository.choose("")) != manifest.id:
        try:
            newest = repository.load(latest).manifest
            with scratch_database() as database:
                contents = BackupContents(repository, newest, unlock_backup(repository, newest, sources), database)
                carry_back(settings, contents.rows(*keys.table(b"d")), LaterSeals(database), has_credentials=False)
        except (*UNUSABLE, ObjectArchived, WrongKey) as error:
            return [f"the revocations and profiles of the newest backup are unknown: {error}"]
    return []


def _authorize(settings: State, manifest: Manifest, request: BackupRestoreRequest, directory: Path) -> list[str]:
    """Require a grant for protected files, and record the access next to them. Return warnings."""
    detail = {"backup": manifest.id, "host": socket.gethostname(), "only": shown_name(os.fsencode(request.path))}
    now_ms = SystemClock().now_ns() // 1_000_000
    if (event := authorize_restore(settings, os.geteuid(), now_ms, request.emergency_access, detail)) is None:
        return []
    log = directory / f"dwfs-audit-{secrets.token_hex(4)}"
    with file_errors(directory):
        directory.mkdir(0o700, parents=True, exist_ok=True)
        AuditDirectory(log, f"dwfs/{manifest.volume}/{manifest.node}", None).create().append([event])
    return [f"the volume's protections do not apply to this copy; the access is recorded in {log}"]
