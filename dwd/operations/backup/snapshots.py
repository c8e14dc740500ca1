"""The snapshot commands, and the leader's task that expires snapshots."""

import errno
import logging
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from datetime import UTC, datetime
from functools import partial
from typing import Final, TypeVar

import attrs
import trio

from dwd.model import cluster_version
from dwd.model.errors import DwError, NamespaceRefusal, NameTaken, NotFound, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.inode import type_name
from dwd.model.limits import SNAPSHOTS_MAX
from dwd.model.names import NAME_CHARACTERS_MAX, check_name
from dwd.model.quantities import parse_duration
from dwd.model.units import KIB, NS_PER_S
from dwd.operations.backup.snapshot_pins import SnapshotPins
from dwd.operations.backup.snapshot_restore import Session, TreeRestorer
from dwd.partitions.group_data import GroupData
from dwd.partitions.groups import Groups
from dwd.partitions.volume_files import VolumeFiles
from dwd.partitions.write_barrier import create_snapshot
from dwd.statemachine.namespace.snapshots import pending_deletion
from dwd.statemachine.namespace.tree_diff import components, differences, inodes_on_path
from dwd.statemachine.schema.protection_commands import CreateSnapshot, DeleteSnapshot
from dwd.statemachine.schema.records import SnapshotRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_snapshot import snapshot_state
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import local_session
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.reader import FileReader
from dwd.storage.maintenance.guarded_clock import GuardedClock
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import PROGRESS_INTERVAL_ROWS, ReadViews, ShowProgress
from dwd.system.runtime.background import run_periodic
from dwd.wire import metrics_node
from dwd.wire.admin import snapshots as wire
from dwd.wire.admin.overview import ProtectionRow
from dwd.wire.admin.protocol import Progress
from dwd.wire.metric import Reading

_POLL_S: Final = 1.0
_SUFFIX_CHARACTERS: Final = 24  # of the time and the counter in the name of a series' snapshot
_LISTED_BYTES_MAX: Final = 256 * KIB  # of paths in one diff; a reply must fit in a frame
_ROW_BYTES: Final = 48  # in addition to the path

_T = TypeVar("_T")

log = logging.getLogger("dwd.backup")


