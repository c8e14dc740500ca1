"""The retention commands. They keep no state of their own, so an interrupted one is finished by running it again."""

import errno
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, aclosing
from typing import Final

import attrs
import trio

from dwd.model.cluster_version import SECURITY, require
from dwd.model.combinations import Combination
from dwd.model.errors import NamespaceRefusal, NotFound, Refusal
from dwd.model.escaping import read_name, shown_name
from dwd.model.inode import Inode
from dwd.model.quantities import parse_duration
from dwd.model.units import NS_PER_S
from dwd.statemachine.geo import constraints
from dwd.statemachine.namespace.locate import paths
from dwd.statemachine.namespace.partitions import ancestors
from dwd.statemachine.namespace.retention import HOLDS_MAX
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema import retention_rows as rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.retention_commands import PlaceHold, ReleaseHold, Retain, SealTarget
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import local_session
from dwd.storage.files.mounts import Mounts
from dwd.storage.maintenance.core.retention_period import retention_end
from dwd.storage.maintenance.retention_walk import BatchSealer, Found, Totals, find, remote_partitions, walk
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ReadViews, ShowProgress
from dwd.wire.admin import retention as wire
from dwd.wire.admin.protocol import Progress

ALREADY_LONGER: Final = "is already retained for longer, and retention cannot be shortened"
_NAME_CHARACTERS_MAX: Final = 64
_REASON_CHARACTERS_MAX: Final = 500
_WRITE_BACK_S: Final = 1.5  # a mount on another node sends what it has buffered without a lease within this time
_UNSEALED: Final = SealRecord()


