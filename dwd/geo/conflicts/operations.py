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

from dwd.files.reader import FileReader
from dwd.maintenance.placement_reports import volume_path
from dwd.metadata.metadata import Metadata
from dwd.model.errors import NamespaceRefusal, NothingToDo, Refusal, UnknownConflict
from dwd.model.escaping import shown_name, shown_text
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import ConflictKind, RegionId
from dwd.model.units import KIB, MIB, NS_PER_S
from dwd.statemachine.geo.conflict_clocks import ChangeClock, clocks
from dwd.statemachine.geo.manual_conflicts import check_not_contested, is_manual
from dwd.statemachine.namespace.locate import paths, resolve
from dwd.statemachine.namespace.queries import extents_within, lookup
from dwd.statemachine.schema import merge_rows, region_rows
from dwd.statemachine.schema.commands import Operation, Rename, Unlink
from dwd.statemachine.schema.merge_rows import ConflictRecord
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from dwd.statemachine.schema.state import State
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
_LOOKED_AT: Final = 256  # rows per batch
_TEXT_BYTES_MAX: Final = 256 * KIB  # largest file that gets a line diff
_LINES_MAX: Final = 1000  # lines per diff
# steps per diff, about one second; beyond that, only the first differing byte is reported
_STEPS_MAX: Final = 2_000_000
_PIECE_BYTES: Final = 1 * MIB  # read size
_NUMBERS: Final = 1 << 63  # upper limit of inode numbers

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
        found = list(islice(self._open(_number(after) if after else InodeNumber(0)), _LISTED_MAX + 1))
        lost = merge_rows.lost_updates(self._state)
        rows = tuple(_fitting(self._rows(found[:_LISTED_MAX])))
        return ConflictListReport(conflicts=rows, more=len(found) > len(rows), lost_updates=lost)

    def is_unresolved(self, number: InodeNumber, record: ConflictRecord) -> bool:
        """Return whether a conflict is still listed."""
        return self._with_files(number, record) is not None

    def _open(self, last: InodeNumber) -> Iterator[_OpenConflict]:
        while rows := list(merge_rows.conflicts(self._state, last, _LOOKED_AT)):
            yield from (one for number, record in rows if (one := self._with_files(number, record)) is not None)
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
            texts = [bytes(await self.reader.read(one.number, 0, one.size)) for one in (found.winner, found.kept)]
            lines = await trio.to_thread.run_sync(_compared, texts[0], texts[1])
        return ConflictDiffReport(id=conflict, differ_at=differ_at, lines=lines)

    async def _first_difference(self, one: Inode, other: Inode) -> int | None:
        size, offset = min(one.size, other.size), 0
        while (offset := min(self._next_bytes(file, offset, size) for file in (one, other))) < size:
            await trio.lowlevel.checkpoint()  # reading inline data has no checkpoint
            length = min(_PIECE_BYTES, size - offset)
            mine = bytes(await self.reader.read(one.number, offset, length))
            theirs = bytes(await self.reader.read(other.number, offset, length))
            if mine != theirs:
                unlike = (at for at, pair in enumerate(zip(mine, theirs, strict=False)) if pair[0] != pair[1])
                return offset + next(unlike, min(len(mine), len(theirs)))  # a file may have been truncated
            offset += length
        return None if one.size == other.size else size

    def _next_bytes(self, file: Inode, offset: int, end: int) -> int:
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
        if record.is_settled or kept is None or not kept.links:
            return None
        if not record.other:
            return _OpenConflict(record, kept, None)
        holders = (self._state.find_entry(*place) for place in self._wanted(number, record))
        other = next((one.number for one in holders if one is not None and one.number != number), record.other)
        winner = self._state.find_inode(other)
        return None if winner is None or not winner.links else _OpenConflict(record, kept, winner)

    def _wanted(self, number: InodeNumber, record: ConflictRecord) -> tuple[ConflictLocation, ...]:
        """Return the names that a file lost. The original winner may no longer hold them."""
        contest = merge_rows.contest(self._state, number) if record.kind is ConflictKind.NAME else None
        return () if contest is None else tuple((parent, wanted) for parent, _, wanted in contest.names)

    def _rows(self, found: Iterable[_OpenConflict]) -> Iterable[ConflictRow]:
        for one in found:
            kept, place = self._places(one)
            yield ConflictRow(
                id=f"{one.kept.number:x}",
                kind=_KINDS[one.record.kind],
                time=one.record.time // NS_PER_S,
                region=self._name(one.record.region),
                loser=self._name(one.record.loser),
                kept=self._version(one.kept, kept),
                winner=None if one.winner is None else self._version(one.winner, place),
            )

    def _version(self, inode: Inode, place: ConflictLocation) -> ConflictVersion:
        parent, name = place
        folder = paths(self._state, [parent])[parent].rstrip(b"/")
        return ConflictVersion(
            path=shown_name(folder + b"/" + name),
            size=inode.size,
            modified=inode.mtime // NS_PER_S,
            uid=inode.uid,
            inode=inode.number,
        )

    def _name(self, region: RegionId) -> str:
        record = region_rows.find_region(self._state, region)
        return f"region {region}" if record is None else record.name

    def _places(self, found: _OpenConflict) -> tuple[ConflictLocation, ConflictLocation]:
        """Return the directory entries of the kept file and the winner, ignoring unrelated hard links."""
        kept = merge_rows.names(self._state, found.kept)
        winner = kept if found.winner is None else merge_rows.names(self._state, found.winner)
        parents = {parent for parent, _, _ in winner}
        parent, name, wanted = max(kept, key=lambda one: (one[0] in parents, bool(one[2])))
        if found.winner is None:
            return (parent, name), (parent, name)
        above, has, _ = max(winner, key=lambda one: (one[0] == parent, (one[2] or one[1]) == wanted))
        return (parent, name), (above, has)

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
        kept, place = self._places(found)
        steps: list[Rename | Unlink] = []
        if take:
            steps = [Rename(*self._third(take, found), *place), *([] if found.winner is None else [Unlink(*kept)])]
        elif keep == "winner":
            steps = [Unlink(*kept)]
        elif keep == "loser" and found.winner is not None:
            steps = [Rename(*kept, *place)]
        for step in steps:
            self._check(step, found)
        if not dry_run:
            await self._end(found, steps)
        removed = self._path(kept) if Unlink(*kept) in steps else ""
        return ConflictResolveReport(id=conflict, path=self._path(place), removed=removed, dry_run=dry_run)

    async def _end(self, found: _OpenConflict, steps: Sequence[Rename | Unlink]) -> None:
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
        self._check_others_stay(step, found)
        try:
            check_not_contested(self._state, step, but=found.kept.number)
        except NamespaceRefusal as refusal:
            raise Refusal("this would also remove a version of another conflict: resolve that one first") from refusal

    def _check_others_stay(self, step: Rename | Unlink, found: _OpenConflict) -> None:
        """Raise Refusal if the step would end another conflict by removing its winner.

        Replacing the winner is allowed if that conflict is about the name being replaced.
        """
        place = (step.new_parent, step.new_name) if isinstance(step, Rename) else (step.parent, step.name)
        goes = self._state.entry(*place).number
        for one in self._open(InodeNumber(0)):
            if one.kept.number == found.kept.number or one.winner is None or one.winner.number != goes:
                continue
            if isinstance(step, Unlink) or place not in self._wanted(one.kept.number, one.record):
                raise Refusal(
                    f"this would also remove a version of another conflict: resolve {one.kept.number:x} first, "
                    "with --keep winner if its file is not needed, or otherwise with --keep both"
                )

    def _third(self, take: str, found: _OpenConflict) -> ConflictLocation:
        """Return the directory entry of the file that is to replace both versions. Raises Refusal."""
        folder, _, name = volume_path(take).rpartition(b"/")
        missing = Refusal(f"{take}: no such file in the volume; copy it to a mount first")
        try:
            parent = resolve(self._state, folder + b"/.").number
            third = lookup(self._state, parent, name)
        except NamespaceRefusal as refusal:
            raise missing from refusal
        if third is None:
            raise missing
        if not third.is_regular or third.number in {found.kept.number, (found.winner or found.kept).number}:
            raise Refusal(f"{take}: must be a regular file other than the two conflicting versions")
        if third.realm != found.kept.realm:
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

    def _path(self, place: ConflictLocation) -> str:
        parent, name = place
        return shown_name(paths(self._state, [parent])[parent].rstrip(b"/") + b"/" + name)


def _number(conflict: str) -> InodeNumber:
    """Parse a conflict id. Raises UnknownConflict if it is not a valid inode number."""
    with suppress(ValueError):
        number = int(conflict, 16)
        if 0 <= number < _NUMBERS:
            return InodeNumber(number)
    raise UnknownConflict(f"{conflict!r} is not a valid conflict id")


def _fitting(rows: Iterable[ConflictRow]) -> Iterator[ConflictRow]:
    """Yield as many rows as fit in one reply."""
    left = _PATHS_BYTES_MAX
    for row in rows:
        yield row
        left -= sum(len(one.path.encode()) for one in (row.kept, row.winner) if one is not None)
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


def _compared(one: bytes, other: bytes) -> tuple[str, ...]:
    """Return a unified diff, or nothing if either file is not text or the diff would take too long."""
    try:
        mine, theirs = one.decode().splitlines(), other.decode().splitlines()
    except UnicodeDecodeError:
        return ()
    trial = _BudgetedMatcher(mine, theirs)
    trial.get_matching_blocks()
    if trial.left < 0:
        return ()
    lines = unified_diff(mine, theirs, "winner", "loser", lineterm="")
    return tuple(shown_text(line) for line in islice(lines, _LINES_MAX))
