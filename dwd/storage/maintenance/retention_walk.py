"""The traversal of a directory tree for the retention commands, and the sealing of what it finds in batches."""

import os
import stat
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import Final, TypeAlias

import attrs

from dwd.model.errors import NotSafe
from dwd.model.escaping import shown_name
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.inode import Inode
from dwd.model.partition_ids import partition_of
from dwd.model.upload_names import UPLOADS_DIRECTORY
from dwd.statemachine.namespace.locate import resolve
from dwd.statemachine.namespace.partitions import is_elsewhere
from dwd.statemachine.namespace.retention import BATCH_MAX, INODE_HOLDS_MAX
from dwd.statemachine.schema import keys, records, retention_rows
from dwd.statemachine.schema.retention_commands import PlaceHold, Retain, SealTarget
from dwd.statemachine.schema.retention_rows import SealRecord
from dwd.statemachine.schema.state import State
from dwd.storage.files.local_session import LocalSession
from dwd.storage.metadata.read_views import QueryProgressCallback, ReadViews
from dwd.system.runtime.time_slicing import TimeSlicer

_PAGE_ENTRIES: Final = 128
_LINKED_MAX: Final = 20_000  # directory entries looked for in one scan of the volume
_PROGRESS_ROWS: Final = 4096
_PROBLEMS_MAX: Final = 100  # listed; the rest are only counted

Entries: TypeAlias = tuple[tuple[InodeNumber, bytes], ...]


@attrs.frozen
class Found:
    """An inode, its path, and the directory entry through which it was reached, if that is known."""

    inode: Inode
    path: bytes
    entries: Entries


@attrs.define
class Totals:
    """What a command has done so far."""

    files: int = 0
    directories: int = 0
    unchanged: int = 0
    problems: list[str] = attrs.field(factory=list)
    problems_total: int = 0

    def count(self, inode: Inode) -> None:
        """Count a changed inode."""
        self.directories += inode.is_directory
        self.files += not inode.is_directory

    def problem(self, path: bytes, text: str) -> None:
        """Record a path that was not handled."""
        self.problems_total += 1
        if len(self.problems) < _PROBLEMS_MAX:
            self.problems.append(f"{shown_name(path)}: {text}")


def find(state: State, path: bytes) -> Found:
    """Resolve a path. Raises NamespaceRefusal."""
    inode, (above, _, name) = resolve(state, path), path.rstrip(b"/").rpartition(b"/")
    parent = resolve(state, above + b"/.").number
    entry = state.find_entry(parent, name)
    return Found(inode, path, ((parent, name),) if entry is not None and entry.number == inode.number else ())


def _is_upload_area(found: Found) -> bool:
    """Return whether this is where the gateway keeps unfinished multipart uploads. Other users cannot imitate one."""
    is_private = found.inode.mode & ~stat.S_ISGID == stat.S_IFDIR | stat.S_IRWXU
    return is_private and found.path.endswith(b"/" + UPLOADS_DIRECTORY) and found.inode.uid in {0, os.geteuid()}


def remote_partitions(state: State) -> set[int]:
    """Return the partitions that the root group has assigned to other groups."""
    return {partition for partition in state.partitions.elsewhere if state.partitions.by_id[partition].group}


async def walk(state: State, top: Found, remote: set[int]) -> AsyncGenerator[list[Found], None]:
    """Yield an inode and everything below it in pages, each directory before its entries.

    Symbolic links are not followed. Unfinished multipart uploads are left out, because they must stay removable.
    So are the partitions that were `remote` when the command began. Raises NotSafe at one that has left since.
    """
    yield [top]
    slicer = TimeSlicer()
    pending = [(top.inode.number, top.path.rstrip(b"/"), b"")] if top.inode.is_directory else []
    while pending:
        await slicer.pause()
        directory, path, cursor = pending.pop()
        if is_elsewhere(state, directory):
            raise NotSafe(f"{shown_name(path)} has changed groups meanwhile; run the command again")
        start, end = keys.rows_of(b"D", directory)
        rows = list(state.store.range(cursor or start, end, _PAGE_ENTRIES))
        if len(rows) == _PAGE_ENTRIES:
            pending.append((directory, path, rows[-1][0] + b"\0"))
        named = ((keys.entry_name(key), state.inode(records.ENTRY.decode(raw).number)) for key, raw in rows)
        page = [Found(inode, path + b"/" + name, ((directory, name),)) for name, inode in named]
        page = [found for found in page if not (_is_upload_area(found) or partition_of(found.inode.number) in remote)]
        pending += [(found.inode.number, found.path, b"") for found in page if found.inode.is_directory]
        yield page


