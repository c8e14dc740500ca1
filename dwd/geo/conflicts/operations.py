"""Admin operations on conflicts, which are concurrent changes made in different regions.

A resolution is an ordinary change and is replicated to all regions. Nothing is removed before its replacement has the
name. For a file with hard links, only the name in the conflict is affected. Resolving one conflict never hides another
conflict whose file remains.
"""

import errno
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from difflib import Match, SequenceMatcher, unified_diff
from itertools import islice
from typing import Final, Literal, TypeAlias

import attrs
import trio

from dwd.model.errors import NamespaceRefusal, NothingToDo, Refusal, UnknownConflict
from dwd.model.escaping import shown_name, shown_text
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import ConflictKind, RegionId
from dwd.model.units import KIB, MIB, NS_PER_S
from dwd.statemachine.geo import hybrid_clock
from dwd.statemachine.geo.conflict_clocks import ChangeClock, clocks
from dwd.statemachine.geo.manual_conflicts import check_not_contested, is_manual
from dwd.statemachine.namespace.locate import paths, resolve
from dwd.statemachine.namespace.queries import extents_within, lookup
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import Operation, Rename, Unlink
from dwd.statemachine.schema.merge_rows import ConflictRecord
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from dwd.statemachine.schema.state import State
from dwd.storage.files.reader import FileReader
from dwd.storage.maintenance.placement_reports import volume_path
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.conflicts import (
    ConflictClock,
    ConflictDiffReport,
    ConflictKindName,
    ConflictListReport,
    ConflictReport,
    ConflictResolveReport,
    ConflictRow,
    ConflictVersion,
)

_LISTED_MAX: Final = 1000  # conflicts per reply; the caller pages from the last one
_PATHS_BYTES_MAX: Final = 256 * KIB  # path bytes per reply, exceeded by at most one row; must fit in a frame
_SCAN_ROWS: Final = 256  # rows per batch
_TEXT_BYTES_MAX: Final = 256 * KIB  # largest file that gets a line diff
_LINES_MAX: Final = 1000  # lines per diff
# steps per diff, about one second; beyond that, only the first differing byte is reported
_STEPS_MAX: Final = 2_000_000
_PIECE_BYTES: Final = 1 * MIB  # read size
_INODE_NUMBER_LIMIT: Final = 1 << 63  # upper limit of inode numbers

_KINDS: Final[dict[ConflictKind, ConflictKindName]] = {
    ConflictKind.NAME: "name",
    ConflictKind.CONTENT: "content",
    ConflictKind.REMOVAL: "removal",
}
Keep: TypeAlias = Literal["winner", "loser", "both"]
ConflictLocation: TypeAlias = tuple[InodeNumber, bytes]


@attrs.frozen
class _OpenConflict:
    """A conflict record with the current inodes of its files."""

    record: ConflictRecord
    kept: Inode
    winner: Inode | None


