"""Online consistency check of the metadata and shards, in both directions.

The metadata is checked in a snapshot, every shard of every segment is read and verified, and every shard file must be
referenced. A segment deleted during the check is not reported.

Damage that healing will repair is a warning. A segment with the strongest protection that fits, but less than wanted,
is informational. A cause shared by many segments, such as an offline brick or a mode that does not fit, yields a single
finding.
"""

from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Final, Literal, TypeAlias

import attrs
import trio

from dwd.model.errors import BrickFault
from dwd.model.escaping import shown_name
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.ports import DurableStore, MetadataCorruption
from dwd.statemachine.namespace.locate import paths
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.core.metadata_check import MetadataCheckResult, survey
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.shard_queues import ShardFile
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.reports import FINDINGS_MAX, Finding, FsckReport

_SEGMENTS_AT_ONCE: Final = 2
_UNREFERENCED_MAX: Final = FINDINGS_MAX  # rechecked per brick; the report notes that there may be more
_NAMES_MAX: Final = 5  # segments listed per grouped finding
_BRING_BACK: Final = "bring its bricks back (`dwd brick ls`); if they are gone for good, restore it from a backup"
_BACKUP: Final = "restore the affected files from a backup; keep a copy of the data directory for analysis"
_FETCHED: Final = (
    "the data arrives once the region that has it is reachable; if that region is lost, rewrite or remove the file"
)
_HEALS: Final = "healing rebuilds it from the other shards: `dwd heal status`"
_SCRUB: Final = "`dwd scrub start --wait` rewrites it; if this recurs, check the disk"
_NEEDS_BRICK: Final = (
    "bring the brick back, or add or replace one: healing then rebuilds the missing shards automatically"
)
_NEEDS_BRICKS: Final = "add bricks: the stored data is then rewritten at the wanted protection automatically"
_ShowProgress: TypeAlias = Callable[[Progress], None]
_Severity: TypeAlias = Literal["info", "warning", "error"]


@attrs.define
class _Group:
    """Segments that share one finding."""

    count: int = 0
    lost: int = 0  # how many of them are unreadable
    names: list[str] = attrs.Factory(list)

    def add(self, segment: SegmentId, *, lost: bool = False) -> None:
        """Add a segment to the group."""
        self.count += 1
        self.lost += lost
        if len(self.names) < _NAMES_MAX:
            self.names.append(f"{segment:016x}")

    @property
    def named(self) -> str:
        """The first segment ids, followed by a count of the rest."""
        more = self.count - len(self.names)
        return ", ".join(self.names) + (f" and {more} more" if more else "")


class Findings:
    """A bounded list of findings, with a total count of those that need action."""

    def __init__(self) -> None:
        self.total = 0
        self._single: list[Finding] = []
        self._omitted = 0
        self._offline: dict[BrickId, _Group] = {}
        self._fallbacks: dict[tuple[str, str], _Group] = {}
        self._limits: list[str] = []

    def add(self, code: str, severity: _Severity, subject: str, detail: str, remedy: str) -> None:
        """Record a finding. Informational ones do not count toward the total."""
        self.total += severity != "info"
        if len(self._single) < FINDINGS_MAX:
            found = Finding(code=code, severity=severity, subject=subject, detail=detail, remedy=remedy)
            self._single.append(found)
        else:
            self._omitted += 1

    def add_shards(self, segment: Segment, problems: list[tuple[ShardIndex, str]], *, lost: bool) -> None:
        """Record a segment's damaged or missing shards."""
        code, remedy = ("lost-segment", _BRING_BACK) if lost else ("damaged-shard", _HEALS)
        for index, detail in problems:
            subject = f"shard {index} of segment {segment.id:016x}"
            self.add(code, "error" if lost else "warning", subject, detail, remedy)

    def add_width(self, segment: Segment, absent: list[ShardIndex], *, lost: bool) -> None:
        """Record that a segment has unavailable shards or fallback protection."""
        for index in absent:
            self.total += 1
            self._offline.setdefault(segment.bricks[index], _Group()).add(segment.id, lost=lost)
        if segment.is_fallback:
            modes = segment.protection.name, segment.meant.name
            self._fallbacks.setdefault(modes, _Group()).add(segment.id)

    def add_limit(self, limit: str) -> None:
        """Record something that was not checked."""
        self._limits.append(limit)

    def rows(self) -> tuple[Finding, ...]:
        """Return the findings, grouped ones first."""
        offline = [_offline_finding(brick, group) for brick, group in sorted(self._offline.items())]
        fallbacks = [_fallback_finding(modes, group) for modes, group in sorted(self._fallbacks.items())]
        return (*offline, *fallbacks, *self._single)

    def limits(self) -> str:
        """Describe what the findings omit, or return an empty string."""
        cut = [f"{self._omitted} findings beyond the first {FINDINGS_MAX} are not listed"] if self._omitted else []
        return "; ".join(cut + self._limits)


def _offline_finding(brick: BrickId, group: _Group) -> Finding:
    subject = "no brick" if brick == NO_BRICK else f"brick {brick}"
    shards = "1 shard" if group.count == 1 else f"{group.count} shards"
    problem = "could not be placed on any brick" if brick == NO_BRICK else "cannot be read: the brick is offline"
    lost = f"; {group.lost} of these segments have too few shards left" if group.lost else ""
    return Finding(
        code="lost-segment" if group.lost else "degraded-segment",
        severity="error" if group.lost else "warning",
        subject=subject,
        detail=f"{shards} {problem}{lost}; in segments {group.named}",
        remedy=_BRING_BACK if group.lost else _NEEDS_BRICK,
        count=group.count,
    )


