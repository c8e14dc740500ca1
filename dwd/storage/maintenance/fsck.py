"""Online consistency check of the metadata and shards, in both directions.

The metadata is checked in a snapshot, every shard of every segment is read and verified, and every shard file must be
referenced. A segment deleted during the check is not reported.

Damage that healing will repair is a warning. A segment with the strongest protection that fits, but less than wanted,
is informational. A cause shared by many segments, such as an offline brick or a mode that does not fit, yields a single
finding.

A long check saves its position and findings, from which `--resume` continues. The metadata needs one consistent view,
so that step is repeated unless it has finished.
"""

import secrets
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from datetime import UTC, datetime
from functools import partial
from typing import Final, Literal, Protocol, TypeAlias

import attrs
import msgspec
import trio
from msgspec.structs import replace

from dwd.model.errors import BrickFault, DwError
from dwd.model.escaping import shown_name
from dwd.model.ids import NO_BRICK, BrickId, SegmentId, ShardIndex
from dwd.model.segment import Segment
from dwd.model.units import NS_PER_S
from dwd.ports import DurableStore, MetadataCorruption, WallClock
from dwd.statemachine.cluster.holdings import index_problems
from dwd.statemachine.namespace.locate import paths
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store import Store
from dwd.storage.bricks.inventory import shards_on
from dwd.storage.consensus.consensus import Consensus
from dwd.storage.maintenance.core.inode_counts import InodeCounts
from dwd.storage.maintenance.core.metadata_check import MetadataCheckResult, survey
from dwd.storage.maintenance.gc import GarbageCollector
from dwd.storage.maintenance.shard_queues import ShardFile
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.runtime.background import Attempt, run_periodic
from dwd.system.runtime.concurrency import for_each
from dwd.wire.admin.protocol import Progress
from dwd.wire.admin.registry import FsckRequest
from dwd.wire.admin.reports import FINDINGS_MAX, Finding, FsckReport

_SEGMENTS_AT_ONCE_MIN: Final = 2  # or one for every three bricks
_SEGMENTS_AT_ONCE_MAX: Final = 16
_BATCH_SEGMENTS: Final = 128  # progress is saved only between batches
_SAVE_S: Final = 5.0
_HEARTBEAT_S: Final = 2.0
_CHECK_IDS_VERSION: Final = 8  # earlier releases refuse the options for resuming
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


class Findings(msgspec.Struct):
    """A bounded list of findings, with a total count of those that need action."""

    total: int = 0
    _single: list[Finding] = []
    _omitted: int = 0
    _offline: dict[BrickId, _Group] = {}
    _fallbacks: dict[tuple[str, str], _Group] = {}
    _limits: list[str] = []

    def add_unlisted(self, count: int) -> None:
        """Count errors that are not described."""
        self.total += count
        self._omitted += count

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
        if limit not in self._limits:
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


class Check(msgspec.Struct, kw_only=True):
    """The progress of one check of a group, once its metadata has been checked."""

    id: str
    started: int  # in seconds since 1970
    inodes: int
    entries: int
    extents: int
    segments: int
    findings: Findings
    next_segment: SegmentId
    segments_end: SegmentId  # later ones are newer than the check
    segments_done: int = 0
    shards: int = 0
    bytes_verified: int = 0
    listed: set[BrickId] = set()


class Workspace(Protocol):
    """The files that a check uses. Methods block, and raise DwError."""

    def view(self) -> AbstractContextManager[tuple[Store, Callable[[], InodeCounts]]]:
        """Open the state as of the last flush, and a source of counters that overflow to a temporary file."""

    def load(self, *, read_bytes: bool) -> Check | None:
        """Return the saved check of this kind, if there is one."""

    def save(self, check: Check | None, *, read_bytes: bool) -> None:
        """Replace or remove the saved check of this kind."""