@attrs.frozen
class ConflictOperations:
    """Listing, comparison and resolution of conflicts. Runs on the leader."""

    metadata: Metadata
    reader: FileReader

    @property
    def _state(self) -> State:
        return self.metadata.state

    # ---- inspection ----

    def list(self, after: str) -> ConflictListReport:
        """List the unresolved conflicts following `after`. Raises UnknownConflict if that is not a valid id."""
        found = list(islice(self._unresolved_after(_number(after) if after else InodeNumber(0)), _LISTED_MAX + 1))
        lost = merge_rows.lost_updates(self._state)
        rows = tuple(_limit_to_reply(self._rows(found[:_LISTED_MAX])))
        return ConflictListReport(conflicts=rows, more=len(found) > len(rows), lost_updates=lost)

    def is_unresolved(self, number: InodeNumber, record: ConflictRecord) -> bool:
        """Return whether a conflict is still listed."""
        return self._with_files(number, record) is not None

    def _unresolved_after(self, last: InodeNumber) -> Iterator[_OpenConflict]:
        while rows := list(merge_rows.conflicts(self._state, last, _SCAN_ROWS)):
            yield from (
                conflict for number, record in rows if (conflict := self._with_files(number, record)) is not None
            )
            last = rows[-1][0]

    def show(self, conflict: str) -> ConflictReport:
        """Describe one conflict. Raises UnknownConflict."""
        found = self._find(conflict)
        earlier, later = clocks(self._state, found.kept.number, found.record)
        return ConflictReport(
            conflict=next(iter(self._rows([found]))),
            earlier=None if earlier is None else self._clock(earlier),
            later=self._clock(later),
        )

    def _clock(self, clock: ChangeClock) -> ConflictClock:
        seen = None if clock.seen is None else tuple(f"{self._name(region)}:{index}" for region, index in clock.seen)
        return ConflictClock(time_ns=clock.time, region=self._name(clock.region), index=clock.index, seen=seen)

    async def diff(self, conflict: str) -> ConflictDiffReport:
        """Compare the two files of a conflict.

        Raises UnknownConflict, SegmentLost, or NothingToDo if the conflict does not have two regular files.
        """
        found = self._find(conflict)
        if found.winner is None or not (found.winner.is_regular and found.kept.is_regular):
            raise NothingToDo("this conflict does not have two files to compare: see `dwd conflict show`")
        differ_at = await self._first_difference(found.winner, found.kept)
        lines: tuple[str, ...] = ()
        if differ_at is not None and max(found.winner.size, found.kept.size) <= _TEXT_BYTES_MAX:
            texts = [bytes(await self.reader.read(inode.number, 0, inode.size)) for inode in (found.winner, found.kept)]
            lines = await trio.to_thread.run_sync(_text_diff, texts[0], texts[1])
        return ConflictDiffReport(id=conflict, differ_at=differ_at, lines=lines)

    async def _first_difference(self, inode: Inode, other: Inode) -> int | None:
        size, offset = min(inode.size, other.size), 0
        while (offset := min(self._next_data_offset(file, offset, size) for file in (inode, other))) < size:
            await trio.lowlevel.checkpoint()  # reading inline data has no checkpoint
            length = min(_PIECE_BYTES, size - offset)
            mine = bytes(await self.reader.read(inode.number, offset, length))
            theirs = bytes(await self.reader.read(other.number, offset, length))
            if mine != theirs:
                mismatches = (at for at, pair in enumerate(zip(mine, theirs, strict=False)) if pair[0] != pair[1])
                return offset + next(mismatches, min(len(mine), len(theirs)))  # a file may have been truncated
            offset += length
        return None if inode.size == other.size else size

    def _next_data_offset(self, file: Inode, offset: int, end: int) -> int:
        """Return the offset of the next data at or after `offset`, skipping a hole that may span terabytes."""
        return next((start for start, _ in extents_within(self._state, file.number, offset, end)), end)

    def _find(self, conflict: str) -> _OpenConflict:
        number = _number(conflict)
        record = merge_rows.find_conflict(self._state, number)
        found = None if record is None else self._with_files(number, record)
        if found is None:
            raise UnknownConflict(f"conflict {conflict} does not exist or is already resolved")
        return found

    def _with_files(self, number: InodeNumber, record: ConflictRecord) -> _OpenConflict | None:
        """Look up a conflict's files. Return None if it was resolved or one of the files was removed."""
        kept = self._state.find_inode(number)
        if record.is_resolved or kept is None or not kept.links:
            return None
        if not record.other:
            return _OpenConflict(record, kept, None)
        holders = (self._state.find_entry(*location) for location in self._lost_names(number, record))
        other = next((entry.number for entry in holders if entry is not None and entry.number != number), record.other)
        winner = self._state.find_inode(other)
        return None if winner is None or not winner.links else _OpenConflict(record, kept, winner)

    def _lost_names(self, number: InodeNumber, record: ConflictRecord) -> tuple[ConflictLocation, ...]:
        """Return the names that a file lost. The original winner may no longer hold them."""
        contest = merge_rows.contest(self._state, number) if record.kind is ConflictKind.NAME else None
        return () if contest is None else tuple((parent, wanted) for parent, _, wanted in contest.names)

    def _rows(self, found: Iterable[_OpenConflict]) -> Iterable[ConflictRow]:
        for conflict in found:
            kept, winner_location = self._locations(conflict)
            yield ConflictRow(
                id=f"{conflict.kept.number:x}",
                kind=_KINDS[conflict.record.kind],
                time=hybrid_clock.time_of(self.metadata.state, conflict.record.time) // NS_PER_S,
                region=self._name(conflict.record.region),
                loser=self._name(conflict.record.loser),
                kept=self._version(conflict.kept, kept),
                winner=None if conflict.winner is None else self._version(conflict.winner, winner_location),
            )

    def _version(self, inode: Inode, location: ConflictLocation) -> ConflictVersion:
        parent, name = location
        directory = paths(self._state, [parent])[parent].rstrip(b"/")
        return ConflictVersion(
            path=shown_name(directory + b"/" + name),
            size=inode.size,
            modified=inode.mtime // NS_PER_S,
            uid=inode.uid,
            inode=inode.number,
        )

    def _name(self, region: RegionId) -> str:
        record = region_rows.find_region(self._state, region)
        return f"region {region}" if record is None else record.name

    def _locations(self, found: _OpenConflict) -> tuple[ConflictLocation, ConflictLocation]:
        """Return the directory entries of the kept file and the winner, ignoring unrelated hard links."""
        kept = merge_rows.names(self._state, found.kept)
        winner = kept if found.winner is None else merge_rows.names(self._state, found.winner)
        parents = {parent for parent, _, _ in winner}
        parent, name, wanted = max(kept, key=lambda link: (link[0] in parents, bool(link[2])))
        if found.winner is None:
            return (parent, name), (parent, name)
        winner_parent, winner_name, _ = max(
            winner, key=lambda link: (link[0] == parent, (link[2] or link[1]) == wanted)
        )
        return (parent, name), (winner_parent, winner_name)

    # ---- resolution ----

    async def resolve(
        self, conflict: str, keep: Keep | None, take: str, *, dry_run: bool = False
    ) -> ConflictResolveReport:
        """Resolve a conflict.

        Raises:
            UnknownConflict: the conflict does not exist or is already resolved.
            Refusal: neither or both of `keep` and `take` are given, `take` does not exist, or the choice is not
            allowed.
        """
        found = self._find(conflict)
        if (keep is None) == (not take):
            raise Refusal("specify either --keep winner, loser or both, or --take with the path of a file")
        kept, winner_location = self._locations(found)
        steps: list[Rename | Unlink] = []
        if take:
            steps = [
                Rename(*self._replacement_location(take, found), *winner_location),
                *([] if found.winner is None else [Unlink(*kept)]),
            ]
        elif keep == "winner":
            steps = [Unlink(*kept)]
        elif keep == "loser" and found.winner is not None:
            steps = [Rename(*kept, *winner_location)]
        for step in steps:
            self._check(step, found)
        if not dry_run:
            await self._apply_resolution(found, steps)
        removed = self._path(kept) if Unlink(*kept) in steps else ""
        return ConflictResolveReport(id=conflict, path=self._path(winner_location), removed=removed, dry_run=dry_run)

    async def _apply_resolution(self, found: _OpenConflict, steps: Sequence[Rename | Unlink]) -> None:
        if not steps or is_manual(self._state, found.kept.number):
            await self._perform(MarkConflictResolved(found.kept.number))  # manual mode protects both files until then
        for step in steps:
            await self._perform(step)
        if self._is_open(found.kept.number):  # it has the name now, but the original winner remains
            await self._perform(MarkConflictResolved(found.kept.number))
        await self.metadata.barrier()

    def _is_open(self, number: InodeNumber) -> bool:
        record = merge_rows.find_conflict(self._state, number)
        return record is not None and self._with_files(number, record) is not None

    def _check(self, step: Rename | Unlink, found: _OpenConflict) -> None:
        """Validate a step in advance, because a conflict that is settled before a failing step would be unlisted."""
        is_move = isinstance(step, Rename)
        moved = self._state.inode(self._state.entry(step.parent, step.name).number)
        if moved.is_directory or (is_move and (found.winner or found.kept).is_directory):
            raise Refusal("this would remove or move a directory: use --keep both, and make that change on a mount")
        self._check_other_conflicts(step, found)
        try:
            check_not_contested(self._state, step, but=found.kept.number)
        except NamespaceRefusal as refusal:
            raise Refusal("this would also remove a version of another conflict: resolve that one first") from refusal

    def _check_other_conflicts(self, step: Rename | Unlink, found: _OpenConflict) -> None:
        """Raise Refusal if the step would end another conflict by removing its winner.

        Replacing the winner is allowed if that conflict is about the name being replaced.
        """
        location = (step.new_parent, step.new_name) if isinstance(step, Rename) else (step.parent, step.name)
        removed_inode = self._state.entry(*location).number
        for conflict in self._unresolved_after(InodeNumber(0)):
            if (
                conflict.kept.number == found.kept.number
                or conflict.winner is None
                or conflict.winner.number != removed_inode
            ):
                continue
            if isinstance(step, Unlink) or location not in self._lost_names(conflict.kept.number, conflict.record):
                raise Refusal(
                    f"this would also remove a version of another conflict: resolve {conflict.kept.number:x} first, "
                    "with --keep winner if its file is not needed, or otherwise with --keep both"
                )

    def _replacement_location(self, take: str, found: _OpenConflict) -> ConflictLocation:
        """Return the directory entry of the file that is to replace both versions. Raises Refusal."""
        directory, _, name = volume_path(take).rpartition(b"/")
        missing = Refusal(f"{take}: no such file in the volume; copy it to a mount first")
        try:
            parent = resolve(self._state, directory + b"/.").number
            replacement = lookup(self._state, parent, name)
        except NamespaceRefusal as refusal:
            raise missing from refusal
        if replacement is None:
            raise missing
        if not replacement.is_regular or replacement.number in {found.kept.number, (found.winner or found.kept).number}:
            raise Refusal(f"{take}: must be a regular file other than the two conflicting versions")
        if replacement.realm != found.kept.realm:
            raise Refusal(
                f"{take}: copy it into the active-active directory first; files cannot be renamed into that directory"
            )
        return parent, name

    async def _perform(self, operation: Operation) -> None:
        try:
            await self.metadata.perform(operation)
        except NamespaceRefusal as refusal:
            if refusal.number in {errno.ENOENT, errno.EISDIR, errno.ENOTDIR}:
                raise NothingToDo("these files were changed in the meantime: check the conflict again") from refusal
            raise

    def _path(self, location: ConflictLocation) -> str:
        parent, name = location
        return shown_name(paths(self._state, [parent])[parent].rstrip(b"/") + b"/" + name)