@attrs.define(eq=False)
class BatchSealer:
    """The inodes that wait to be sealed by one command. Without a session, it only counts them."""

    state: State
    views: ReadViews
    session: LocalSession | None
    command: Callable[[tuple[SealTarget, ...]], Retain | PlaceHold]
    is_done: Callable[[SealRecord], bool]
    totals: Totals
    _batch: dict[InodeNumber, Found] = attrs.field(factory=dict)
    _batch_entries: int = 0
    _linked: dict[InodeNumber, Found] = attrs.field(factory=dict)  # those whose other entries must be looked for
    _linked_entries: int = 0

    async def add(self, found: Found) -> None:
        """Queue an inode, and submit what is queued when it reaches the limits."""
        inode = found.inode
        needed = int(inode.number != ROOT) if inode.is_directory else inode.links
        if inode.number in self._batch or inode.number in self._linked:
            self.totals.unchanged += 1
        elif inode.retention or len(found.entries) == needed:
            await self._queue(found)
        elif needed > BATCH_MAX:
            self.totals.problem(found.path, f"a file with more than {BATCH_MAX} hard links cannot be sealed")
        else:
            self._linked[inode.number] = found
            self._linked_entries += needed
            if self._linked_entries >= _LINKED_MAX:
                await self.finish()

    async def finish(self) -> None:
        """Submit everything that is queued."""
        linked, self._linked, self._linked_entries = self._linked, {}, 0
        entries = await self.views.request(partial(_entries_of, set(linked))) if linked and self.session else {}
        for number, found in linked.items():
            await self._queue(attrs.evolve(found, entries=tuple(entries.get(number, ())[:BATCH_MAX])))
        await self._submit()

    async def _queue(self, found: Found) -> None:
        cost = max(1, len(found.entries))
        realm = next(iter(self._batch.values()), found).inode.realm
        if self._batch_entries + cost > BATCH_MAX or found.inode.realm != realm:
            await self._submit()
        self._batch[found.inode.number] = found
        self._batch_entries += cost

    async def _submit(self) -> None:
        batch, self._batch, self._batch_entries = self._batch, {}, 0
        if batch and self.session is not None:
            await self.session.seal(self.command(tuple(SealTarget(key, found.entries) for key, found in batch.items())))
        for number, found in batch.items():
            record = retention_rows.find_seal(self.state, number)
            if self.session is None or (record is not None and self.is_done(record)):
                self.totals.count(found.inode)
            elif record is not None and len(record.holds) >= INODE_HOLDS_MAX:
                self.totals.problem(found.path, f"it is under {INODE_HOLDS_MAX} legal holds, which is the limit")
            else:
                self.totals.problem(found.path, "it was moved, linked or removed meanwhile; run the command again")


def _entries_of(
    numbers: set[InodeNumber], state: State, progress: QueryProgressCallback
) -> dict[InodeNumber, list[tuple[InodeNumber, bytes]]]:
    """Return all directory entries of some inodes. Files do not record them, so this reads every directory."""
    found: dict[InodeNumber, list[tuple[InodeNumber, bytes]]] = {}
    for seen, (key, raw) in enumerate(state.store.range(*keys.table(b"D")), 1):
        if (number := records.ENTRY.decode(raw).number) in numbers:
            found.setdefault(number, []).append((InodeNumber(keys.number_of(key)), keys.entry_name(key)))
        if not seen % _PROGRESS_ROWS:
            progress(seen)
    return found
