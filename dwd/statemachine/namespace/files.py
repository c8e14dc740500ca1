"""File data: the extents that hold it, and the space that a change frees.

The extents of a file never overlap (invariant N2) and never extend beyond its size; a gap is a hole. A segment's `live`
field counts the bytes that extents refer to, and at 0 the segment is garbage (N3). Extents that are too many for one
command die under a tombstone instead (dwd.statemachine.namespace.tombstones).
"""

import errno
from collections import Counter
from collections.abc import Iterable
from typing import TypeAlias

from msgspec.structs import replace

from dwd.model.cluster_version import BOUNDED_COMMANDS, JOINED_EXTENTS
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import NO_BRICK, InodeNumber, LogIndex, SegmentId
from dwd.model.inode import Inode
from dwd.model.invariants import invariant
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.segment import NOWHERE, Extent, PackedRange, Segment
from dwd.statemachine.cluster.epochs import check_epoch
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.namespace.queries import extents_within
from dwd.statemachine.schema import keys, records, shared_rows
from dwd.statemachine.schema.commands import AppendData, FileData, ForgetSegments, Relocate, Relocation, StoreData
from dwd.statemachine.schema.merge_rows import is_unsettled
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.state import State

_PAGE_ROWS = 1024  # rows read at a time, so that truncating a large file uses bounded memory
_PATCH_BYTES_MAX = 128 * 1024  # larger writes do not fragment a file
_REAP_ROWS = 512  # rows removed per Reap; an fsync queued behind it waits a few milliseconds
# These two determine rows, so changing one requires a new cluster version.
_CUT_ROWS = 1024  # extents that a command removes before it uses tombstones
_FEW_ROWS = 4  # extents that are not worth a tombstone


