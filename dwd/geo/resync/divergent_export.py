"""Export of divergent local changes before a full resync overwrites them.

These are changes that the realm's new primary never received. Nothing is overwritten until its data is durable in plain
files. Each takeover of a realm gets one directory. The same applies to files that a comparison found to differ, because
the primary may be the side that is wrong, and to files for which the new primary is missing data.
"""

import logging
import re
import stat
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice
from typing import Final, Protocol

import attrs
import trio
from blake3 import blake3

from dwd.geo.core.divergence import changed_since, to_keep
from dwd.model.errors import NoSpace
from dwd.model.escaping import shown_name
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import RealmId, RegionId
from dwd.model.units import MIB
from dwd.statemachine.geo.missing_data import has_missing
from dwd.statemachine.namespace.locate import paths
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys, region_rows
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.state import State
from dwd.storage.files.reader import FileReader
from dwd.storage.metadata.read_views import ReadViews

_log = logging.getLogger("dwd.geo")
_INCOMPLETE: Final = b"/(incomplete)"  # directory for copies in which zeros replace data that never arrived
_RESERVED_NAME: Final = re.compile(
    rb"/\(+(incomplete\)|too long )"
)  # reserved: that directory and those of UnshippedStore
_PIECE_BYTES: Final = 4 * MIB
_NOTES_MAX: Final = 100_000  # lines; the last one notes any truncation
_HEADING: Final = (
    "# Final state of everything that was changed in this region. Each directory is followed by its entries."
)
_DIFFERING_BYTES_MAX: Final = 1024 * MIB  # refuse: the data directory also holds the log and the state store


class ExportStore(Protocol):
    """Storage for exported files on this node. All methods block and may raise StoreFailed."""

    def has(self, name: str) -> bool:
        """Return whether a complete export directory with this name exists."""

    def begin(self, name: str) -> None:
        """Create an export directory, replacing an incomplete one."""

    def append(self, name: str, path: bytes, offset: int, content: bytes) -> None:
        """Append data to an exported file, leaving a hole between its current end and `offset`."""

    def note(self, name: str, text: str) -> None:
        """Write a notes file next to the directory, for changes that its files do not show."""

    def link(self, name: str, path: bytes, target: bytes) -> None:
        """Add a symbolic link to the directory."""

    def finish(self, name: str) -> None:
        """Mark the directory as complete."""


@attrs.frozen
class DivergentExporter:
    """The exporter of divergent files. It exists on every node but runs on the leader."""

    snapshots: ReadViews
    reader: FileReader
    state: State
    files: ExportStore
    audit: Callable[[str, str], Awaitable[None]]  # records a sealed file's path and its export

    async def keep(self, region: RegionId) -> set[InodeNumber]:
        """Export the divergent changes in all realms of a primary region, and return the files that this call wrote.

        Raises StoreFailed or SegmentLost.
        """
        exported: set[InodeNumber] = set()
        for realm in list(region_rows.realms(self.state).values()):
            if realm.primary == region and realm.diverged_after is not None:
                exported |= await self._export_realm(realm)
        return exported

    async def keep_differing(self, region: RegionId, numbers: Collection[InodeNumber]) -> None:
        """Export files that differ from the primary before they are overwritten.

        Raises NoSpace, StoreFailed, SegmentLost or NamespaceRefusal.
        """
        found = await self.snapshots.request(lambda state, _: _files(state, numbers))
        if (size := sum(inode.size for _, inode in found)) > _DIFFERING_BYTES_MAX:
            raise NoSpace(f"{size // MIB} MiB is too much to keep in `unshipped`")
        await self._export_once(found, region)

    async def keep_overlaid(self, region: RegionId, numbers: Collection[InodeNumber]) -> None:
        """Export files of any size before a resync destroys their data or their seals. Raises as `keep()`."""
        await self._export_once(await self.snapshots.request(lambda state, _: _files(state, numbers)), region)

    async def _export_once(self, found: Sequence[tuple[bytes, Inode]], region: RegionId) -> None:
        versions = b" ".join(b"%d:%d" % (inode.number, inode.changed) for _, inode in found)
        name = f"region-{region}-differed-{blake3(versions).hexdigest(8)}"  # deduplicates identical exports
        if found and not await trio.to_thread.run_sync(self.files.has, name):
            await self._write_export(name, found, region)

    async def _export_realm(self, realm: RealmRecord) -> set[InodeNumber]:
        name = f"realm-{realm.id}-epoch-{realm.epoch}-region-{realm.primary}"  # two regions may claim the same epoch
        if await trio.to_thread.run_sync(self.files.has, name):
            return set()
        found, notes = await self.snapshots.request(
            lambda state, _: (_divergent_files(state, realm.id), _notes(state, realm.id))
        )
        if found or notes:
            await self._write_export(name, found, realm.primary, notes)
        return {inode.number for _, inode in found}

    async def _write_export(
        self, name: str, found: Sequence[tuple[bytes, Inode]], primary: RegionId, notes: str = ""
    ) -> None:
        await trio.to_thread.run_sync(self.files.begin, name)
        if notes:
            await trio.to_thread.run_sync(self.files.note, name, notes)
        for path, inode in found:
            escaped = _escape_reserved(path)
            await self._copy(name, _INCOMPLETE + escaped if has_missing(self.state, inode.number) else escaped, inode)
            if inode.is_sealed:
                await self.audit(shown_name(path), name)
        await trio.to_thread.run_sync(self.files.finish, name)
        _log.warning("%d files that region %d does not have were saved in unshipped/%s", len(found), primary, name)

    async def _copy(self, name: str, path: bytes, inode: Inode) -> None:
        if inode.is_symlink:
            await trio.to_thread.run_sync(self.files.link, name, path, inode.target)
            return
        end = 0
        while run := _next_run(self.state, inode.number, end):
            data = bytes(await self.reader.read(inode.number, run.start, len(run)))
            await trio.to_thread.run_sync(self.files.append, name, path, run.start, data)
            end = run.stop
        await trio.to_thread.run_sync(self.files.append, name, path, max(end, inode.size), b"")


