"""Verification of backups: every signature and Merkle root, and every object once.

It takes no lock, so that it works on read-only media. Its only writes are the marks of damaged objects.
"""

import errno
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import attrs

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.display import shown_duration
from dwd.model.errors import CorruptStore, DwError, ObjectArchived, WrongKey
from dwd.operations.backup.core.manifest import Manifest
from dwd.operations.backup.core.objects import Entry
from dwd.operations.backup.core.order import is_future
from dwd.operations.backup.io.affected_files import affected_files, incompleteness
from dwd.operations.backup.io.bounded import DigestSet, in_parallel, scratch_database
from dwd.operations.backup.io.decryption import unlock_backup
from dwd.operations.backup.io.repository import (
    UNPINNED,
    UNUSABLE,
    ObjectDamaged,
    Repository,
    ShowProgress,
    Signers,
    mark_name,
    no_progress,
    open_repository,
)
from dwd.system.host.key_source import KeySource
from dwd.wire.admin.backup import BackupVerifyReport
from dwd.wire.admin.protocol import Progress

_NAMED_MAX: Final = 100  # damaged objects named per backup; the rest are counted


@attrs.define(eq=False)
class _Verifier:
    repository: Repository
    intact: DigestSet
    archived: DigestSet
    show: ShowProgress
    keys: Callable[[], Sequence[KeySource]]
    objects: int = 0
    read_bytes: int = 0
    archived_objects: int = 0
    verified: list[str] = attrs.field(factory=list)
    signers: set[str] = attrs.field(factory=set)
    newest: int | None = None
    problems: list[str] = attrs.field(factory=list)
    affected: list[str] = attrs.field(factory=list)
    warnings: list[str] = attrs.field(factory=list)
    _can_mark: bool = True

    def check(self, backup: str) -> None:
        """Verify one backup. They are passed from newest to oldest."""
        problems: list[str] = []
        damaged: set[bytes] = set()
        try:
            manifest = self.repository.load(backup).manifest
            self.warnings += incompleteness(manifest)
            self.signers.add(manifest.signer)
            self.newest = manifest.created if self.newest is None else self.newest
            self._check_objects(manifest, problems, damaged)
            self.repository.target.finish()
            if damaged and not self.affected and not self.repository.target.is_stream:
                self._name_files(manifest, damaged)
        except UNUSABLE as error:
            problems.append(str(error))
            if isinstance(error, ObjectDamaged):
                self._mark(error.entry)
        except ObjectArchived as error:  # a manifest or an index, without which the other objects are unknown
            problems.append(str(error))
            self._count_archived(error)
        if not problems:
            self.verified.append(backup)
        elif self.repository.target.is_stream or backup in self.repository.ids():  # else it was pruned meanwhile
            self.problems += (f"backup {backup}: {problem}" for problem in problems)

    def _name_files(self, manifest: Manifest, damaged: set[bytes]) -> None:
        try:
            decoder = unlock_backup(self.repository, manifest, self.keys())
        except WrongKey as error:
            self.warnings.append(f"cannot name the affected files: {error}")
            return
        with suppress(CorruptStore, *UNDECODABLE):  # damaged metadata is among the problems already
            self.affected = affected_files(self.repository, manifest, damaged, decoder)

    def _check_objects(self, manifest: Manifest, problems: list[str], damaged: set[bytes]) -> None:
        count = archived = 0
        for entry, damage in in_parallel(self._reads(manifest)):
            if isinstance(damage, ObjectArchived):
                archived += 1
                self._count_archived(damage)
                continue
            self.objects += 1
            self.read_bytes += entry.length
            self.show(Progress(self.read_bytes, 0, "bytes", "verified"))
            if not damage:
                self.intact.add(entry.digest)
                continue
            self._mark(entry)
            count += 1
            if count <= _NAMED_MAX:
                problems.append(damage)
                damaged.add(entry.digest)
        if count > _NAMED_MAX:
            problems.append(f"{count - _NAMED_MAX} more objects are damaged or missing")
        if archived:
            problems.append(f"{archived} objects are archived, and could not be verified")

    def _count_archived(self, error: ObjectArchived) -> None:
        self.archived_objects += self.archived.add(str(error).encode())  # the message names the object

    def _reads(self, manifest: Manifest) -> Iterator[tuple[int, Callable[[], tuple[Entry, str | ObjectArchived]]]]:
        for entry in self.repository.entries(manifest):
            if self.repository.target.is_stream or entry.digest not in self.intact:
                yield entry.length, partial(_damage, entry, self.repository.reader(entry))

    def _mark(self, entry: Entry) -> None:
        if self._can_mark and not self.repository.target.is_stream:
            try:
                self.repository.target.put(mark_name(entry.digest), b"")
            except DwError as error:
                self._can_mark = False
                self.warnings.append(f"cannot mark the damaged objects ({error}); run `dwd backup create --full`")


def _damage(entry: Entry, read: Callable[[], bytes]) -> tuple[Entry, str | ObjectArchived]:
    try:
        read()
    except ObjectDamaged as damage:
        return entry, str(damage)
    except ObjectArchived as error:
        return entry, error
    except DwError as error:
        cause = error.__cause__
        if isinstance(cause, OSError) and cause.errno == errno.EIO:  # a bad sector, unlike an unreachable target
            return entry, str(error)
        raise
    return entry, ""


def _age_problems(created: int, max_age_s: int) -> Iterator[str]:
    now = time.time()
    if is_future(created, now):
        yield (
            f"the age of the newest backup is unknown: it is dated {shown_duration(created - now)} in the future; "
            "check the clocks, and run `dwd backup create`"
        )
    elif now - created > max_age_s:
        yield (
            f"the newest backup is too old: its age is {shown_duration(now - created)}, "
            f"and --max-age allows {shown_duration(max_age_s)}"
        )


def verify(
    location: str,
    *,
    backup: str = "",
    signers: Signers = None,
    max_age_s: int = 0,
    show: ShowProgress = no_progress,
    keys: Callable[[], Sequence[KeySource]] = tuple,
) -> BackupVerifyReport:
    """Verify one backup, or all. Damage is reported; Refusal or Fault is raised if the target cannot be accessed."""
    with open_repository(location, signers) as repository, scratch_database() as database:
        verifier = _Verifier(repository, DigestSet(database), DigestSet(database, "archived"), show, keys)
        try:
            ids = [repository.choose(backup)] if backup else repository.ids()
        except CorruptStore as error:  # the beginning of a stream
            verifier.problems.append(str(error))
            ids = []
        for backup_id in reversed(ids):
            verifier.check(backup_id)
    problems = verifier.problems
    if not problems and not verifier.verified:
        problems.append(f"{location} contains no backups")
    if max_age_s and verifier.newest is not None:
        problems += _age_problems(verifier.newest, max_age_s)
    if verifier.archived_objects:
        verifier.warnings.append(
            "archived objects are not damaged, but a backup that depends on them cannot be verified or restored until "
            "the object store has restored them"
        )
    return BackupVerifyReport(
        verified=tuple(reversed(verifier.verified)),
        newest=verifier.newest,
        objects=verifier.objects,
        read_bytes=verifier.read_bytes,
        signers=tuple(sorted(verifier.signers)),
        pinned=signers is not None,
        problems=tuple(problems),
        affected_files=tuple(verifier.affected),
        archived_objects=verifier.archived_objects,
        warnings=(*verifier.warnings, *([UNPINNED] if signers is None else [])),
    )