class ExtentEdit:
    """The extent changes of one command. finish() updates the segment, inline and volume counters."""

    def __init__(self, state: State) -> None:
        self._state = state
        self._freed: Counter[SegmentId] = Counter()
        self._inline: Counter[InodeNumber] = Counter()
        self._missing: dict[InodeNumber, int] = {}
        self._stored = 0
        self._removed_placeholders: list[
            tuple[InodeNumber, int, int]
        ] = []  # (inode, start, end) of removed placeholders
        self._uncovered: list[tuple[InodeNumber, int, int]] = []  # likewise, of tombstones that were rolled back

    def put(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        """Write an extent into an empty range."""
        self._vacate(number, offset)
        self._put_row(number, offset, extent)

    def _put_row(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        self._state.put_extent(number, offset, extent)
        if extent.inline:
            self._count_unstored(number, extent, extent.length)
        else:
            self._stored += extent.length

    def _count_unstored(self, number: InodeNumber, extent: Extent, length: int) -> None:
        if extent.missing:
            self._missing[number] = self._missing.get(number, 0) + length
        else:
            self._inline[number] += length

    def drop(self, number: InodeNumber, extent: Extent, length: int) -> None:
        """Account for `length` bytes of an extent no longer being referenced."""
        if extent.inline:
            self._count_unstored(number, extent, -length)
        else:
            self._stored -= length
            self._freed[extent.segment] += length

    def share(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        """Write an extent that refers to a segment already in use into an empty range."""
        self.put(number, offset, extent)
        self.add_reference(extent)

    def add_reference(self, extent: Extent) -> None:
        """Account for a new reference to segment data that is, or was, referenced elsewhere."""
        if not extent.inline:
            self._freed[extent.segment] -= extent.length

    def hold(self, extent: Extent) -> None:
        """Keep the data of an overwritten extent live although no file refers to it."""
        if not extent.inline:
            self._stored += extent.length
            self._freed[extent.segment] -= extent.length

    def release(self, extent: Extent) -> None:
        """Release data that was kept live by hold()."""
        if not extent.inline:
            self._stored -= extent.length
            self._freed[extent.segment] += extent.length

    def move_in_snapshots(self, move: Relocation, segment: SegmentId) -> bool:
        """Apply a move to an extent that snapshots contain, saved or not. Return False if it is not such an extent."""
        state, moved = self._state, Extent(LogIndex(move.changed), move.length, segment, move.at)
        current, latest = state.find_extent(move.number, move.offset), state.snapshots_of(move.number).latest
        if current is not None and (current.changed, current.length) == (move.changed, move.length):
            if latest is None or current.changed > latest.changed:
                return False
            self.drop(move.number, current, current.length)
            key = keys.extent(move.number, move.offset)
        else:
            versions = state.saved_extents_in(move.number, move.offset, move.offset + 1)
            found = [
                (key, extent)
                for key, _, extent in versions
                if (extent.changed, extent.length) == (move.changed, move.length)
            ]
            if not found:
                return False
            key, saved = found[0]
            self.release(saved)
        state.repoint_extent(key, moved)
        self._stored += move.length
        return True

    def restore(self, key: bytes, old: bytes | None) -> None:
        """Give a row of table E, 5 or 7 its earlier value, as part of a rollback."""
        state, number, offset = self._state, InodeNumber(keys.number_of(key)), keys.extent_offset(key)
        if key.startswith(b"7"):
            state.put_dead_bytes(number, None if old is None else records.COUNT.decode(old).count)
        elif key == keys.tombstone_generations(number):
            state.delete(key)
            if old is not None:
                state.put(
                    key, records.GENERATIONS.encode(replace(records.GENERATIONS.decode(old), changed=state.index))
                )
        elif key.startswith(b"5"):
            if (raw := state.store.get(key)) is not None:
                tombstone = records.TOMBSTONE.decode(raw)
                self._uncovered.append((number, tombstone.start, tombstone.end))
                state.delete(key)
            if old is not None:
                state.put(key, records.TOMBSTONE.encode(replace(records.TOMBSTONE.decode(old), changed=state.index)))
        else:
            self._lift(number, offset)
            if old is not None:
                self._put_row(number, offset, extent := records.EXTENT.decode(old))
                self.add_reference(extent)

    def _lift(self, number: InodeNumber, offset: int) -> None:
        if (raw := self._state.store.get(keys.extent(number, offset))) is not None:
            extent = records.EXTENT.decode(raw)
            self.drop(number, extent, extent.length)
            self._state.delete(keys.extent(number, offset))
            if extent.missing:
                self._removed_placeholders.append((number, offset, offset + extent.length))

    def finish_rollback(self) -> None:
        """Finish a rollback, keeping shadowed extents only where placeholders have been restored."""
        while self._uncovered:  # a resync finds the data that has returned by its change index
            number, start, end = self._uncovered.pop()
            for offset, extent in list(self._state.extents(number, start, end)):
                self._state.put_extent(number, offset, extent)
        removed, self._removed_placeholders = self._removed_placeholders, []
        for number, start, end in removed:
            position = start
            for offset, extent in list(extents_within(self._state, number, start, end)):
                if extent.missing:
                    self._release_shadowed(number, position, offset)
                    position = offset + extent.length
            self._release_shadowed(number, position, end)

    def remove(self, number: InodeNumber, offset: int, extent: Extent) -> None:
        """Remove an existing extent."""
        self.drop(number, extent, extent.length)
        self._state.delete(keys.extent(number, offset))
        if extent.missing:
            self._release_shadowed(number, offset, offset + extent.length)

    def _release_shadowed(self, number: InodeNumber, start: int, end: int) -> None:
        for extent in shadowed_extents.take_out(self._state, number, start, end):
            self.release(extent)

    def cut(
        self, number: InodeNumber, start: int, end: int, *, shadows: bool = False, sizes: tuple[int, int] | None = None
    ) -> int:
        """Punch a hole in [start, end) of a file and return the number of extent bytes removed.

        `shadows` means that a placeholder will be written there. If the realm guarantees that acknowledged data
        survives, the removed data is then kept as shadowed extents. `sizes` are the file's size and allocated bytes.
        They permit a tombstone, with which the result is only a lower bound if the file is sparse.
        """
        state = self._state
        before = state.extent_at(number, start)
        removed, first = 0, start
        if before is not None:
            offset, extent = before
            removed += self._cut_one(number, offset, extent, (start, end), shadows=shadows)
            start = max(start, offset + extent.length)
        if start < end and sizes is not None and self._may_bury(number, shadows=shadows):
            size, allocated = sizes
            outside = size - max(0, min(size, end) - first)
            return removed + self._cut_bounded(number, start, min(end, FILE_BYTES_MAX), allocated - removed - outside)
        while start < end:
            page = list(state.extents(number, start, end, _PAGE_ROWS))
            for offset, extent in page:
                removed += self._cut_one(number, offset, extent, (start, end), shadows=shadows)
            if len(page) < _PAGE_ROWS:
                break
            start = page[-1][0] + 1  # a store scans over deleted rows until it is flushed
        return removed

    def _may_bury(self, number: InodeNumber, *, shadows: bool) -> bool:
        """Return whether a tombstone may be used. Shadowed extents must change together with their placeholders."""
        state = self._state
        if state.version < BOUNDED_COMMANDS or (shadows and shadowed_extents.is_wanted(state, number)):
            return False
        return not (state.volume.region and any(shadowed_extents.shadowed_in(state, number, 0, FILE_BYTES_MAX, 1)))

    def _cut_bounded(self, number: InodeNumber, start: int, end: int, at_least: int) -> int:
        """Remove or bury the extents that begin in [start, end), which account for `at_least` allocated bytes."""
        state, hole = self._state, (start, end)
        limit = max(_FEW_ROWS, _CUT_ROWS - state.extents_cut)
        if end == FILE_BYTES_MAX and state.tombstones_end(number, start, limit + 1):
            state.extents_cut += limit
            split = state.tombstone_at(number, start)
            if state.supersede_tombstones(number, start):
                state.put_tombstone(number, start if split is None else split.start, end, state.index)
                state.put_dead_bytes(number, state.dead_bytes(number) + max(0, at_least))
                return max(0, at_least)
        page = list(state.extents(number, start, end, limit + 1))
        state.extents_cut += len(page)
        if len(page) <= limit:
            return sum(self._cut_one(number, *row, hole, shadows=False) for row in page)
        last = state.extent_at(number, end - 1)  # it may extend beyond the hole
        removed = 0 if last is None else self._cut_one(number, *last, hole, shadows=False)
        buried = max(at_least - removed, sum(extent.length for _, extent in page[:-1]))
        state.put_dead_bytes(number, state.dead_bytes(number) + buried)
        for gap in state.between_tombstones(number, page[0][0], end):
            state.put_tombstone(number, *gap, state.index)
        return removed + buried

    def _vacate(self, number: InodeNumber, offset: int) -> None:
        """Split the tombstone that would cover a new row. Its last part stays even if empty, for reap_tombstones()."""
        state = self._state
        if (tombstone := state.tombstone_at(number, offset)) is None:
            return
        rows = list(state.extent_rows(number, tombstone.start, offset + 1, _FEW_ROWS + 1))
        if len(rows) > _FEW_ROWS:
            state.put_tombstone(number, tombstone.start, offset, tombstone.made)
            rows = list(state.extent_rows(number, offset, offset + 1, 1))
        self._remove_dead(number, rows, tombstone.made)
        following = next((at for at, _ in state.extent_rows(number, offset + 1, tombstone.end, 1)), tombstone.end)
        state.put_tombstone(number, following, tombstone.end, tombstone.made)

    def _remove_dead(self, number: InodeNumber, rows: "Pieces", died: LogIndex) -> None:
        state = self._state
        for offset, extent in rows:
            self.drop(number, extent, extent.length)
            state.delete_dead_extent(keys.extent(number, offset), died)
        state.put_dead_bytes(number, state.dead_bytes(number) - sum(extent.length for _, extent in rows))

    def reap_tombstones(self, number: InodeNumber, budget: int) -> int:
        """Remove up to `budget` of a file's dead extents and tombstones. Return what is left of it; 0: unfinished."""
        state, position = self._state, 0
        while budget > 0 and (tombstone := state.next_tombstone(number, position)) is not None:
            rows, position = list(state.extent_rows(number, tombstone.start, tombstone.end, budget)), tombstone.end
            self._remove_dead(number, rows, tombstone.made)
            budget = max(0, budget - len(rows) - 1)
            if budget:
                state.delete(state.tombstone_key(number, tombstone.end))
            elif rows:
                state.put_tombstone(number, rows[-1][0] + 1, tombstone.end, tombstone.made)
        if budget > 0 and state.tombstone_generations(number):  # only obsolete tombstones remain
            budget -= _remove_rows(state, (keys.tombstone(number, 1), keys.rows_of(b"5", number)[1]), budget)
            if budget:
                state.delete(keys.tombstone_generations(number))
        return budget

    def _cut_one(
        self, number: InodeNumber, offset: int, extent: Extent, hole: tuple[int, int], *, shadows: bool
    ) -> int:
        (start, end), stop = hole, offset + extent.length
        first, last = max(offset, start), min(stop, end)
        if first >= last:
            return 0
        if offset < start:
            self._state.put_extent(number, offset, extent.part(0, start - offset))
        else:
            self._state.delete(keys.extent(number, offset))
        if stop > end:
            self._vacate(number, end)
            self._state.put_extent(number, end, extent.part(end - offset, stop - end))
        self.drop(number, extent, last - first)
        if shadows and not extent.missing and shadowed_extents.is_wanted(self._state, number):
            part = extent.part(first - offset, last - first)
            shadowed_extents.keep(self._state, number, first, part)
            self.hold(part)
        elif extent.missing and not shadows:
            self._release_shadowed(number, first, last)
        return last - first

    def finish(self) -> None:
        """Update the live counts of segments, the inline and missing counts, and the volume counters."""
        state = self._state
        while state.saved_extents:
            self.hold(state.saved_extents.pop())
        if state.undo is None:
            apply_freed_bytes(state, self._freed)
        else:
            state.undo.freed.update(self._freed)
        for inode, delta in self._inline.items():
            if delta:
                state.put_inline_bytes(inode, state.inline_bytes(inode) + delta)
        for inode, delta in self._missing.items():
            _count_missing(state, inode, delta)
        state.volume.inline_bytes += self._inline.total()
        state.volume.stored_bytes += self._stored


def _count_missing(state: State, number: InodeNumber, delta: int) -> None:
    raw = state.store.get(keys.missing(number))
    count = delta + (0 if raw is None else records.INLINE.decode(raw).bytes)
    if count:
        state.put(keys.missing(number), records.INLINE.encode(records.InlineRecord(state.index, count)))
    else:
        state.delete(keys.missing(number))


def apply_freed_bytes(state: State, freed: Counter[SegmentId]) -> None:
    """Subtract the freed bytes from the live count of each segment."""
    for number, count in freed.items():
        if count:
            segment = state.find_segment(number)
            invariant(segment is not None, "N4", number)
            if segment is not None:
                shared_rows.update(state, segment, segment.live - count)
                state.put_segment(replace(segment, live=segment.live - count))
                state.space_hints.note_live(segment, segment.live - count)


def is_sealed_against(inode: Inode | None, data: FileData) -> bool:
    """Return whether a file's seal forbids a write. Its access time may change."""
    return inode is not None and bool(inode.retention and (data.ranges or data.inline or data.mtime is not None))


def store_data(state: State, op: StoreData, *, ignores_seals: bool = False) -> Done:
    """Write data into files. Data for a file that no longer exists, or is sealed, is dead on arrival.

    A seal does not stop a repair, or a write that its primary region has accepted.
    """
    check_epoch(state, op.segment)
    edit = ExtentEdit(state)
    placed: list[PackedRange] = []
    touched: list[Inode] = []
    sealed = 0
    for data in op.files:
        inode = state.find_inode(data.number)
        if inode is None or not inode.is_regular:
            continue
        if inode.retention and not (ignores_seals or state.origin) and is_sealed_against(inode, data):
            sealed += 1
            continue
        touched.append(lay(state, edit, inode, data, _pieces(state, data, op.segment)))
        placed.extend(
            PackedRange(data.number, offset, length, at) for offset, length, at in data.ranges if at != NOWHERE
        )
    _record_new_segment(state, op.segment, placed)
    edit.finish()
    return Done(tuple(touched), value=sealed)


def resolve_append(state: State, op: AppendData) -> StoreData:
    """Return the write that places an append's data at the end of its file. Raises NamespaceRefusal(EFBIG)."""
    return StoreData(op.segment, tuple(_at_end(state, data) for data in op.files))


def _at_end(state: State, data: FileData) -> FileData:
    inode = state.find_inode(data.number)
    spans = [(offset, length) for offset, length, _ in data.ranges] + [(at, len(raw)) for at, raw in data.inline]
    if inode is None or not spans:
        return data
    shift = inode.size - min(offset for offset, _ in spans)
    if max(map(sum, spans)) + shift > FILE_BYTES_MAX:
        raise NamespaceRefusal(errno.EFBIG)
    ranges = tuple((offset + shift, length, at) for offset, length, at in data.ranges)
    return replace(data, ranges=ranges, inline=tuple((offset + shift, raw) for offset, raw in data.inline))


def _record_new_segment(state: State, segment: Segment | None, placed: list[PackedRange]) -> None:
    """Record the new segment. Call this before finish(): ranges of one command may overwrite each other."""
    if segment is not None:
        live = sum(p.length for p in placed)
        invariant(live <= segment.length, "N3", segment)
        state.put_segment(segment := replace(segment, live=live))
        state.space_hints.note_if_small(segment)
        state.weak_segments += segment.is_fallback or NO_BRICK in segment.bricks
        if live:
            state.put_contents(segment.id, tuple(placed))


Pieces: TypeAlias = list[tuple[int, Extent]]  # (file offset, extent)


def _pieces(state: State, data: FileData, segment: Segment | None) -> Pieces:
    pieces = [(offset, Extent(state.index, len(raw), data=raw)) for offset, raw in data.inline]
    for offset, length, at in data.ranges:
        if at == NOWHERE:
            pieces.append((offset, Extent(state.index, length)))
        elif segment is not None:
            pieces.append((offset, Extent(state.index, length, segment.id, at)))
    return pieces


def lay(state: State, edit: ExtentEdit, inode: Inode, data: FileData, pieces: Pieces) -> Inode:
    """Write `pieces` over a file's existing data and set the file's times from `data`."""
    size, allocated, content = inode.size, inode.allocated, inode.content
    for offset, extent in pieces:
        if not extent.length:
            continue  # an empty extent would replace the extent that begins there
        end = offset + extent.length
        if offset < size and (
            removed := edit.cut(inode.number, offset, end, shadows=extent.missing, sizes=(size, allocated))
        ):
            allocated -= removed
            if offset < inode.size:
                state.overwritten.append(inode.number)
        edit.put(inode.number, offset, extent)
        if size and extent.length <= _PATCH_BYTES_MAX:
            state.patched.append(inode.number)
        allocated += extent.length
        size, content = max(size, end), state.content_version
    invariant(size <= FILE_BYTES_MAX, "N5", size)
    mtime = inode.mtime if data.mtime is None else data.mtime
    ctime = inode.ctime if data.mtime is None else max(inode.ctime, data.mtime)
    atime = inode.atime if data.atime is None else data.atime
    return state.change(inode, size=size, allocated=allocated, mtime=mtime, ctime=ctime, atime=atime, content=content)


def resize(state: State, inode: Inode, size: int) -> Inode:
    """Truncate a file, or extend it with a hole."""
    allocated = inode.allocated
    if size < inode.size:
        edit, writes = ExtentEdit(state), state.writes
        allocated -= edit.cut(inode.number, size, FILE_BYTES_MAX, sizes=(inode.size, allocated))
        edit.finish()
        if state.writes != writes:
            state.overwritten.append(inode.number)
    content = inode.content if size == inode.size else state.content_version
    return state.change(inode, size=size, allocated=allocated, content=content)


def relocate(state: State, op: Relocate) -> Done:
    """Point extents at their relocated data, skipping any extent that has changed since it was copied.

    Successive moves that are adjacent both in the file and in the segment become one extent, where `may_join` allows.
    """
    check_epoch(state, op.segment)
    edit = ExtentEdit(state)
    placed: list[PackedRange] = []
    incomplete = {number for number in {move.number for move in op.moves} if state.store.get(keys.missing(number))}
    # Decide this first: writing one part of a placeholder changes the rest.
    filling = {move for move in op.moves if move.number in incomplete and _fills(state, move)}
    joining = {number for number in {move.number for move in op.moves} - incomplete if may_join(state, number)}
    joined: list[PackedRange] = []
    moved = 0
    for move in op.moves:
        if state.has_saved_rows and edit.move_in_snapshots(move, op.segment.id):
            placed.append(PackedRange(move.number, move.offset, move.length, move.at))
            moved += 1
            continue
        extent = state.find_extent(move.number, move.offset)
        if move in filling:
            edit.cut(move.number, move.offset, move.offset + move.length)
        elif extent is not None and (extent.changed, extent.length) == (move.changed, move.length):
            edit.drop(move.number, extent, extent.length)
        else:
            continue
        if move.number in joining:
            state.delete(keys.extent(move.number, move.offset))
            _join(joined, move)
        else:
            edit.put(move.number, move.offset, Extent(state.index, move.length, op.segment.id, move.at))
            placed.append(PackedRange(move.number, move.offset, move.length, move.at))
        moved += 1
    for packed_range in joined:
        edit.put(
            packed_range.inode,
            packed_range.offset,
            Extent(state.index, packed_range.length, op.segment.id, packed_range.at),
        )
    _record_new_segment(state, op.segment, placed + joined)
    edit.finish()
    for number in {move.number for move in op.moves} if state.trash_usage.inodes else ():
        state.space_hints.note_file(number)
    return Done(value=moved)


def may_join(state: State, number: InodeNumber) -> bool:
    """Return whether Relocate joins a file's extents. A rollback needs them as they are: it restores by offset."""
    return state.version >= JOINED_EXTENTS and not (state.volume.region and is_unsettled(state, number))


def _join(joined: list[PackedRange], move: Relocation) -> None:
    last = joined[-1] if joined else None
    if last and (last.inode, last.offset + last.length, last.at + last.length) == (move.number, move.offset, move.at):
        joined[-1] = PackedRange(last.inode, last.offset, last.length + move.length, last.at)
    else:
        joined.append(PackedRange(move.number, move.offset, move.length, move.at))


def _fills(state: State, move: Relocation) -> bool:
    """Return whether a move fills all or part of a placeholder that is unchanged since the move was planned."""
    found = state.extent_at(move.number, move.offset)
    if found is None or not found[1].missing or found[1].changed != move.changed:
        return False
    return move.offset + move.length <= found[0] + found[1].length


def delete_orphans(state: State, numbers: Iterable[InodeNumber]) -> Done:
    """Delete orphans. The outcome's value is the number that are not yet fully deleted."""
    edit = ExtentEdit(state)
    budget, unfinished = _REAP_ROWS, 0
    for number in numbers:
        if not state.is_orphan(number) or (state.volume.region and is_unsettled(state, number)):
            continue
        if had_tombstones := state.may_have_tombstones(number):
            budget = edit.reap_tombstones(number, budget)
        budget = _reap_extents(state, edit, number, budget)
        budget -= _remove_rows(state, keys.rows_of(b"X", number), budget)
        if budget <= 0:
            unfinished += 1
            continue
        if had_tombstones:
            state.put_dead_bytes(number, None)
        state.delete_orphan(number)
        state.volume.inodes -= 1
    edit.finish()
    return Done(value=unfinished)


def _reap_extents(state: State, edit: ExtentEdit, number: InodeNumber, budget: int) -> int:
    """Remove up to `budget` extents and return the remaining budget, keeping the inode's counts accurate."""
    if budget <= 0:
        return 0
    rows = state.extents_to_reap(number, budget)
    for offset, extent in rows:
        edit.remove(number, offset, extent)
    inode = state.find_inode(number)
    if inode is not None and len(rows) == budget:
        state.change(inode, allocated=inode.allocated - sum(extent.length for _, extent in rows))
    return budget - len(rows)


def _remove_rows(state: State, bounds: tuple[bytes, bytes], budget: int) -> int:
    """Remove up to `budget` rows and return how many were removed."""
    if budget <= 0:
        return 0
    found = [key for key, _ in state.store.range(*bounds, budget)]
    for key in found:
        state.delete(key)
    return len(found)


def forget_segments(state: State, op: ForgetSegments) -> Done:
    """Delete the records of dead segments whose shards have been removed."""
    for number in op.segments:
        state.delete(keys.garbage(number))
    return Done()