@attrs.frozen(eq=False)
class Snapshots:
    """The snapshot service of a node."""

    metadata: Metadata
    mounts: Mounts
    files: FileApi
    reader: FileReader
    views: ReadViews
    clock: GuardedClock
    groups: Groups

    async def create(self, request: wire.SnapshotCreateRequest) -> wire.SnapshotCreateReport:
        """Create a snapshot that includes everything that mounts have written. Raises Refusal, Unreachable."""
        state, keep = self.metadata.state, request.keep
        if keep is not None and not 0 < keep < SNAPSHOTS_MAX:
            raise Refusal(f"--keep {keep}: must be between 1 and {SNAPSHOTS_MAX - 1}")
        series = "" if keep is None else request.name or "auto"
        if request.name:
            check_name("snapshot", request.name, NAME_CHARACTERS_MAX - (_SUFFIX_CHARACTERS if series else 0))
        lifetime_s = parse_duration(request.expire) if request.expire else 0
        await self.metadata.refresh()
        cluster_version.require(state.version, cluster_version.DATA_PROTECTION, "snapshots")
        if state.has_inodes_above_counter and not state.volume.region:
            feature = "snapshots of files that other regions created"
            cluster_version.require(state.version, cluster_version.LEAVING_REGIONS, feature)
        if state.volume.region:
            cluster_version.require(state.version, cluster_version.COMBINED_FEATURES, "snapshots with regions")
        silent = await self.mounts.flush()
        name = request.name if request.name and not series else self._timed_name(series)
        try:
            await self._create(CreateSnapshot(name, series, lifetime_s))
        except NamespaceRefusal as refusal:
            raise _explained(refusal, name) from refusal
        row = _row(_find(state, name))
        members = [snapshot for snapshot in state.snapshots.by_id.values() if series and snapshot.series == series]
        removed = [
            snapshot
            for snapshot in members[: -(keep or 1)]
            if snapshot.changed < row.id and not self._is_pinned(snapshot)
        ]
        for snapshot in removed:
            await self._delete(snapshot)
        await self.metadata.barrier()
        return wire.SnapshotCreateReport(
            name=name,
            id=row.id,
            created=row.created,
            expires=row.expires,
            removed=tuple(snapshot.name for snapshot in removed),
            warnings=tuple(
                f"the mount at {label} did not respond; its latest writes may be missing" for label in silent
            ),
        )

    async def _create(self, operation: CreateSnapshot) -> None:
        try:
            await self.metadata.perform(operation)
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EOPNOTSUPP or not self.metadata.state.partitions.in_use:
                raise
            await create_snapshot(self.metadata, self.groups, operation)

    async def _flush(self) -> None:
        await self.mounts.flush()
        await GroupData(self.metadata, self.groups).flush(pack=False)

    def _is_pinned(self, snapshot: SnapshotRecord) -> bool:
        return SnapshotPins(self.metadata, self.clock).until(snapshot) is not None

    def _timed_name(self, series: str) -> str:
        now = datetime.fromtimestamp(self.clock.now_ns() // NS_PER_S, UTC).strftime("%Y%m%dT%H%M%SZ")
        base = f"{series}-{now}" if series else now
        names = (f"{base}.{count}" if count else base for count in range(SNAPSHOTS_MAX + 1))
        return next(name for name in names if self.metadata.state.snapshots.named(name) is None)

    async def show(self) -> wire.SnapshotsReport:
        """Return all snapshots. Raises Unreachable, Overloaded."""
        await self.metadata.refresh()
        state = self.metadata.state
        rows = tuple(map(_row, state.snapshots.by_id.values()))
        return wire.SnapshotsReport(snapshots=rows, reclaiming=bool(pending_deletion(state)))

    async def remove(self, request: wire.SnapshotRemoveRequest) -> wire.SnapshotRemoveReport:
        """Delete snapshots. Raises NotFound, and deletes none, if one does not exist."""
        await self.metadata.refresh()
        found = [_find(self.metadata.state, name) for name in dict.fromkeys(request.name)]
        if not request.dry_run:
            for snapshot in found:
                await self._delete(snapshot)
            await self.metadata.barrier()
        return wire.SnapshotRemoveReport(removed=tuple(snapshot.name for snapshot in found), dry_run=request.dry_run)

    async def _delete(self, snapshot: SnapshotRecord) -> None:
        try:
            await self.metadata.perform(DeleteSnapshot(snapshot.changed))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.ENOENT:  # otherwise it was deleted concurrently
                raise
        log.info("deleted snapshot %s", snapshot.name)

    async def diff(self, request: wire.SnapshotDiffRequest, show: ShowProgress) -> wire.SnapshotDiffReport:
        """Compare a snapshot with another one or with the current files. Raises NotFound, NamespaceRefusal."""
        await (self.metadata.refresh() if request.new else self._flush())
        state = self.metadata.state
        before, after = _find(state, request.old).volume_id, _find(state, request.new).volume_id if request.new else 0

        def compare(old: State, new: State) -> wire.SnapshotDiffReport:
            rows, total, size = list[wire.ChangeRow](), 0, 0
            for seen, (change, path, inode) in enumerate(differences(old, new, read_name(request.path))):
                if not seen % PROGRESS_INTERVAL_ROWS:
                    trio.from_thread.check_cancelled()
                    trio.from_thread.run_sync(show, Progress(seen, 0, "rows", "metadata"))
                total += change is not None
                if change and request.offset < total <= request.offset + request.limit and size < _LISTED_BYTES_MAX:
                    rows.append(wire.ChangeRow(change=change, type=type_name(inode.mode), path=shown_name(path)))
                    size += len(rows[-1].path.encode()) + _ROW_BYTES
            return wire.SnapshotDiffReport(changes=tuple(sorted(rows, key=lambda row: row.path)), changes_total=total)

        if state.partitions.in_use:
            return await VolumeFiles(self.metadata, self.groups).query(before, after, compare)
        return await self.views.request(
            lambda view, _: compare(snapshot_state(view, before), snapshot_state(view, after) if after else view)
        )

    async def restore(self, request: wire.SnapshotRestoreRequest, show: ShowProgress) -> wire.SnapshotRestoreReport:
        """Copy a path from a snapshot. Raises NotFound, NameTaken, NoSpace or Fault."""
        await self._flush()
        state, label = self.metadata.state, f"restore of snapshot {request.name}"
        volume_id, files = _find(state, request.name).volume_id, VolumeFiles(self.metadata, self.groups)
        snapshot = None if state.partitions.in_use else snapshot_state(state, volume_id)

        async def query(function: Callable[[State, State], _T]) -> _T:
            return await files.query(volume_id, 0, function) if snapshot is None else function(snapshot, state)

        read = partial(files.read, volume_id) if snapshot is None else self.reader.with_state(snapshot).read
        opening = (
            files.session(label) if snapshot is None else local_session(self.metadata, self.mounts, self.files, label)
        )
        return await self._restore(request, TreeRestorer(query, read, None, request.overwrite, show), opening)

    async def _restore(
        self,
        request: wire.SnapshotRestoreRequest,
        restorer: TreeRestorer,
        opening: AbstractAsyncContextManager[Session],
    ) -> wire.SnapshotRestoreReport:
        original = components(read_name(request.path))
        sources = await restorer.query(lambda old, _: inodes_on_path(old, original))
        if len(sources) <= len(original):
            raise NotFound(f"snapshot {request.name!r} does not contain {request.path}")
        names = components(read_name(request.to)) if request.to else original
        path = shown_name(b"/" + b"/".join(names))
        existing = await restorer.query(lambda _, current: inodes_on_path(current, names))
        if len(existing) > len(names) and not request.overwrite:
            raise NameTaken(f"{path} exists; restore to a new path with --to, or pass --overwrite")
        depth = min(len(existing) - 1, max(len(names) - 1, 0))  # of the deepest parent that exists
        if not existing[depth].is_directory or (names != original and depth < len(names) - 1):
            raise NotFound(f"the parent of {path} is not a directory of the volume")
        if not names and not sources[-1].is_directory:
            raise Refusal(f"{request.path} is not a directory, so it cannot replace /")
        async with AsyncExitStack() as stack:
            restorer.session = None if request.dry_run else await stack.enter_async_context(opening)
            parent = b"".join(b"/" + name for name in names[:depth])
            await restorer.restore(sources[-max(len(names) - depth, 1) :], names[depth:], existing[depth], parent)
        totals = attrs.asdict(restorer.totals) | {"problems": tuple(restorer.totals.problems)}
        return wire.SnapshotRestoreReport(path=path, dry_run=request.dry_run, **totals)

    async def run(self) -> None:
        """Delete expired snapshots until cancelled. Runs on the leader."""
        await run_periodic("snapshot-expiry", _POLL_S, self._expire, retry_on=DwError)

    async def _expire(self) -> None:
        state = self.metadata.state
        for snapshot in state.snapshots.by_id.values():
            is_over = snapshot.expires and self.clock.has_elapsed(snapshot.created, snapshot.expires)
            if is_over and not self._is_pinned(snapshot):
                await self._delete(snapshot)

    def readings(self) -> Iterator[Reading]:
        """Yield the number of snapshots."""
        yield Reading(metrics_node.SNAPSHOTS, {(): len(self.metadata.state.snapshots.by_id)})

    def protection_rows(self) -> Iterator[ProtectionRow]:
        """Yield the dashboard's row, if there are snapshots."""
        table = self.metadata.state.snapshots
        if table.latest is not None:
            detail = f"{len(table.by_id)} of at most {SNAPSHOTS_MAX}; the latest is {table.latest.name}"
            yield ProtectionRow(subject="snapshots", ok=True, last_success=_row(table.latest).created, detail=detail)


def _find(state: State, name: str) -> SnapshotRecord:
    found = state.snapshots.named(name)
    if found is None:
        raise NotFound(f"there is no snapshot named {name[:NAME_CHARACTERS_MAX]!r}")
    return found


def _explained(refusal: NamespaceRefusal, name: str) -> Refusal:
    if refusal.number == errno.EEXIST:
        return NameTaken(f"snapshot {name!r} already exists")
    if refusal.number == errno.EDQUOT:
        return Refusal(f"the volume has {SNAPSHOTS_MAX} snapshots, which is the limit; delete some first")
    if refusal.number == errno.EBUSY:
        return Refusal("this region is a witness, is being resynced or lacks file data; see `dwd region ls`")
    return Refusal(f"cannot create snapshot {name!r}: {refusal}")


def _row(snapshot: SnapshotRecord) -> wire.SnapshotRow:
    return wire.SnapshotRow(
        name=snapshot.name,
        id=snapshot.changed,
        created=snapshot.created // NS_PER_S,
        expires=snapshot.expires // NS_PER_S or None,
        series=snapshot.series,
        inodes=snapshot.inodes,
    )
