"""The quota commands, and the scan that adds existing files to a new quota."""

import errno
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import NETWORK_ACCESS, SPANNING_FEATURES, require
from dwd.model.combinations import Combination
from dwd.model.errors import DwError, NamespaceRefusal, NotFound, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import QUOTA_WINDOW_S, QUOTAS_MAX
from dwd.model.quantities import SIZE_MAX, parse_size
from dwd.model.units import KIB
from dwd.statemachine.geo import constraints
from dwd.statemachine.namespace import leases, quotas
from dwd.statemachine.namespace.locate import check_expected, paths, resolve
from dwd.statemachine.namespace.scopes import find_crossing_link
from dwd.statemachine.namespace.shared_quotas import is_copy, owned
from dwd.statemachine.schema import group_version, keys
from dwd.statemachine.schema.quota_commands import DropQuota, PutQuota, ScanQuota
from dwd.statemachine.schema.records import QuotaRecord
from dwd.statemachine.schema.state import State
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import LocalSession, local_session
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.quota_monitor import QuotaMonitor
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews, ShowProgress
from dwd.system.runtime.background import run_periodic
from dwd.system.runtime.time_slicing import TimeSlicer
from dwd.wire.admin import quotas as wire
from dwd.wire.admin.protocol import Progress

_POLL_S: Final = 1.0
_LISTED_BYTES_MAX: Final = 768 * KIB  # a reply must fit in a frame
_ROW_BYTES: Final = 112  # in addition to the path