def _fallback_finding(modes: tuple[str, str], group: _Group) -> Finding:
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
    """The consistency checker of a volume."""

    _consensus: Consensus
    _metadata: Metadata
    _segments: Segments
    _garbage: GarbageCollector
    _store: DurableStore
    _open_snapshot: Callable[[], AbstractContextManager[Store]]
    _find_corruption: Callable[[], Awaitable[list[MetadataCorruption]]]

    async def run(self, show: _ShowProgress, *, read_bytes: bool) -> FsckReport:
        """Check the whole volume. Without `read_bytes`, shards are checked for presence but not read in full."""
        await self._garbage.sweeper.swept.wait()
        await self._consensus.flush()
        findings = Findings()
        for problem in await trio.to_thread.run_sync(self._store.quick_check):
            findings.add("damaged-store", "error", "state store", problem, _BACKUP)
        for corruption in await self._find_corruption():
            findings.add(
                f"damaged-{corruption.kind}", "warning", f"brick {corruption.brick}", corruption.detail, _SCRUB
            )
        surveyed, numbers, incomplete = await trio.to_thread.run_sync(self._survey, show)
        if surveyed.frozen:
            findings.add_limit("a partition was frozen for a move, so it and the group's counters were not checked")
        for defect in surveyed.defects:
            findings.add(defect.code, "error", defect.subject, defect.detail, _BACKUP)
        for path, count in incomplete:
            findings.add(
                "missing-bytes",
                "error",
                path,
                f"{count} of its bytes have not been replicated to this region",
                _FETCHED,
            )
        shards, verified = await self.verify_segments(numbers, findings, show, read_bytes=read_bytes)
        await self.find_unreferenced(findings)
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

    def _survey(self, show: _ShowProgress) -> tuple[MetadataCheckResult, list[SegmentId], list[tuple[str, int]]]:
        """Check a metadata snapshot in a worker thread.

        Return the result, all segment ids, and the files with missing data and their missing byte counts.
        """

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
        """Check every shard, and return the number of intact shards and the segment bytes fully verified."""
        waiting = iter(numbers)
        done = shards = verified = 0

        async def verify() -> None:
            nonlocal done, shards, verified
            for number in waiting:
                done += 1
                show(Progress(done, len(numbers), "segments", "shards"))
                segment = self._metadata.state.find_segment(number)
                if segment is None:
                    continue  # freed since the metadata check
                unreadable = await self._verify(segment, findings, read_bytes=read_bytes)
                shards += segment.protection.width - unreadable
                if read_bytes and unreadable <= segment.protection.m:
                    verified += segment.length

        async with trio.open_nursery() as nursery:
            for _ in range(_SEGMENTS_AT_ONCE):
                nursery.start_soon(verify)
        return shards, verified

    async def _verify(self, segment: Segment, findings: Findings, *, read_bytes: bool) -> int:
        """Check one segment and return the number of unreadable shards."""
        online = self._segments.bricks
        check = self._segments.verify if read_bytes else self._segments.missing_shards
        problems = await check(segment)
        lost = len(problems) > segment.protection.m and not await self._segments.is_readable(segment)
        now = self._metadata.state.find_segment(segment.id)
        if now is None or now.bricks != segment.bricks:
            return 0  # freed, healed or moved during the check
        absent = [i for i, _ in problems if segment.bricks[i] == NO_BRICK or segment.bricks[i] not in online]
        findings.add_shards(segment, [problem for problem in problems if problem[0] not in absent], lost=lost)
        findings.add_width(segment, absent, lost=lost)
        return len(problems)

    async def find_unreferenced(self, findings: Findings) -> None:
        """Report the shard files that no record places on their brick."""
        for brick in list(self._segments.bricks):
            try:
                unreferenced = await self._unreferenced(brick)
            except BrickFault as fault:
                findings.add("unreadable-brick", "error", f"brick {brick}", str(fault), "check its disk")
                continue
            if len(unreferenced) >= _UNREFERENCED_MAX:
                findings.add_limit(
                    f"brick {brick} may have more than the {_UNREFERENCED_MAX} unreferenced shards that were checked"
                )
            for shard in unreferenced:
                subject = f"shard {shard.index} of segment {shard.segment:016x} on brick {brick}"
                findings.add(
                    "stray-shard",
                    "warning",
                    subject,
                    "no segment record references it on this brick",
                    "see DWFS_UNKNOWN_SHARDS"
                    if brick in self._garbage.sweeper.kept_unknown()
                    else "the next sweep removes it",
                )

    async def _unreferenced(self, brick: BrickId) -> list[ShardFile]:
        """Return a brick's unreferenced shards, listing it twice to exclude those that were being removed."""
        first = await self._list_unreferenced(brick, None)
        return sorted(await self._list_unreferenced(brick, first)) if first else []

    async def _list_unreferenced(self, brick: BrickId, among: set[ShardFile] | None) -> set[ShardFile]:
        found: set[ShardFile] = set()
        online_brick = self._segments.bricks.get(brick)
        if online_brick is None:
            raise BrickFault(f"brick {brick} went offline while it was being listed")
        async for batch in shards_on(online_brick):
            for file in (ShardFile(brick, *shard) for shard in batch):
                wanted = file in among if among is not None else len(found) < _UNREFERENCED_MAX
                if wanted and self._garbage.sweeper.unreferenced.is_collectable(file):
                    found.add(file)
        return found