def _escape_reserved(path: bytes) -> bytes:
    """Escape a reserved name with an extra parenthesis, so that no file is written through a symlink."""
    return b"/(" + path[1:] if _RESERVED_NAME.match(path) else path


def _next_run(state: State, number: InodeNumber, offset: int) -> range:
    """Return a file's next contiguous data range, up to about _PIECE_BYTES long, or an empty one at the end."""
    run = range(0)
    for start, extent in extents_within(state, number, offset, FILE_BYTES_MAX):
        if run and (start != run.stop or len(run) >= _PIECE_BYTES):
            break
        run = range(run.start if run else start, start + extent.length)
    return run


def _notes(state: State, number: RealmId) -> str:
    """Describe what file copies do not show: removals, renames, modes and owners. Empty if nothing changed."""
    realm = region_rows.realms(state).get(number)
    if realm is None or not realm.diverged_as_primary:
        return ""
    changed = {inode.number: inode for inode in islice(changed_since(state, realm), _NOTES_MAX + 1)}
    lines = list(islice(_lines(state, changed), _NOTES_MAX + 1))
    if len(lines) > _NOTES_MAX:
        lines[-1] = "# The list is truncated."
    return "\n".join((_HEADING, *lines, "")) if lines else ""


def _lines(state: State, inodes: Mapping[InodeNumber, Inode]) -> Iterator[str]:
    for path, number in sorted((path, number) for number, path in paths(state, inodes).items()):
        inode = inodes[number]
        yield f"{stat.filemode(inode.mode)} {inode.uid}:{inode.gid} {shown_name(path)}"
        for key, _ in state.store.range(*keys.rows_of(b"D", number)):
            yield f"    {shown_name(keys.entry_name(key))}"


def _divergent_files(state: State, number: RealmId) -> Sequence[tuple[bytes, Inode]]:
    realm = region_rows.realms(state).get(number)
    numbers = set() if realm is None else to_keep(state, realm)
    return [(path, state.inode(inode)) for inode, path in sorted(paths(state, numbers).items())]


def _files(state: State, numbers: Collection[InodeNumber]) -> Sequence[tuple[bytes, Inode]]:
    """Return the paths and inodes of the non-directories. A file whose name is missing gets a placeholder."""
    files = [
        inode for inode in map(state.find_inode, sorted(numbers)) if inode and inode.links and not inode.is_directory
    ]
    named = paths(state, [inode.number for inode in files])
    return [(named.get(inode.number, b"/inode %d" % inode.number), inode) for inode in files]