@attrs.frozen(eq=False)
class QuotaService:
    """The quota service of a node."""

    metadata: Metadata
    mounts: Mounts
    files: FileApi
    monitor: QuotaMonitor

    async def put(self, request: wire.QuotaSetRequest, show: ShowProgress) -> wire.QuotaSetReport:
        """Create or change a quota, and return once it is in force. Raises Refusal, Unreachable."""
        limits, state = _limits(request), self.metadata.state
        await self.metadata.refresh()
        require(state.version, NETWORK_ACCESS, "directory quotas")
        await self.mounts.flush()
        directory = self._local_directory(request.path)
        check_expected(request.path, directory.number, request.if_inode)
        before = state.quotas.of_directory(directory.number)
        try:
            if before is not None and not self._is_counting(before):
                project = (await self.metadata.perform(PutQuota(directory.number, *limits))).value
            else:
                project = await self._create(PutQuota(directory.number, *limits), show, is_new=before is None)
        except NamespaceRefusal as refusal:
            raise await self._explained(refusal, request.path, directory) from refusal
        await self.metadata.barrier()
        if before is not None and (_is_lower(limits[0], before.bytes_max) or _is_lower(limits[1], before.inodes_max)):
            await trio.sleep(QUOTA_WINDOW_S)  # until no mount relies on the old limit
        await self.monitor.refresh_paths()
        quota = state.quotas.by_id.get(project)
        if quota is None:
            raise NotFound(f"the quota of {request.path} was removed while it was being set")
        row = self.monitor.row(quota)
        return wire.QuotaSetReport(
            path=row.path,
            used_bytes=row.used_bytes,
            limit_bytes=row.limit_bytes,
            used_inodes=row.used_inodes,
            limit_inodes=row.limit_inodes,
            warnings=self._warnings(quota),
        )

    async def boundary(
        self, views: ReadViews, request: wire.BoundaryRequest, show: ShowProgress
    ) -> wire.BoundaryReport:
        """Find or prepare the quota that bounds a token's scope. Raises Refusal, Unreachable."""
        await self.mounts.flush()
        directory, state = self._directory(request.path), self.metadata.state
        before = 0 if directory.number == ROOT else state.quotas.by_directory.get(directory.number, 0)
        if not request.prepares or directory.number == ROOT:
            return wire.BoundaryReport(directory=directory.number, project=before)
        try:
            project = before
            if not before or self._is_counting(state.quotas.by_id[before]):
                self._local_directory(request.path)
                project = await self._create(PutQuota(directory.number, None, None), show, is_new=not before)
        except NamespaceRefusal as refusal:
            cause = await self._explained(refusal, request.path, directory)
            raise Refusal(f"a token's directory needs a quota of its own, but {cause}") from refusal
        if linked := await views.request(partial(_crossing_link, directory.number), show):
            if not before:
                await self.metadata.perform(DropQuota(project))
            raise Refusal(
                f"{linked} has, or had, hard links inside and outside {request.path}; make the inner one a copy"
            )
        return wire.BoundaryReport(directory=directory.number, project=project)

    async def _create(self, operation: PutQuota, show: ShowProgress, *, is_new: bool) -> int:
        if is_new:  # before any mount loses its caches
            quotas.check_new(self.metadata.state, self.metadata.state.directory(operation.directory))
        async with self._without_exclusive_mounts():
            project = (await self.metadata.perform(operation)).value
            if project in self.metadata.state.quotas.pending:
                await self.metadata.perform(ScanQuota(project))
            project = self.metadata.state.quotas.by_directory.get(operation.directory, project)
            await self._scan(project, show)
        return project

    def _warnings(self, quota: QuotaRecord) -> tuple[str, ...]:
        older = [
            mount.label for mount in self.mounts.all() if mount.peer is not None and mount.version < NETWORK_ACCESS
        ]
        warnings = [f"the mount at {label} runs an older release and ignores quotas; remount it" for label in older]
        if 0 < quota.bytes_max < quota.total_bytes or 0 < quota.inodes_max < quota.total_inodes:
            warnings.append("the directory already exceeds its quota; nothing is deleted, but it cannot grow")
        return tuple(warnings)

    async def _explained(self, refusal: NamespaceRefusal, path: str, directory: Inode) -> Refusal:
        if refusal.number == errno.EXDEV and (conflict := quotas.conflict(self.metadata.state, directory)):
            return Refusal(f"{path}: {conflict.message}")
        if refusal.number == errno.EXDEV:
            require(self.metadata.state.version, SPANNING_FEATURES, "quotas that span groups")
            return Refusal(f"a partition at or below {path} is changing groups; try again")
        if refusal.number == errno.EOVERFLOW:
            return Refusal(f"the volume has {QUOTAS_MAX} quotas, which is the limit")
        if refusal.number == errno.EEXIST and (other := quotas.overlapping(self.metadata.state, directory)):
            await self.monitor.refresh_paths()
            owner = (
                "a directory above its partition" if is_copy(self.metadata.state, other) else self.monitor.path(other)
            )
            return Refusal(f"quotas cannot be nested: {path} overlaps the quota of {owner}")
        return Refusal(f"cannot set a quota on {path}: {refusal}")

    async def show(self, request: wire.QuotaListRequest) -> wire.QuotasReport:
        """Return the quotas. Raises Unreachable, Overloaded."""
        await self.metadata.refresh()
        await self.monitor.refresh_paths()
        return quota_page(map(self.monitor.row, owned(self.metadata.state)), request.offset)

    async def remove(self, request: wire.QuotaRemoveRequest) -> wire.QuotaRemoveReport:
        """Remove a quota. Raises NotFound if the directory has none."""
        await self.mounts.flush()
        project = self.metadata.state.quotas.by_directory.get(self._local_directory(request.path).number)
        if project is None:
            raise NotFound(f"{request.path} has no quota; see `dwd quota ls`")
        if not request.dry_run:
            await self.metadata.perform(DropQuota(project))
            await self.metadata.barrier()
        return wire.QuotaRemoveReport(removed=request.path, dry_run=request.dry_run)

    async def run(self) -> None:
        """Scan pending quotas and finish interrupted scans, until cancelled. Runs on the leader."""
        await run_periodic("quota-scan", _POLL_S, self._resume_scan, retry_on=DwError)

    async def _resume_scan(self) -> None:
        state = self.metadata.state
        pending = [project for project in state.quotas.pending if quotas.can_begin(state, state.quotas.by_id[project])]
        if not (pending or any(state.store.range(*keys.table(b"i"), 1))):
            return
        async with self._without_exclusive_mounts():
            for project in pending:
                await self.metadata.perform(ScanQuota(project))
            while cursors := list(state.store.range(*keys.table(b"i"), 1)):
                await self._scan(keys.number_of(cursors[0][0]), lambda _: None)

    def _without_exclusive_mounts(self) -> AbstractAsyncContextManager[LocalSession]:
        """Open a session, so that no mount caches inodes without a lease while they are being changed."""
        return local_session(self.metadata, self.mounts, self.files, "quota scan")

    async def _scan(self, project: int, show: ShowProgress) -> None:
        state = self.metadata.state
        if project in state.quotas.scanning:  # no lease is granted from now on
            ended = trio.Event()
            self.mounts.recalling.when_clear(
                lambda: leases.in_force(state) if state.quotas.scanning else set(), ended.set
            )
            await ended.wait()
        slicer = TimeSlicer()
        while any(state.store.range(*keys.rows_of(b"i", project), 1)):
            await self.metadata.perform(ScanQuota(project))
            await self.metadata.catch_up()
            if (quota := state.quotas.by_id.get(project)) is not None:
                show(Progress(quota.total_inodes, 0, "inodes", "counting existing files"))
            await slicer.pause()

    def _directory(self, path: str) -> Inode:
        inode = resolve(self.metadata.state, read_name(path))
        if not inode.is_directory:
            raise Refusal(f"{path} is not a directory")
        return inode

    def _local_directory(self, path: str) -> Inode:
        """Return a directory whose quota this region may change. Raises Refusal."""
        group_version.require(self.metadata.state, "quotas")
        directory = self._directory(path)
        if reason := constraints.obstacle(self.metadata.state, directory, Combination.QUOTA_ACTIVE_ACTIVE):
            raise Refusal(f"{path}: {reason}")
        return directory

    def _is_counting(self, quota: QuotaRecord) -> bool:
        return quota.unscanned > 0 or quota.id in self.metadata.state.quotas.pending


def _crossing_link(root: InodeNumber, state: State, progress: QueryProgressCallback) -> str:
    number = find_crossing_link(state, root, progress)
    return "" if number is None else f"{shown_name(paths(state, [number])[number])} (inode {number})"


def quota_page(quotas: Iterable[wire.QuotaRow], offset: int) -> wire.QuotasReport:
    """Return the quotas by path from `offset` on, as many as fit in a reply."""
    rows = sorted(quotas, key=lambda row: row.path)
    listed, size = list[wire.QuotaRow](), 0
    for row in rows[offset:]:
        size += len(row.path.encode()) + _ROW_BYTES
        if size > _LISTED_BYTES_MAX:
            break
        listed.append(row)
    return wire.QuotasReport(quotas=tuple(listed), quotas_total=len(rows))


def _limits(request: wire.QuotaSetRequest) -> tuple[int | None, int | None]:
    if request.bytes and request.size:
        raise Refusal("--size is another name for --bytes; give only one")
    size = request.bytes or request.size
    if not size and request.inodes is None:
        raise Refusal("give a limit with --bytes or --inodes")
    if request.inodes is not None and not 0 <= request.inodes <= SIZE_MAX:
        raise Refusal(f"--inodes {request.inodes}: must be between 0 and {SIZE_MAX}")
    return parse_size(size) if size else None, request.inodes


def _is_lower(new: int | None, old: int) -> bool:
    return bool(new and (not old or new < old))
