"""Conflicts as an operator sees and ends them: what two regions changed without knowing of each other.

Rules: whatever ends a conflict is a change like any other, so all regions have it. Nothing is removed before what takes
its place has the name.
"""

import errno
from collections.abc import Iterable
from contextlib import suppress
from difflib import unified_diff
from itertools import islice
from typing import Final, Literal, TypeAlias

import attrs

from dwd.model.errors import NamespaceRefusal, NothingToDo, Refusal, UnknownConflict
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.model.region import ConflictKind, RegionId
from dwd.model.shown import shown_name, shown_text
from dwd.model.units import KIB, MIB, NS_PER_S
from dwd.namespace import merge_rows, region_rows
from dwd.namespace.commands import Operation, Rename, Unlink
from dwd.namespace.conflict_clocks import Clock, clocks
from dwd.namespace.contested import is_manual
from dwd.namespace.locating import paths, resolve
from dwd.namespace.merge_rows import ConflictRecord
from dwd.namespace.region_commands import SettleConflict
from dwd.namespace.state import State
from dwd.services.files.reading import FileReader
from dwd.services.metadata.metadata import Metadata
from dwd.services.upkeep.questions import volume_path
from dwd.wire.reports_conflicts import (
    ConflictClock,
    ConflictDiffReport,
    ConflictKindName,
    ConflictListReport,
    ConflictReport,
    ConflictResolveReport,
    ConflictRow,
    ConflictVersion,
)

_LISTED_MAX: Final = 1000  # of one answer; others are asked for behind its last
_LOOKED_AT: Final = 256  # rows at once
_TEXT_BYTES_MAX: Final = 256 * KIB  # of a file that is compared by lines
_LINES_MAX: Final = 1000  # of a comparison
_PIECE_BYTES: Final = 1 * MIB  # read at once
_NUMBERS: Final = 1 << 63  # of inodes

_KINDS: Final[dict[ConflictKind, ConflictKindName]] = {
    ConflictKind.NAME: "name",
    ConflictKind.CONTENT: "content",
    ConflictKind.REMOVAL: "removal",
}
Keep: TypeAlias = Literal["winner", "loser", "both"]
Place: TypeAlias = tuple[InodeNumber, bytes]


@attrs.frozen
class _Found:
    """A conflict with its files as they are now."""

    record: ConflictRecord
    kept: Inode
    winner: Inode | None


