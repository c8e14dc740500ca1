"""Removal of backups and of unreferenced objects.

Manifests are durably removed before any object, so every backup that is listed stays complete if pruning is killed.
"""

import re
import time
from collections.abc import Collection
from contextlib import nullcontext
from itertools import islice
from typing import Final

from dwd.model.errors import NotFound, NotSafe
from dwd.operations.backup.core.backup_retention import KeepRules
from dwd.operations.backup.core.manifest import BACKUP_ID, manifest_name, signature_name
from dwd.operations.backup.core.order import EPOCH_MARK, is_future
from dwd.operations.backup.io.bounded import DigestSet, scratch_database
from dwd.operations.backup.io.repository import UNUSABLE, Repository, ShowProgress, digest_of, mark_name
from dwd.wire.admin.backup import BackupPruneReport
from dwd.wire.admin.protocol import Progress

_BATCH: Final = 100  # objects deleted between checks of the lock
_DRAFT: Final = re.compile(r".*\.[0-9a-f]{16}\.tmp")


def prune(
    repository: Repository, rules: KeepRules, remove: Collection[str], show: ShowProgress, wait_s: int, *, dry_run: bool
) -> BackupPruneReport:
    """Remove the backups in `remove`, those that the rules do not keep, and the objects that only they used.

    Raises:
        NotSafe: a remaining backup is unreadable or untrusted; nothing was removed.
        Refusal, Fault: the target cannot be accessed or locked.
    """
    target = repository.target
    with nullcontext() if dry_run else repository.locked(wait_s, exclusive=True), scratch_database() as database:
        ids = repository.ids()
        if unknown := sorted(set(remove) - set(ids)):
            raise NotFound(f"{target.location} has no backup {unknown[0]!r}; `dwd backup ls` lists the ids")
        used = DigestSet(database)
        kept = _choose(repository, rules, [backup for backup in ids if backup not in remove], used)
        removed = [backup for backup in ids if backup not in kept]
        if not dry_run:
            target.check_lock()
            target.delete([manifest_name(backup) for backup in removed])
            target.sync()
            target.delete([name for name, _ in target.list("backups") if _is_leftover(name, kept)])
        unused = ((name, size) for name, size in target.list("objects") if _is_unused(name, used))
        count = freed = 0
        while batch := dict(islice(unused, _BATCH)):
            if not dry_run:
                target.check_lock()
                target.delete(list(batch))
            count, freed = count + len(batch), freed + sum(batch.values())
            show(Progress(count, 0, "objects", "removed"))
        if not dry_run:
            target.sync()
            target.delete([mark_name(digest) for digest in repository.marked() if digest not in used])
    return BackupPruneReport(
        dry_run=dry_run,
        kept=tuple(backup for backup in ids if backup in kept),
        removed=tuple(removed),
        removed_objects=count,
        freed_bytes=freed,
    )


def _choose(repository: Repository, rules: KeepRules, ids: list[str], used: DigestSet) -> set[str]:
    """Return the backups to keep, and add their objects to `used`."""
    created, complete, backup = {}, [], ""
    try:
        for backup in ids:
            manifest = repository.load(backup).manifest
            created[backup] = manifest.created
            if not manifest.unreadable_segments:
                complete.append(backup)
        kept = rules.kept(created) | set(complete[-1:])  # it may have the last good copy of a damaged file
        now = time.time()  # it only ever adds to what is kept
        kept |= rules.kept({other: date for other, date in created.items() if not is_future(date, now)})
        for backup in kept:
            for index, entries in repository.indexes(repository.load(backup).manifest):
                for entry in (index, *entries):
                    used.add(entry.digest)
    except UNUSABLE as error:
        raise NotSafe(f"nothing was removed: {error}. To discard that backup, add --remove {backup}") from error
    return kept


def _is_unused(name: str, used: DigestSet) -> bool:
    digest = digest_of(name)
    return bool(_DRAFT.fullmatch(name)) if digest is None else digest not in used


def _is_leftover(name: str, kept: Collection[str]) -> bool:
    found = BACKUP_ID.search(name)
    is_orphan = (
        found is not None
        and found[0] not in kept
        and (name == signature_name(found[0]) or bool(EPOCH_MARK.fullmatch(name)))
    )
    return is_orphan or bool(_DRAFT.fullmatch(name))
