"""`dwd backup fill`, which walks a backup's segments and has the cluster store those that it lacks (ADR 82)."""

import os
import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, TypeVar

import attrs

from dwd.cli.admin_client import open_admin
from dwd.model.buckets import is_url
from dwd.model.errors import (
    BrickFault,
    Fault,
    NoSpace,
    NotLeader,
    Overloaded,
    Unreachable,
    VolumeMismatch,
)
from dwd.model.escaping import shown_name
from dwd.model.ids import SegmentId
from dwd.model.segment import Segment
from dwd.operations.backup.core.objects import UNREADABLE, Entry
from dwd.operations.backup.io.affected_files import incompleteness
from dwd.operations.backup.io.bounded import in_parallel
from dwd.operations.backup.io.decryption import unlock_backup
from dwd.operations.backup.io.repository import ShowProgress, open_repository
from dwd.partitions.groups import command_failure
from dwd.system.host.key_source import KeySource
from dwd.wire.admin import backup_fill as wire
from dwd.wire.admin.backup import BackupFillReport
from dwd.wire.admin.command import AdminCommand, Request
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.reports import Report

_ATTEMPTS: Final = 20  # enough for an election, or for a brick to be marked as failed
_RETRY_S: Final = 1.5
_TRANSIENT: Final = frozenset(error.code for error in (BrickFault, NotLeader, Overloaded, Unreachable, NoSpace))
_PROBLEMS_MAX: Final = 100  # in a report; the rest are counted

_ReportT = TypeVar("_ReportT", bound=Report)


def fill(data: Path, location: str, keys: Sequence[KeySource], show: ShowProgress) -> BackupFillReport:
    """Fill the volume that the daemon of `data` serves. Raises Refusal, Fault."""
    awaited = _call(data, wire.UNFILLED, wire.UnfilledRequest())
    with open_repository(location, streams=False) as repository:
        manifest = repository.load(repository.choose(awaited.backup)).manifest
        if manifest.merkle_root != awaited.merkle_root:
            raise VolumeMismatch(
                f"backup {manifest.id} in {location} is not the one that this volume was restored from"
            )
        for _ in repository.indexes(manifest):  # the Merkle root, which the restore has authenticated, is checked last
            show(Progress(0, 0, "", "checking the indexes"))
        decoder = unlock_backup(repository, manifest, keys)
        key = decoder.key.secret.hex() if decoder.key is not None and decoder.seals_segments else ""
        run = _Fill(data, shown_name(os.fsencode(location if is_url(location) else os.path.abspath(location))), key)
        segments, passed = decoder.segments(repository, manifest), 0
        while batch := list(islice(segments, wire.SEGMENTS_PER_QUERY)):
            for size in run.store(batch):
                passed += size
                show(Progress(passed, max(passed, manifest.data_bytes), "bytes", "filled"))
    if not run.problems_total:
        _call(data, wire.END_FILL, Request())
    return BackupFillReport(
        id=manifest.id,
        filled_segments=run.filled,
        skipped_segments=run.skipped,
        unreadable_segments=manifest.unreadable_segments,
        problems=tuple(run.problems),
        problems_total=run.problems_total,
        warnings=incompleteness(manifest),
    )


@attrs.define(eq=False)
class _Fill:
    _data: Path
    _target: str
    _key: str
    filled: int = 0
    skipped: int = 0
    problems: list[str] = attrs.Factory(list)
    problems_total: int = 0

    def store(self, batch: Sequence[tuple[Segment, Entry]]) -> Iterator[int]:
        """Store those of the segments that the volume lacks. Yield amounts of live data as they are dealt with."""
        objects = {
            segment.id: wire.SegmentObject(segment.id, entry.digest, entry.length)
            for segment, entry in batch
            if entry != UNREADABLE
        }
        live, waiting = {segment.id: segment.live for segment, _ in batch}, self._unfilled(list(objects))
        self.skipped += len(objects) - len(waiting)
        yield sum(live.values()) - sum(live[number] for number in waiting)
        step = wire.SEGMENTS_PER_FILL
        parts = [[objects[number] for number in waiting[at : at + step]] for at in range(0, len(waiting), step)]
        for part, problems in zip(parts, in_parallel((0, partial(self._store, part)) for part in parts), strict=True):
            self.filled += len(part) - len(problems)
            self.problems_total += len(problems)
            self.problems += problems[: _PROBLEMS_MAX - len(self.problems)]
            yield sum(live[source.segment] for source in part)

    def _store(self, objects: Sequence[wire.SegmentObject]) -> list[str]:
        """Send segments until each has shards or proves to be damaged, and return the damage."""
        damaged: dict[SegmentId, str] = {}
        for _ in range(_ATTEMPTS):
            request = wire.FillRequest(
                target=self._target, listed=tuple(source.text for source in objects), key=self._key
            )
            damaged.update(_call(self._data, wire.FILL_SEGMENTS, request).damaged)
            if not self._unfilled([source.segment for source in objects if source.segment not in damaged]):
                return list(damaged.values())
            time.sleep(_RETRY_S)
        raise Fault(f"segment {objects[0].segment:016x} is locked, or its partition is moving; repeat the command")

    def _unfilled(self, numbers: Sequence[SegmentId]) -> tuple[SegmentId, ...]:
        return _call(self._data, wire.UNFILLED, wire.UnfilledRequest(segments=tuple(numbers))).segments


def _call(data: Path, command: AdminCommand[Request, _ReportT], request: Request) -> _ReportT:
    attempts = 0
    while True:
        with open_admin(data) as connection:
            reply = connection.call(command, request, lambda _: None)
        if not isinstance(reply, Failed):
            return reply
        if (attempts := attempts + 1) == _ATTEMPTS or reply.code not in _TRANSIENT:
            raise command_failure(reply)
        time.sleep(_RETRY_S)