@attrs.frozen
class ConflictOperations:
    """Where the group is led."""

    metadata: Metadata
    reader: FileReader

    @property
    def _state(self) -> State:
        return self.metadata.state

    # ---- what there is ----

    def list(self, after: str) -> ConflictListReport:
        """Those that nobody has resolved. Raises UnknownConflict: `after` names none."""
        last = _number(after) if after else InodeNumber(0)
        found: list[_Found] = []
        while len(found) <= _LISTED_MAX:
            rows = list(merge_rows.conflicts(self._state, last, _LOOKED_AT))
            found += [one for number, record in rows if (one := self._with_files(number, record)) is not None]
            if len(rows) < _LOOKED_AT:
                break
            last = rows[-1][0]
        lost = merge_rows.lost_updates(self._state)
        more = len(found) > _LISTED_MAX
        return ConflictListReport(conflicts=tuple(self._rows(found[:_LISTED_MAX])), more=more, lost_updates=lost)

    def show(self, conflict: str) -> ConflictReport:
        """One of them. Raises UnknownConflict."""
        found = self._find(conflict)
        earlier, later = clocks(self._state, found.kept.number, found.record)
        return ConflictReport(
            conflict=next(iter(self._rows([found]))),
            earlier=None if earlier is None else self._clock(earlier),
            later=self._clock(later),
        )

    def _clock(self, clock: Clock) -> ConflictClock:
        seen = None if clock.seen is None else tuple(f"{self._name(region)}:{index}" for region, index in clock.seen)
        return ConflictClock(time_ns=clock.time, region=self._name(clock.region), index=clock.index, seen=seen)

    async def diff(self, conflict: str) -> ConflictDiffReport:
        """How its files differ. Raises UnknownConflict, SegmentLost; NothingToDo: it has one file only."""
        found = self._find(conflict)
        if found.winner is None or not (found.winner.is_regular and found.kept.is_regular):
            raise NothingToDo("there are not two files: `dwd conflict show` says what there is")
        differ_at = await self._first_difference(found.winner, found.kept)
        lines: tuple[str, ...] = ()
        if differ_at is not None and max(found.winner.size, found.kept.size) <= _TEXT_BYTES_MAX:
            texts = [bytes(await self.reader.read(one.number, 0, one.size)) for one in (found.winner, found.kept)]
            lines = _compared(*texts)
        return ConflictDiffReport(id=conflict, differ_at=differ_at, lines=lines)

    async def _first_difference(self, one: Inode, other: Inode) -> int | None:
        size = min(one.size, other.size)
        for offset in range(0, size, _PIECE_BYTES):
            length = min(_PIECE_BYTES, size - offset)
            mine = bytes(await self.reader.read(one.number, offset, length))
            theirs = bytes(await self.reader.read(other.number, offset, length))
            if mine != theirs:
                return offset + next(
                    at for at, pair in enumerate(zip(mine, theirs, strict=False)) if pair[0] != pair[1]
                )
        return None if one.size == other.size else size

    def _find(self, conflict: str) -> _Found:
        number = _number(conflict)
        record = merge_rows.find_conflict(self._state, number)
        found = None if record is None else self._with_files(number, record)
        if found is None:
            raise UnknownConflict(f"there is no conflict {conflict}, or not any more")
        return found

    def _with_files(self, number: InodeNumber, record: ConflictRecord) -> _Found | None:
        """None: it is over, for somebody has said so, or removed one of them."""
        kept = self._state.find_inode(number)
        if record.is_settled or kept is None or not kept.links:
            return None
        if not record.other:
            return _Found(record, kept, None)
        winner = self._state.find_inode(record.other)
        return None if winner is None or not winner.links else _Found(record, kept, winner)

    def _rows(self, found: Iterable[_Found]) -> Iterable[ConflictRow]:
        for one in found:
            yield ConflictRow(
                id=f"{one.kept.number:x}",
                kind=_KINDS[one.record.kind],
                time=one.record.time // NS_PER_S,
                region=self._name(one.record.region),
                loser=self._name(one.record.loser),
                kept=self._version(one.kept),
                winner=None if one.winner is None else self._version(one.winner),
            )

    def _version(self, inode: Inode) -> ConflictVersion:
        parent, name = self._place(inode)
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

    def _place(self, inode: Inode) -> Place:
        parent, name, _ = merge_rows.names(self._state, inode)[0]
        return parent, name

    # ---- how it ends ----

    async def resolve(self, conflict: str, keep: Keep | None, take: str) -> ConflictResolveReport:
        """End a conflict.

        Raises:
            UnknownConflict: there is none, or not any more.
            Refusal: it is not said how, or in two ways; or there is no such file to take.
        """
        found = self._find(conflict)
        if (keep is None) == (not take):
            raise Refusal("say either --keep winner, loser or both, or --take with the path of a file")
        kept = self._place(found.kept)
        place = kept if found.winner is None else self._place(found.winner)
        third = self._third(take, found) if take else None
        stay = keep == "both" or (keep == "loser" and found.winner is None)
        if stay or is_manual(self._state, found.kept.number):
            await self._perform(SettleConflict(found.kept.number))  # where people choose neither can go before that
        if stay:
            return await self._report(conflict, place, kept, removed=False)
        if third is not None:
            await self._perform(Rename(*self._place(third), *place))
            if found.winner is not None:
                await self._perform(Unlink(*kept))
            return await self._report(conflict, place, kept, removed=found.winner is not None)
        if keep == "loser":
            await self._perform(Rename(*kept, *place))
            return await self._report(conflict, place, place, removed=False)
        await self._perform(Unlink(*kept))
        return await self._report(conflict, place, kept, removed=True)

    def _third(self, take: str, found: _Found) -> Inode:
        """The file that is to take the place of both. Raises Refusal."""
        try:
            third = resolve(self._state, volume_path(take))
        except NamespaceRefusal as refusal:
            raise Refusal(f"{take}: the volume has no such file; copy it onto a mount first") from refusal
        if not third.is_regular or third.number in {
            found.kept.number,
            None if found.winner is None else found.winner.number,
        }:
            raise Refusal(f"{take}: that is not a third file")
        return third

    async def _perform(self, operation: Operation) -> None:
        try:
            await self.metadata.perform(operation)
        except NamespaceRefusal as refusal:
            if refusal.number in {errno.ENOENT, errno.EISDIR, errno.ENOTDIR}:
                raise NothingToDo("somebody has changed these files meanwhile: look again") from refusal
            raise

    async def _report(self, conflict: str, place: Place, other: Place, *, removed: bool) -> ConflictResolveReport:
        await self.metadata.barrier()
        shown = [
            shown_name(paths(self._state, [parent])[parent].rstrip(b"/") + b"/" + name)
            for parent, name in (place, other)
        ]
        return ConflictResolveReport(id=conflict, path=shown[0], removed=shown[1] if removed else "")


def _number(conflict: str) -> InodeNumber:
    """What names a conflict. Raises UnknownConflict: no file has such a number, nor would a key hold it."""
    with suppress(ValueError):
        number = int(conflict, 16)
        if 0 <= number < _NUMBERS:
            return InodeNumber(number)
    raise UnknownConflict(f"{conflict!r} names no conflict")


def _compared(one: bytes, other: bytes) -> tuple[str, ...]:
    """Lines that differ, with some around them; none if either is no text."""
    try:
        mine, theirs = one.decode().splitlines(), other.decode().splitlines()
    except UnicodeDecodeError:
        return ()
    lines = unified_diff(mine, theirs, "winner", "loser", lineterm="")
    return tuple(shown_text(line) for line in islice(lines, _LINES_MAX))