@attrs.frozen(eq=False)
class RetentionService:
    """The retention service of a node."""

    metadata: Metadata
    mounts: Mounts
    files: FileApi
    views: ReadViews
    replicated: Callable[[list[RealmRecord]], Awaitable[None]]  # waits until all regions have these realms' seals

    async def retain(self, request: wire.RetentionSetRequest, show: ShowProgress) -> wire.RetentionChangeReport:
        """Set or extend retention periods. Raises Refusal, Unreachable."""
        now, began = time.time_ns(), trio.current_time()
        until = retention_end(request.period, request.until, -(-now // NS_PER_S)) * NS_PER_S
        newest = now - parse_duration(request.min_age) * NS_PER_S if request.min_age else None
        longer = 0

        def command(targets: tuple[SealTarget, ...]) -> Retain:
            return Retain(targets, until, max(1, until - now - int((trio.current_time() - began) * NS_PER_S)))

        def is_wanted(inode: Inode, record: SealRecord) -> bool:
            nonlocal longer
            if (request.only_new and record.until) or not (newest is None or inode.ctime <= newest):
                return False
            longer += record.until > until
            return record.until < until

        totals, warnings = await self._seal(request, command, is_wanted, lambda record: record.until >= until, show)
        if longer and longer == totals.unchanged and not (totals.files or totals.directories or totals.problems):
            raise Refusal(f"{request.path} {ALREADY_LONGER}")
        if longer:
            warnings.append(f"{longer:,} files or directories keep a longer retention, which cannot be shortened")
        return _report(request, totals, warnings, until=until // NS_PER_S)

    async def hold(self, request: wire.HoldRequest, show: ShowProgress) -> wire.RetentionChangeReport:
        """Place a legal hold. Raises Refusal, Unreachable."""
        name, reason = request.name, request.reason
        if not (name.strip() and name.isprintable() and len(name) <= _NAME_CHARACTERS_MAX):
            raise Refusal(f"--name must have 1 to {_NAME_CHARACTERS_MAX} printable characters")
        if not reason.isprintable() or len(reason) > _REASON_CHARACTERS_MAX:
            raise Refusal(f"--reason must have at most {_REASON_CHARACTERS_MAX} printable characters")
        totals, warnings = await self._seal(
            request,
            lambda targets: PlaceHold(targets, name, reason),
            lambda _, record: name not in record.holds,
            lambda record: name in record.holds,
            show,
        )
        hold = rows.find_hold(self.metadata.state, name)
        if reason and hold is not None and hold.reason != reason and not request.dry_run:
            warnings.append("the hold already existed, and its reason was not changed")
        return _report(request, totals, warnings, hold=name)

    async def _seal(
        self,
        request: wire.RetentionSetRequest | wire.HoldRequest,
        command: Callable[[tuple[SealTarget, ...]], Retain | PlaceHold],
        is_wanted: Callable[[Inode, SealRecord], bool],
        is_done: Callable[[SealRecord], bool],
        show: ShowProgress,
    ) -> tuple[Totals, list[str]]:
        state, totals, session = self.metadata.state, Totals(), None
        remote = remote_partitions(state)
        await self._check_supported()
        silent = await self.mounts.flush()
        realms = self._realms(self._find(request.path))  # before any mount loses its caches
        async with AsyncExitStack() as stack:
            if not request.dry_run:  # the session ends exclusive access, and its commands recall leases
                opening = local_session(self.metadata, self.mounts, self.files, "retention")
                session = await stack.enter_async_context(opening)
                if sum(node.is_present for node in state.nodes()) > 1:
                    await trio.sleep(_WRITE_BACK_S)
                silent = await self.mounts.flush()
            sealer = BatchSealer(state, self.views, session, command, is_done, totals)
            try:
                pages = walk(state, self._find(request.path), remote)
                async for page in await stack.enter_async_context(aclosing(pages)):
                    for found in page:
                        if is_wanted(found.inode, self._record(found)):
                            await sealer.add(found)
                        else:
                            totals.unchanged += 1
                    _show(show, totals)
                await sealer.finish()
            except NamespaceRefusal as refusal:
                if refusal.number == errno.EOVERFLOW:
                    raise Refusal(f"the volume has {HOLDS_MAX} legal holds, which is the limit") from refusal
                self._realms(self._find(request.path))
                raise
        if realms and not request.dry_run:
            await self.replicated(realms)
        older = [mount.label for mount in self.mounts.all() if mount.peer is not None and mount.version < SECURITY]
        return totals, [
            *(f"the mount at {label} did not respond; its buffered writes may be refused" for label in silent),
            *(f"the mount at {label} is of an older release and reports refusals late; remount it" for label in older),
        ]

    async def release(self, request: wire.ReleaseRequest, show: ShowProgress) -> wire.RetentionChangeReport:
        """Release files from a legal hold. Raises NotFound if none below the path is in it."""
        state, totals, retained = self.metadata.state, Totals(), 0
        remote = remote_partitions(state)
        await self._check_supported()
        top = self._find(request.path)
        if reason := constraints.obstacle(state, top.inode, Combination.RETENTION_ACTIVE_ACTIVE):
            raise Refusal(f"{request.path}: {reason}")
        async with aclosing(walk(state, top, remote)) as pages:
            async for page in pages:
                held = {found.inode.number: found for found in page if request.name in self._record(found).holds}
                totals.unchanged += len(page) - len(held)
                for number, found in list(held.items()):
                    if reason := constraints.obstacle(state, found.inode, Combination.RETENTION_ACTIVE_ACTIVE):
                        totals.problem(held.pop(number).path, reason)
                for found in held.values():
                    totals.count(found.inode)
                    record = self._record(found)
                    retained += bool(record.until or len(record.holds) > 1)
                for realm in () if request.dry_run else {found.inode.realm for found in held.values()}:
                    numbers = tuple(number for number, found in held.items() if found.inode.realm == realm)
                    await self.metadata.perform(ReleaseHold(numbers, request.name))
                    await self.metadata.catch_up()
                _show(show, totals)
        if not (totals.files or totals.directories or totals.problems):
            raise NotFound(f"{request.path} is not under the legal hold {request.name!r}; see `dwd retention show`")
        await self.metadata.barrier()
        warnings = [f"{retained:,} files or directories stay sealed by retention or another hold"] if retained else []
        return _report(request, totals, warnings, hold=request.name)

    async def show(self, request: wire.RetentionShowRequest, show: ShowProgress) -> wire.RetentionReport:
        """Report on a path and everything below it, or on the volume. Raises Refusal, Unreachable."""
        state = self.metadata.state
        remote = remote_partitions(state)
        await (self.mounts.flush() if request.path else self.metadata.refresh())
        top = self._find(request.path) if request.path else None
        summary, own = rows.summary(state), _UNSEALED if top is None else self._record(top)
        counts = Counter(
            files=summary.files, directories=summary.directories, retained=summary.retained, held=summary.held
        )
        names: set[str] = set()
        if top is not None:
            counts = await self._count(top, remote, names, show)
        return wire.RetentionReport(
            path=request.path or None,
            sealed=None if top is None else own.is_sealed,
            until=own.until // NS_PER_S or None,
            expires=max(own.until, summary.stepped + own.due - summary.clock) // NS_PER_S if own.until else None,
            sealed_files=counts["files"],
            sealed_directories=counts["directories"],
            unsealed_files=None if top is None else counts["unsealed"],
            retained=counts["retained"],
            on_hold=counts["held"],
            clock_lag_s=round(summary.lag / NS_PER_S, 3),
            holds=tuple(
                wire.HoldRow(name=hold.name, reason=hold.reason, placed=hold.placed // NS_PER_S, inodes=hold.inodes)
                for hold in rows.holds(state)
                if top is None or hold.name in names
            ),
        )

    async def _count(self, top: Found, remote: set[int], names: set[str], show: ShowProgress) -> Counter[str]:
        """Count the paths of a tree, and add the names of their holds to `names`."""
        counts = Counter[str]()
        async with aclosing(walk(self.metadata.state, top, remote)) as pages:
            async for page in pages:
                for found in page:
                    record = self._record(found)
                    names.update(record.holds)
                    counts["directories" if found.inode.is_directory else "files"] += record.is_sealed
                    counts["unsealed"] += not (record.is_sealed or found.inode.is_directory)
                    counts["retained"] += bool(record.until)
                    counts["held"] += bool(record.holds)
                show(Progress(counts["files"] + counts["unsealed"], 0, "files", "examined"))
        return counts

    async def _check_supported(self) -> None:
        await self.metadata.refresh()
        require(self.metadata.state.version, SECURITY, "retention and legal holds")
        group_version.require(self.metadata.state, "retention and legal holds")

    def _realms(self, top: Found) -> list[RealmRecord]:
        """Return the realms of a tree. Raises Refusal unless this region can seal all of them."""
        state = self.metadata.state
        realms = [
            realm
            for realm in region_rows.realms(state).values()
            if realm.root and (realm.id == top.inode.realm or top.inode.number in ancestors(state, realm.root))
        ]
        for realm in realms:
            if reason := constraints.obstacle(state, state.inode(realm.root), Combination.RETENTION_ACTIVE_ACTIVE):
                path = top.path if realm.id == top.inode.realm else paths(state, [realm.root])[realm.root]
                raise Refusal(f"{shown_name(path)}: {reason}")
        return realms

    def _find(self, path: str) -> Found:
        if not path:
            raise Refusal("the path is empty; use / for the whole volume")
        return find(self.metadata.state, read_name(path))

    def _record(self, found: Found) -> SealRecord:
        return rows.find_seal(self.metadata.state, found.inode.number) or _UNSEALED


def _show(show: ShowProgress, totals: Totals) -> None:
    show(Progress(totals.files + totals.directories + totals.unchanged, 0, "files", "examined"))


def _report(
    request: wire.RetentionSetRequest | wire.HoldRequest | wire.ReleaseRequest,
    totals: Totals,
    warnings: list[str],
    *,
    until: int | None = None,
    hold: str | None = None,
) -> wire.RetentionChangeReport:
    return wire.RetentionChangeReport(
        path=request.path,
        until=until,
        hold=hold,
        files=totals.files,
        directories=totals.directories,
        unchanged=totals.unchanged,
        problems=tuple(totals.problems),
        problems_total=totals.problems_total,
        warnings=tuple(warnings),
        dry_run=request.dry_run,
    )