@attrs.frozen(eq=False)
class Fsck:
    """The consistency checker of a group."""

    _consensus: Consensus
    _metadata: Metadata
    _segments: Segments
    _garbage: GarbageCollector
    _store: DurableStore
    _workspace: Workspace
    _find_corruption: Callable[[], Awaitable[list[MetadataCorruption]]]
    _clock: WallClock
    _saving: trio.Lock = attrs.Factory(trio.Lock)

    async def across_groups(
        self, request: FsckRequest, perform: Callable[[FsckRequest], Awaitable[FsckReport]]
    ) -> FsckReport:
        """Give the checks of all groups one id, so that a group which has finished is not checked again on resuming."""
        state, read_bytes = self._metadata.state, not request.metadata_only
        if request.check_id or not state.partitions.in_use or state.version < _CHECK_IDS_VERSION:
            return await perform(request)
        saved = await self._saved(request)
        report = await perform(replace(request, check_id=(saved.id if saved else "") or secrets.token_hex(8)))
        if not any(finding.code == "group-unavailable" for finding in report.findings):
            await self._save(None, read_bytes=read_bytes)
        return report

    async def run(self, request: FsckRequest, show: _ShowProgress) -> FsckReport:
        """Check the group. A check with an id stays saved when it has finished."""
        await self._garbage.sweeper.swept.wait()
        read_bytes, saved_at = not request.metadata_only, trio.current_time()
        if (saved := await self._saved(request)) is None:
            await self._save(None, read_bytes=read_bytes)
        check = saved or await self._check_metadata(request.check_id, show)

        async def save(after_s: float = _SAVE_S) -> None:
            nonlocal saved_at
            if trio.current_time() - saved_at >= after_s:
                with Attempt("fsck"):  # a full disk must not prevent the check
                    await self._save(check, read_bytes=read_bytes)
                saved_at = trio.current_time()

        await save()
        while await self._verify_batch(check, show, read_bytes=read_bytes):
            await save()
        for brick in sorted(self._segments.bricks.keys() - check.listed):
            await _with_progress(partial(self.find_unreferenced, brick, check.findings), show, f"listing brick {brick}")
            check.listed.add(brick)
            await save()
        await (save(0) if request.check_id else self._save(None, read_bytes=read_bytes))
        if saved is not None:
            started = f"{datetime.fromtimestamp(check.started, UTC):%Y-%m-%d %H:%M:%S} UTC"
            check.findings.add_limit(f"resumed the check of {started}, without repeating what it had checked")
        return FsckReport(
            inodes=check.inodes,
            entries=check.entries,
            extents=check.extents,
            segments=check.segments,
            shards=check.shards,
            bytes_verified=check.bytes_verified,
            findings_total=check.findings.total,
            findings=check.findings.rows(),
            limits=check.findings.limits(),
        )

    async def _saved(self, request: FsckRequest) -> Check | None:
        if not request.resume:
            return None
        async with self._saving:
            saved = await trio.to_thread.run_sync(partial(self._workspace.load, read_bytes=not request.metadata_only))
        return saved if saved is not None and request.check_id in {"", saved.id} else None

    async def _save(self, check: Check | None, *, read_bytes: bool) -> None:
        async with self._saving:
            await trio.to_thread.run_sync(partial(self._workspace.save, check, read_bytes=read_bytes))

    async def _check_metadata(self, check_id: str, show: _ShowProgress) -> Check:
        findings, started = Findings(), self._clock.now_ns() // NS_PER_S
        await self._consensus.flush()
        await _with_progress(partial(self._check_files, findings), show, "reading the state store")
        surveyed, end = await trio.to_thread.run_sync(self._survey, findings, show)
        return Check(
            id=check_id,
            started=started,
            inodes=surveyed.inodes,
            entries=surveyed.entries,
            extents=surveyed.extents,
            segments=surveyed.segments,
            findings=findings,
            next_segment=SegmentId(0),
            segments_end=end,
        )

    async def _check_files(self, findings: Findings) -> None:
        for problem in await trio.to_thread.run_sync(self._store.quick_check):
            findings.add("damaged-store", "error", "state store", problem, _BACKUP)
        for corruption in await self._find_corruption():
            findings.add(
                f"damaged-{corruption.kind}", "warning", f"brick {corruption.brick}", corruption.detail, _SCRUB
            )

    def _survey(self, findings: Findings, show: _ShowProgress) -> tuple[MetadataCheckResult, SegmentId]:
        """Check a view of the metadata in a worker thread. Return the result and the end of its segment ids."""

        def progress(rows: int) -> None:
            trio.from_thread.check_cancelled()
            trio.from_thread.run_sync(show, Progress(rows, 0, "rows", "metadata"))

        with self._workspace.view() as (store, new_counts):
            state = State(store)
            surveyed = survey(state, progress, new_counts)
            if surveyed.frozen:
                findings.add_limit("a partition was frozen for a move, so it and the group's counters were not checked")
            for defect in surveyed.defects:
                findings.add(defect.code, "error", defect.subject, defect.detail, _BACKUP)
            findings.add_unlisted(surveyed.unlisted)
            for problem in () if surveyed.defects else index_problems(state, progress):  # which needs valid records
                findings.add("wrong-index", "error", "brick index", problem, _BACKUP)
            named = paths(state, surveyed.missing)
            for path, size in sorted((shown_name(path), surveyed.missing[number]) for number, path in named.items()):
                detail = f"{size} of its bytes have not been replicated to this region"
                findings.add("missing-bytes", "error", path, detail, _FETCHED)
            return surveyed, state.segments_end()

    async def _verify_batch(self, check: Check, show: _ShowProgress, *, read_bytes: bool) -> bool:
        """Check the shards of the next segments, and return whether there were any."""
        start, end = keys.segment(check.next_segment), keys.segment(check.segments_end)
        numbers = [
            SegmentId(keys.number_of(key)) for key, _ in self._metadata.state.store.range(start, end, _BATCH_SEGMENTS)
        ]

        def advance() -> None:
            check.segments_done += 1
            show(Progress(check.segments_done, max(check.segments_done, check.segments), "segments", "shards"))

        shards, verified = await self.verify_segments(numbers, check.findings, advance, read_bytes=read_bytes)
        check.shards += shards
        check.bytes_verified += verified
        check.next_segment = SegmentId(numbers[-1] + 1) if numbers else check.segments_end
        return bool(numbers)

    async def verify_segments(
        self, numbers: list[SegmentId], findings: Findings, advance: Callable[[], object], *, read_bytes: bool
    ) -> tuple[int, int]:
        """Check every shard, and return the number of intact shards and the segment bytes fully verified."""
        shards = verified = 0

        async def verify(number: SegmentId) -> None:
            nonlocal shards, verified
            advance()
            segment = self._metadata.state.find_segment(number)
            if segment is None:
                return  # freed since it was listed
            unreadable = await self._verify(segment, findings, read_bytes=read_bytes)
            shards += segment.protection.width - unreadable
            if read_bytes and unreadable <= segment.protection.m:
                verified += segment.length

        at_once = min(max(_SEGMENTS_AT_ONCE_MIN, len(self._segments.bricks) // 3), _SEGMENTS_AT_ONCE_MAX)
        await for_each(numbers, at_once, verify)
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

    async def find_unreferenced(self, brick: BrickId, findings: Findings) -> None:
        """Report a brick's shard files that no record places on it."""
        try:
            unreferenced = await self._unreferenced(brick)
        except BrickFault as fault:
            findings.add("unreadable-brick", "error", f"brick {brick}", str(fault), "check its disk")
            return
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


async def _with_progress(work: Callable[[], Awaitable[None]], show: _ShowProgress, activity: str) -> None:
    """Show the time that a step has taken, because the root group gives up on a group that is silent."""
    began, failure = trio.current_time(), None

    def report() -> None:
        show(Progress(int(trio.current_time() - began), 0, "seconds", activity))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run_periodic, "fsck", _HEARTBEAT_S, report)
        try:
            await work()
        except DwError as error:  # raising here would wrap it in an exception group
            failure = error
        nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure
