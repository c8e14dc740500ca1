"""fsck: walk everything, in both directions, while the volume is in use.

Metadata is surveyed in a snapshot; every shard of every segment is read and verified; every shard
file must have an owner. A segment that vanished meanwhile is no finding. What healing will mend by itself is a
warning; that a segment has the strongest protection that fits, but not the one that is wanted, is information.
What many segments have in common, a brick that is away or a mode that does not fit, is one finding for all of them.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Final, Literal, TypeAlias

import attrs
import trio

from dwd.model.errors import BrickFault
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.shown import shown_name
from dwd.namespace.locating import paths
from dwd.namespace.state import State
from dwd.namespace.store import Store
from dwd.namespace.survey import Survey, survey
from dwd.ports import DurableStore, Rot
from dwd.services.bricks.census import shards_on
from dwd.services.consensus.consensus import Consensus
from dwd.services.metadata.metadata import Metadata
from dwd.services.segments.segments import Segments
from dwd.services.upkeep.garbage import GarbageCollector, ShardFile
from dwd.wire.admin import Progress
from dwd.wire.reports import FINDINGS_MAX, Finding, FsckReport

_SEGMENTS_AT_ONCE: Final = 2
_STRAYS_MAX: Final = FINDINGS_MAX  # of one brick, looked at a second time; the report says that there may be more
_NAMES_MAX: Final = 5  # segments named for all of which the same is said
_BRING_BACK: Final = "bring its bricks back (`dwd brick ls`); if they are gone for good, restore it from a backup"
_BACKUP: Final = "restore what it concerns from a backup; keep a copy of the data folder for an analysis"
_FETCHED: Final = "they come when the region that has them is reached; if it is lost, write the file anew or remove it"
_MENDS: Final = "healing computes it from the other shards: `dwd heal status`"
_SCRUB: Final = "`dwd scrub start --wait` writes it anew; if it comes again, see to the disk"
_NEEDS_BRICK: Final = "bring the brick back, or add or replace one: healing then completes it by itself"
_NEEDS_BRICKS: Final = "add bricks: what is stored is then rewritten at the wanted protection by itself"
_ShowProgress: TypeAlias = Callable[[Progress], None]
_Severity: TypeAlias = Literal["info", "warning", "error"]


@attrs.define
class _Group:
    """Segments of which the same is to be said."""

    count: int = 0
    lost: int = 0  # of them: cannot be read
    names: list[str] = attrs.Factory(list)

    def add(self, segment: SegmentId, *, lost: bool = False) -> None:
        """One more."""
        self.count += 1
        self.lost += lost
        if len(self.names) < _NAMES_MAX:
            self.names.append(f"{segment:016x}")

    @property
    def named(self) -> str:
        """The first of them, and how many more there are."""
        more = self.count - len(self.names)
        return ", ".join(self.names) + (f" and {more} more" if more else "")


class Findings:
    """The first ones, and how many there are of those that somebody must act on."""

    def __init__(self) -> None:
        self.total = 0
        self._single: list[Finding] = []
        self._omitted = 0
        self._away: dict[BrickId, _Group] = {}
        self._fallbacks: dict[tuple[str, str], _Group] = {}
        self._limits: list[str] = []

    def add(self, code: str, severity: _Severity, subject: str, detail: str, remedy: str) -> None:
        """Note one; information does not count."""
        self.total += severity != "info"
        if len(self._single) < FINDINGS_MAX:
            found = Finding(code=code, severity=severity, subject=subject, detail=detail, remedy=remedy)
            self._single.append(found)
        else:
            self._omitted += 1

    def add_shards(self, segment: Segment, problems: list[tuple[ShardIndex, str]], *, lost: bool) -> None:
        """Shards of a segment that are damaged, or not where a record names them."""
        code, remedy = ("lost-segment", _BRING_BACK) if lost else ("damaged-shard", _MENDS)
        for index, detail in problems:
            subject = f"shard {index} of segment {segment.id:016x}"
            self.add(code, "error" if lost else "warning", subject, detail, remedy)

    def add_width(self, segment: Segment, absent: list[ShardIndex], *, lost: bool) -> None:
        """A segment that has fewer shards than it is to have, or another protection."""
        for index in absent:
            self.total += 1
            self._away.setdefault(segment.bricks[index], _Group()).add(segment.id, lost=lost)
        if segment.wanted is not None:
            modes = segment.protection.name, segment.wanted.name
            self._fallbacks.setdefault(modes, _Group()).add(segment.id)

    def add_limit(self, limit: str) -> None:
        """Say what was not looked at."""
        self._limits.append(limit)

    def rows(self) -> tuple[Finding, ...]:
        """What stands for many comes first."""
        away = [_say_away(brick, group) for brick, group in sorted(self._away.items())]
        fallbacks = [_say_fallback(modes, group) for modes, group in sorted(self._fallbacks.items())]
        return (*away, *fallbacks, *self._single)

    def limits(self) -> str:
        """What the rows leave out; empty: nothing."""
        cut = [f"{self._omitted} findings beyond the first {FINDINGS_MAX} are not listed"] if self._omitted else []
        return "; ".join(cut + self._limits)


def _say_away(brick: BrickId, group: _Group) -> Finding:
    subject = "no brick" if brick == NO_BRICK else f"brick {brick}"
    shards = "1 shard" if group.count == 1 else f"{group.count} shards"
    where = "never had a brick" if brick == NO_BRICK else "cannot be read: the brick is not here"
    lost = f"; {group.lost} of these segments have too few shards left" if group.lost else ""
    return Finding(
        code="lost-segment" if group.lost else "degraded-segment",
        severity="error" if group.lost else "warning",
        subject=subject,
        detail=f"{shards} {where}{lost}; of segments {group.named}",
        remedy=_BRING_BACK if group.lost else _NEEDS_BRICK,
        count=group.count,
    )


def _say_fallback(modes: tuple[str, str], group: _Group) -> Finding:
    return Finding(
        code="fallback-segment",
        severity="info",
        subject="1 segment" if group.count == 1 else f"{group.count} segments",
        detail=f"{modes[0]} until {modes[1]} fits: {group.named}",
        remedy=_NEEDS_BRICKS,
        count=group.count,
    )


@attrs.frozen(eq=False)
class Fsck:
    """Checks one volume."""

    _consensus: Consensus
    _metadata: Metadata
    _segments: Segments
    _garbage: GarbageCollector
    _store: DurableStore
    _open_snapshot: Callable[[], AbstractContextManager[Store]]
    _find_rot: Callable[[], Awaitable[list[Rot]]]

    async def run(self, show: _ShowProgress, *, read_bytes: bool) -> FsckReport:
        """Check everything; without read_bytes shards are looked for but not read."""
        await self._garbage.swept.wait()
        await self._consensus.flush()
        findings = Findings()
        for problem in await trio.to_thread.run_sync(self._store.quick_check):
            findings.add("damaged-store", "error", "state store", problem, _BACKUP)
        for rot in await self._find_rot():
            findings.add(f"damaged-{rot.what}", "warning", f"brick {rot.brick}", rot.detail, _SCRUB)
        surveyed, numbers, incomplete = await trio.to_thread.run_sync(self._survey, show)
        for defect in surveyed.defects:
            findings.add(defect.code, "error", defect.subject, defect.detail, _BACKUP)
        for path, count in incomplete:
            findings.add("missing-bytes", "error", path, f"{count} of its bytes never came to this region", _FETCHED)
        shards, verified = await self.verify_segments(numbers, findings, show, read_bytes=read_bytes)
        await self.find_strays(findings)
        return FsckReport(
            inodes=surveyed.inodes,
            entries=surveyed.entries,
            extents=surveyed.extents,
            segments=surveyed.segments,
            shards=shards,
            bytes_verified=verified,
            findings_total=findings.total,
            findings=findings.rows(),
            limits=findings.limits(),
        )

    def _survey(self, show: _ShowProgress) -> tuple[Survey, list[SegmentId], list[tuple[str, int]]]:
        """In a worker thread, over a snapshot; with all segments, and the files of which so many bytes are missing."""

        def progress(rows: int) -> None:
            trio.from_thread.run_sync(show, Progress(rows, 0, "rows", "metadata"))

        with self._open_snapshot() as store:
            state = State(store)
            surveyed = survey(state, progress)
            named = paths(state, surveyed.missing)
            incomplete = sorted((shown_name(path), surveyed.missing[number]) for number, path in named.items())
            return surveyed, [segment.id for segment in state.segments(b"S")], incomplete

    async def verify_segments(
        self, numbers: list[SegmentId], findings: Findings, show: _ShowProgress, *, read_bytes: bool
    ) -> tuple[int, int]:
        """Look for every shard; how many are sound, and how many bytes of segments they give when all were read."""
        waiting = iter(numbers)
        done = shards = verified = 0

        async def verify() -> None:
            nonlocal done, shards, verified
            for number in waiting:
                done += 1
                show(Progress(done, len(numbers), "segments", "shards"))
                segment = self._metadata.state.find_segment(number)
                if segment is None:
                    continue  # it was freed since the survey
                unreadable = await self._verify(segment, findings, read_bytes=read_bytes)
                shards += segment.protection.width - unreadable
                if read_bytes and unreadable <= segment.protection.m:
                    verified += segment.length

        async with trio.open_nursery() as nursery:
            for _ in range(_SEGMENTS_AT_ONCE):
                nursery.start_soon(verify)
        return shards, verified

    async def _verify(self, segment: Segment, findings: Findings, *, read_bytes: bool) -> int:
        """How many shards of it cannot be read."""
        here = self._segments.bricks
        check = self._segments.verify if read_bytes else self._segments.missing_shards
        problems = await check(segment)
        lost = len(problems) > segment.protection.m and not await self._segments.is_readable(segment)
        now = self._metadata.state.find_segment(segment.id)
        if now is None or now.bricks != segment.bricks:
            return 0  # it was freed, healed or moved while it was looked at
        absent = [i for i, _ in problems if segment.bricks[i] == NO_BRICK or segment.bricks[i] not in here]
        findings.add_shards(segment, [one for one in problems if one[0] not in absent], lost=lost)
        findings.add_width(segment, absent, lost=lost)
        return len(problems)

    async def find_strays(self, findings: Findings) -> None:
        """Every shard file must be the one that a record names there."""
        for brick in list(self._segments.bricks):
            try:
                strays = await self._strays(brick)
            except BrickFault as fault:
                findings.add("unreadable-brick", "error", f"brick {brick}", str(fault), "see to its disk")
                continue
            if len(strays) >= _STRAYS_MAX:
                findings.add_limit(
                    f"brick {brick} may have more than the {_STRAYS_MAX} stray shards that were looked at"
                )
            for stray in strays:
                subject = f"shard {stray.index} of segment {stray.segment:016x} on brick {brick}"
                findings.add("stray-shard", "warning", subject, "no record names it there", "the next sweep removes it")

    async def _strays(self, brick: BrickId) -> list[ShardFile]:
        """One that was being removed when it was listed is not there any more: all are looked for a second time."""
        first = await self._listed_strays(brick, None)
        return sorted(await self._listed_strays(brick, first)) if first else []

    async def _listed_strays(self, brick: BrickId, among: set[ShardFile] | None) -> set[ShardFile]:
        found: set[ShardFile] = set()
        here = self._segments.bricks.get(brick)
        if here is None:
            raise BrickFault(f"brick {brick} went while it was looked through")
        async for piece in shards_on(here):
            for file in (ShardFile(brick, *shard) for shard in piece):
                wanted = file in among if among is not None else len(found) < _STRAYS_MAX
                if wanted and self._garbage.is_stray(file):
                    found.add(file)
        return found