def _number(conflict: str) -> InodeNumber:
    """Parse a conflict id. Raises UnknownConflict if it is not a valid inode number."""
    with suppress(ValueError):
        number = int(conflict, 16)
        if 0 <= number < _INODE_NUMBER_LIMIT:
            return InodeNumber(number)
    raise UnknownConflict(f"{conflict!r} is not a valid conflict id")


def _limit_to_reply(rows: Iterable[ConflictRow]) -> Iterator[ConflictRow]:
    """Yield as many rows as fit in one reply."""
    left = _PATHS_BYTES_MAX
    for row in rows:
        yield row
        left -= sum(len(version.path.encode()) for version in (row.kept, row.winner) if version is not None)
        if left <= 0:
            return


class _BudgetedMatcher(SequenceMatcher[str]):
    """A trial run of unified_diff()'s matching with a step budget, since its cost can be quadratic or worse."""

    def __init__(self, mine: Sequence[str], theirs: Sequence[str]) -> None:
        super().__init__(None, mine, theirs)
        self.left = _STEPS_MAX
        counts, common = Counter(theirs), len(theirs) // 100 + 1  # difflib ignores more frequent lines
        self._steps = [1 + (counts[line] if counts[line] <= common else 0) for line in mine]

    def find_longest_match(self, alo: int = 0, ahi: int | None = None, blo: int = 0, bhi: int | None = None) -> Match:
        self.left -= sum(self._steps[alo:ahi])
        return super().find_longest_match(alo, ahi, blo, bhi) if self.left >= 0 else Match(alo, blo, 0)


def _text_diff(winner: bytes, loser: bytes) -> tuple[str, ...]:
    """Return a unified diff, or nothing if either file is not text or the diff would take too long."""
    try:
        winner_lines, loser_lines = winner.decode().splitlines(), loser.decode().splitlines()
    except UnicodeDecodeError:
        return ()
    trial = _BudgetedMatcher(winner_lines, loser_lines)
    trial.get_matching_blocks()
    if trial.left < 0:
        return ()
    lines = unified_diff(winner_lines, loser_lines, "winner", "loser", lineterm="")
    return tuple(shown_text(line) for line in islice(lines, _LINES_MAX))
