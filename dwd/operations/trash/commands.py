"""The trash commands, which cover all groups."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, nullcontext
from functools import partial
from operator import attrgetter
from typing import Final, TypeVar

import attrs
import trio

from dwd.model import cluster_version
from dwd.model.errors import NameTaken, NotFound, Refusal, Unreachable
from dwd.model.escaping import read_name, shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import type_name
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.quantities import parse_duration
from dwd.model.units import DAY_S, KIB, NS_PER_S
from dwd.operations.backup.snapshot_restore import Query, RestoreTotals
from dwd.operations.trash.group_trash import PAGE_ROWS, GroupTrash
from dwd.operations.trash.removals import (
    Directories,
    Item,
    Listing,
    is_within,
    may_lack_files,
    newest_versions,
    removal_ending_at,
)
from dwd.operations.trash.restore import TrashRestorer
from dwd.partitions.fan_out import FanOut
from dwd.partitions.group_data import GroupData
from dwd.partitions.volume_files import VolumeFiles
from dwd.ports import WallClock
from dwd.statemachine.namespace.tree_diff import components, inodes_on_path
from dwd.statemachine.schema import keys, records, trash_settings
from dwd.statemachine.schema.records import RemovalRecord
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.trash_settings import DAYS_MAX, TrashSettings
from dwd.storage.files.api import FileApi
from dwd.storage.files.local_session import local_session
from dwd.storage.files.mounts import Mounts
from dwd.storage.files.reader import FileReader
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.documents import Documents
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.metadata.read_views import ShowProgress
from dwd.wire import metrics_node
from dwd.wire.admin import trash as wire
from dwd.wire.admin.command import AnyAdminCommand, Request
from dwd.wire.admin.protocol import Progress
from dwd.wire.metric import Reading

_LISTED_BYTES_MAX: Final = 512 * KIB  # a reply must fit in a frame
_ROW_BYTES: Final = 96  # in addition to the path
_CALL_ROWS: Final = 128  # of each list in a call to a group, which must fit in CALL_BYTES_MAX
_RESTORED_MAX: Final = 5_000_000  # items that one restore holds in memory, about 500 bytes each
_WARNINGS_MAX: Final = 20
_LABEL: Final = "restore from the trash"

_T = TypeVar("_T")


@attrs.frozen(eq=False, kw_only=True)
class TrashCommands:
    """The trash service of a node. Methods raise DwError."""

    metadata: Metadata
    mounts: Mounts
    files: FileApi
    reader: FileReader
    space: SpaceTracker
    clock: WallClock
    fan_out: FanOut
    own: GroupTrash
    run_command: Callable[[ShowProgress, AnyAdminCommand, Request], Awaitable[object]]

    async def put(self, request: wire.TrashSetRequest) -> wire.TrashStatusReport:
        """Set the period, and wait until all groups and mounts follow it."""
        if not 0 <= request.days <= DAYS_MAX:
            raise Refusal(f"--days {request.days:g}: give a period between 0 and {DAYS_MAX} days")
        seconds = max(1, round(request.days * DAY_S)) if request.days else 0
        await self.metadata.refresh()
        cluster_version.require(self.metadata.state.version, cluster_version.TRASH, "trash settings")
        await self._flush()  # earlier removals follow the earlier setting
        documents = Documents(self.metadata, keys.TRASH_SETTINGS, TrashSettings, 1)
        await documents.update(trash_settings.NAME, lambda _: TrashSettings(seconds))

        async def confirm(group: int) -> None:
            if (await self._request(group, wire.GroupTrashRequest())).period_s != seconds:
                raise Unreachable("it has not received the setting yet")

        (await self.fan_out.gather(confirm, self._groups())).complete()
        return await self.status()

    async def status(self) -> wire.TrashStatusReport:
        """Return the period and the size."""
        await self.metadata.refresh()
        days = self.metadata.state.trash_period_s / DAY_S
        return wire.TrashStatusReport(
            enabled=days > 0, days=days, inodes=self.space.trash_inodes(), bytes=self.space.trash_bytes()
        )

    async def show(self, request: wire.TrashListRequest, show: ShowProgress) -> wire.TrashReport:
        """List the newest removals."""
        top, directories = _normalized(request.path), Directories()
        listing = Listing(directories, top, request.limit, is_flat=request.all)

        async def add(page: list[Item]) -> None:
            for item in page:
                if not item.record.is_hidden:
                    listing.add(item)

        await self._visit(top, directories, add, show)
        rows, size = [], 0
        for item in listing.newest_first():
            rows.append(_row(item, listing))
            if (size := size + len(rows[-1].path.encode()) + _ROW_BYTES) > _LISTED_BYTES_MAX:
                break
        return wire.TrashReport(entries=tuple(rows), entries_total=listing.total)

    async def empty(self, request: wire.TrashEmptyRequest, show: ShowProgress) -> wire.TrashEmptyReport:
        """Purge everything within a path."""
        count = size = 0

        async def purge(page: list[Item]) -> None:
            nonlocal count, size
            shown = [item.record for item in page if not item.record.is_hidden]
            count, size = count + len(shown), size + sum(record.size for record in shown if record.is_last_link)
            if not request.dry_run:
                await self._purge(page, [])

        await self._visit(_normalized(request.path), Directories(), purge, show)
        return wire.TrashEmptyReport(items=count, bytes=size, dry_run=request.dry_run)

    async def restore(self, request: wire.TrashRestoreRequest, show: ShowProgress) -> wire.TrashRestoreReport:
        """Undo a removal."""
        top, directories = _normalized(request.path), Directories()
        items, warnings, totals = await self._choose(request, directories, show)
        state, new_top = self.metadata.state, _normalized(request.to or request.path)
        volume = VolumeFiles(self.metadata, self.fan_out.groups) if state.partitions.in_use else None

        async def query(function: Callable[[State, State], _T]) -> _T:
            return function(state, state) if volume is None else await volume.query(0, 0, function)

        async def done(purged: list[Item], hidden: list[Item]) -> None:
            if not request.dry_run:
                if volume is not None:  # a copy may be in another group than its source
                    await volume.sync()
                await self._purge(purged, hidden)

        restorer = TrashRestorer(
            query, self.reader.read if volume is None else partial(volume.read, 0), None, overwrite=False, show=show,
            directories=directories, space=self.space, top=top, new_top=new_top, base=await _base(query, top, new_top),
            run_command=partial(self.run_command, show), warnings=warnings, totals=totals,
        )  # fmt: skip
        async with AsyncExitStack() as stack:
            if volume is not None and not request.dry_run:
                restorer.session = await stack.enter_async_context(volume.session(_LABEL))
            elif not request.dry_run:
                opening = local_session(self.metadata, self.mounts, self.files, _LABEL)
                restorer.session = await stack.enter_async_context(opening)
            await restorer.run(items, done)
        return wire.TrashRestoreReport(
            path=shown_name(new_top or b"/"), files=totals.files, directories=totals.directories, bytes=totals.bytes,
            warnings=tuple(warnings[:_WARNINGS_MAX]), problems=tuple(totals.problems),
            problems_total=totals.problems_total, dry_run=request.dry_run,
        )  # fmt: skip

    async def _choose(
        self, request: wire.TrashRestoreRequest, directories: Directories, show: ShowProgress
    ) -> tuple[list[Item], list[str], RestoreTotals]:
        """Return the items to restore, newest first, warnings, and totals with what is asked for but cannot return."""
        if request.since and request.id:
            raise Refusal("give either --since or --id")
        oldest = self.clock.now_ns() - parse_duration(request.since) * NS_PER_S if request.since else 0
        top, found = _normalized(request.path), list[Item]()

        async def add(page: list[Item]) -> None:
            found.extend(item for item in page if not item.record.is_hidden and item.record.time >= oldest)
            if len(found) > _RESTORED_MAX:
                raise Refusal(f"the trash has over {_RESTORED_MAX:,} items there; restore one subdirectory at a time")

        silent = await self._visit(top, directories, add, show)
        found.sort(key=attrgetter("order"), reverse=True)
        last = next((item for item in found if request.id in {"", item.id}), None)
        if last is None:
            advice = "see `dwd trash ls`" if self.metadata.state.trash_period_s else "it is off; see `dwd trash set`"
            raise NotFound(f"the trash has no matching removal at or below {shown_name(top or b'/')}; {advice}")
        asked = found if request.since else await trio.to_thread.run_sync(removal_ending_at, found, last)
        items = await trio.to_thread.run_sync(partial(newest_versions, asked, directories, merges=bool(request.since)))
        warnings, totals = list[str](), RestoreTotals()
        for label in silent:
            totals.report(top or b"/", f"the mount at {label} did not respond, so its latest changes may be missing")
        is_one_file = not request.since and len(items) == 1 and last.path == top and not last.is_directory
        if not is_one_file and await self._may_lack_files(items, oldest if request.since else None):
            totals.report(top or b"/", "removals of that time have expired or were purged, so files may be missing")
        if request.since:
            await trio.to_thread.run_sync(_report_omitted, found, items, totals)
        elif others := len(found) - len(items):
            warnings.append(f"items of other removals that stay in the trash: {others:,}; see --since and --id")
        return items, warnings, totals

    async def _may_lack_files(self, items: Sequence[Item], since: int | None) -> bool:
        """Ask every group. Call this after the scan, during which records may be purged."""
        for group in self._groups():
            purged = (await self._request(group, wire.GroupTrashRequest())).purged
            if await trio.to_thread.run_sync(may_lack_files, items, purged, since):
                return True
        return False

    def _groups(self) -> list[int]:
        return [ROOT_GROUP, *(self.fan_out.groups.running() if self.fan_out.exist else ())]

    async def _request(self, group: int, request: wire.GroupTrashRequest) -> wire.GroupTrashReport:
        if group == ROOT_GROUP:
            return await self.own.handle(request)
        return await self.fan_out.with_retries(
            lambda: self.fan_out.groups.run_command(group, wire.GROUP_TRASH, request)
        )

    async def _flush(self) -> Sequence[str]:
        """Have the mounts send their changes, and return those that did not respond."""
        silent = await self.mounts.flush()
        await GroupData(self.metadata, self.fan_out.groups).flush(pack=False)
        return silent

    async def _scan(
        self, take: Callable[[int, dict[bytes, RemovalRecord]], Awaitable[None]], show: ShowProgress
    ) -> None:
        seen = 0
        for group in self._groups():
            start = b"0"
            while start:
                rows = (await self._request(group, wire.GroupTrashRequest(start=start))).rows
                await take(group, {key: records.REMOVAL.decode(raw) for key, raw in rows})
                start, seen = rows[-1][0] + b"\0" if len(rows) == PAGE_ROWS else b"", seen + len(rows)
                show(Progress(seen, 0, "rows", "trash"))
                await trio.lowlevel.checkpoint()

    async def _visit(
        self, top: bytes, directories: Directories, take: Callable[[list[Item]], Awaitable[None]], show: ShowProgress
    ) -> Sequence[str]:
        """Fill `directories`, pass on the items within a path, and return the mounts that did not respond."""

        async def learn(group: int, page: dict[bytes, RemovalRecord]) -> None:
            for record in page.values():
                directories.add(group, record)

        async def select(group: int, page: dict[bytes, RemovalRecord]) -> None:
            items = (directories.item(group, *row) for row in page.items())
            await take([item for item in items if is_within(item.path, top)])

        await self.metadata.refresh()
        if self.metadata.state.version < cluster_version.TRASH:
            return ()
        silent = await self._flush()
        async with self.fan_out.steady() if self.fan_out.table.in_use else nullcontext():
            await self._scan(learn, show)
            while unnamed := directories.take_unnamed():
                await self._name(unnamed, directories)
            await self._scan(select, show)
        return silent

    async def _name(self, numbers: Sequence[InodeNumber], directories: Directories) -> None:
        for first in range(0, len(numbers), _CALL_ROWS):
            request = wire.GroupTrashRequest(directories=tuple(numbers[first : first + _CALL_ROWS]))
            for group in self._groups():
                for number, (parent, name) in (await self._request(group, request)).names.items():
                    directories.names[InodeNumber(number)] = InodeNumber(parent), name

    async def _purge(self, purged: list[Item], hidden: list[Item]) -> None:
        for group in {item.group for item in (*purged, *hidden)}:
            purge, hide = (tuple(item.key for item in items if item.group == group) for items in (purged, hidden))
            for first in range(0, max(len(purge), len(hide)), _CALL_ROWS):
                page = slice(first, first + _CALL_ROWS)
                await self._request(group, wire.GroupTrashRequest(purge=purge[page], hide=hide[page]))

    def readings(self) -> Iterator[Reading]:
        """Yield the size of the trash."""
        yield Reading(metrics_node.TRASH_BYTES, {(): self.space.trash_bytes()})
        yield Reading(metrics_node.TRASH_INODES, {(): self.space.trash_inodes()})


def _report_omitted(found: Sequence[Item], chosen: Sequence[Item], totals: RestoreTotals) -> None:
    restored = {item.key for item in chosen}
    for item in found:
        if item.key not in restored:
            totals.report(item.path, f"a later removal has its path; restore this one with --id {item.id} and --to")


def _normalized(path: str) -> bytes:
    return b"".join(b"/" + name for name in components(read_name(path)))


async def _base(query: Query, top: bytes, new_top: bytes) -> tuple[bytes, InodeNumber]:
    """Return `TrashRestorer.base`."""
    if new_top == top:
        return b"", ROOT
    if not top:
        raise Refusal("--to needs a path below /; name the directory to restore")
    names = components(new_top)
    existing = await query(lambda _, current: inodes_on_path(current, names))
    if len(existing) > len(names):
        raise NameTaken(f"{shown_name(new_top or b'/')} exists; give --to a new path")
    if len(existing) < len(names) or not existing[-1].is_directory:
        raise NotFound(f"the parent of {shown_name(new_top)} is not a directory of the volume")
    return top.rpartition(b"/")[0], existing[-1].number


def _row(item: Item, listing: Listing) -> wire.TrashRow:
    record = item.record
    return wire.TrashRow(
        path=shown_name(item.path),
        type=type_name(record.kind),
        removed=record.time // NS_PER_S,
        expires=keys.removal_expiry(item.key) // NS_PER_S,
        items=1 + listing.items_below[record.number],
        bytes=record.size + listing.bytes_below[record.number],
        id=item.id,
    )
