"""Placement reports: where a path's data is stored, and what losing bricks would mean.

Each report runs in a thread on one snapshot of the volume. Totals are complete; only the listings are truncated.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, Literal

import attrs

from dwd.model.buckets import BUCKET_MODE, is_bucket
from dwd.model.errors import Refusal, UnknownBrick
from dwd.model.escaping import read_name
from dwd.model.ids import NO_BRICK, BrickId, InodeNumber, NodeId, SegmentId
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.placement.loss_analysis import SegmentCondition, fate_at, margin, missing_shards
from dwd.placement.target_selection import FreeSpacePolicy, TargetSelector
from dwd.placement.usage import shard_bytes
from dwd.statemachine.namespace.locate import SegmentUsage, portions, resolve
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema.state import State
from dwd.storage.bricks.reprobe import confirm
from dwd.storage.maintenance.brick_registry import BrickRegistry
from dwd.storage.maintenance.eta import Rate
from dwd.storage.maintenance.healing import Healer
from dwd.storage.maintenance.loss_impact import BadShards, affected_by, classify_as_unreadable, expose, loss_classifier
from dwd.storage.metadata.read_views import PROGRESS_INTERVAL_ROWS, QueryProgressCallback, ReadViews, ShowProgress
from dwd.storage.segments.diagnosis import candidates
from dwd.wire.admin.protection import BrickShare, SegmentPlacementRow, WhatIfReport, WhereReport

_PAGE: Final = 256  # directory entries or file extents per page
_NODE: Final = "node:"
NO_QUORUM: Final = (
    "too few voters would remain for a metadata quorum: no file could be read until enough of them return"
)


@attrs.define
class _PathTotals:
    """The totals accumulated for a path."""

    gone: Collection[BrickId]
    bad: BadShards
    limit: int
    default: Protection  # the volume's default
    files: int = 0
    size: int = 0
    inline: int = 0
    used: int = 0
    unreadable: int = 0
    zero_margin: int = 0
    worst: int | None = None
    segments: set[SegmentId] = attrs.Factory(set)  # about 100 bytes of memory per 4 MiB of data
    listed: list[SegmentPlacementRow] = attrs.Factory(list)
    shards: Counter[BrickId] = attrs.Factory(Counter)
    used_on: Counter[BrickId] = attrs.Factory(Counter)

    def add(self, portion: SegmentUsage, inode: Inode) -> None:
        """Count one file's data in one segment."""
        self.size += portion.bytes
        segment = portion.segment
        if segment is None:
            self.inline += portion.bytes
            return
        missing = missing_shards(segment, self.gone, self.bad(segment))
        left = margin(segment, missing)
        if missing or not segment.in_bucket:  # the redundancy within a bucket is not known
            self.worst = left if self.worst is None else min(self.worst, left)
            self.unreadable += portion.bytes if left < 0 else 0
            self.zero_margin += portion.bytes if left == 0 else 0
        self._count_bricks(segment, portion.bytes)
        if len(self.listed) < self.limit:
            self.listed.append(
                SegmentPlacementRow(
                    segment=f"{segment.id:016x}",
                    bytes=portion.bytes,
                    extents=portion.extents,
                    protection=BUCKET_MODE if segment.in_bucket else segment.protection.name,
                    wanted=(inode.protection or self.default).name,
                    margin=left,
                    bricks=tuple(segment.bricks),
                    missing=tuple(sorted(missing)),
                )
            )

    def _count_bricks(self, segment: Segment, length: int) -> None:
        part = shard_bytes(segment) * length // max(1, segment.live)
        is_new = segment.id not in self.segments
        self.segments.add(segment.id)
        for brick in segment.bricks:
            if brick != NO_BRICK:
                self.used += part
                self.used_on[brick] += part
                self.shards[brick] += is_new


def gather(state: State, path: bytes, totals: _PathTotals, progress: QueryProgressCallback) -> Inode:
    """Accumulate the totals for a path and everything below it. Raises NamespaceRefusal."""
    top = resolve(state, path)
    for done, inode in enumerate(_below(state, top)):
        if done % PROGRESS_INTERVAL_ROWS == 0:
            progress(done)
        totals.files += inode.is_regular
        start: int | None = 0 if inode.allocated else None
        while start is not None:
            page, start = portions(state, inode.number, start, _PAGE)
            for portion in page:
                totals.add(portion, inode)
            progress(done)
    return top


def _below(state: State, top: Inode) -> Iterator[Inode]:
    """Yield an inode and everything below it. A hard-linked file is yielded once."""
    yield top
    seen: set[InodeNumber] = set()
    stack = [(top.number, 0)] if top.is_directory else []
    while stack:
        number, cookie = stack.pop()
        listed, complete = list_directory(state, number, cookie, _PAGE)
        if not complete:
            stack.append((number, listed[-1].cookie))
        for entry in listed:
            inode = entry.inode
            if inode.is_directory:
                stack.append((inode.number, 0))
            elif inode.links > 1:
                if inode.number in seen:
                    continue
                seen.add(inode.number)
            yield inode


@attrs.define(eq=False)
class PlacementReports:
    """The `where` and `what_if` reports."""

    register: BrickRegistry
    healer: Healer
    snapshots: ReadViews
    rate: Callable[[], Rate]
    spare_voters: Callable[[Collection[NodeId]], int | None]  # without these nodes; None if no voter would be missing

    async def where(self, path: str, limit: int, show: ShowProgress) -> WhereReport:
        """Report where the data of a file or directory tree is stored. Raises NamespaceRefusal."""
        name = volume_path(path)
        found = _PathTotals(
            self.register.absent(), await self.healer.bad_shards(), limit, self.register.segments.protection
        )
        top = await self.snapshots.request(lambda state, progress: gather(state, name, found, progress), show)
        return WhereReport(
            path=path,
            kind=_kind(top),
            files=found.files,
            size=found.size,
            inline=found.inline,
            used=found.used,
            segments_total=len(found.segments),
            margin=found.worst,
            unreadable=found.unreadable,
            zero_margin=found.zero_margin,
            bricks=tuple(self._share(brick, found) for brick in sorted(found.shards)),
            segments=tuple(found.listed),
        )

    def _share(self, brick: BrickId, found: _PathTotals) -> BrickShare:
        register = self.register
        return BrickShare(
            id=brick,
            path=register.shown_path(brick),
            state=register.state(brick),
            standing=register.admin_state(brick),
            shards=found.shards[brick],
            used=found.used_on[brick],
        )

    async def what_if(self, names: Collection[str], limit: int, show: ShowProgress) -> WhatIfReport:
        """Report the impact of losing these bricks or nodes on top of current failures. Raises UnknownBrick."""
        lost = self._resolve_bricks(names)
        await confirm(self.register.bricks, but=lost)
        missing_now = {record.id for record in self.register.present()} & self.register.absent()
        gone = lost | self.register.absent()
        inline = self._metadata_outcome(names)
        lacks_quorum = inline is SegmentCondition.UNREADABLE
        bad = await self.healer.bad_shards()
        judge = classify_as_unreadable if lacks_quorum else loss_classifier(gone, bad)
        remaining = [
            candidate
            for candidate in candidates(self.register.bricks, within_reserve=True)
            if candidate.brick not in gone
        ]
        # healing may use the reserve
        targets = TargetSelector(remaining, FreeSpacePolicy(remaining, self.register.bricks.spaces()))
        found = await self.snapshots.request(
            lambda state, progress: expose(
                state,
                judge,
                limit,
                progress,
                targets,
                inline,
                among=None if lacks_quorum else affected_by(state, gone, bad),
            ),
            show,
        )
        rate = self.rate()
        return WhatIfReport(
            lost=tuple(sorted(lost)),
            missing_now=tuple(sorted(missing_now)),
            files=found.files,
            bytes=found.bytes,
            totals_estimated=found.totals_estimated,
            exposed=found.rows,
            rebuild_bytes=found.rebuild_bytes,
            rate=round(rate.bytes_per_s),
            rate_is=rate.source,
            seconds=None if found.homeless or lacks_quorum else rate.seconds(found.touched_bytes),
            waiting=found.homeless,
            warning=NO_QUORUM if lacks_quorum else _unplaced_warning(found.homeless) if found.homeless else "",
        )

    def _metadata_outcome(self, names: Collection[str]) -> SegmentCondition | None:
        """Return the outcome for the metadata, which is in each data directory and so is lost only with nodes."""
        spare = self.spare_voters({node for name, node in self._nodes().items() if name in names})
        return None if spare is None else fate_at(spare)

    def _nodes(self) -> dict[str, NodeId]:
        """Map `node:N` names to ids, including witnesses (no bricks) and a standalone node (no record)."""
        members = (node.id for node in self.register.metadata.state.nodes() if node.is_present)
        owners = (brick.node for brick in self.register.present() if not is_bucket(brick.id))
        return {f"{_NODE}{node}": node for node in (*members, *owners, self.register.places.identity.node)}

    def _resolve_bricks(self, names: Collection[str]) -> set[BrickId]:
        """Resolve brick ids and node names to a set of bricks."""
        if not names:
            raise Refusal("specify at least one brick")
        lost: set[BrickId] = set()
        for name in names:
            node = self._nodes().get(name)
            named = {brick.id for brick in self.register.present() if name == str(brick.id) or node == brick.node}
            if not named and name not in self._nodes():
                raise UnknownBrick(f"{name!r} is neither a brick nor a node: specify brick ids or {_NODE}N")
            lost |= named
        return lost


def _unplaced_warning(unplaced: int) -> str:
    return (
        f"{unplaced} shards would have no brick with free space to be rebuilt on: protection is not restored "
        "until a brick is added or replaced, or, at a narrower mode that fits, after `dwd brick remove` of the "
        "lost bricks"
    )


def volume_path(path: str) -> bytes:
    """Convert a path from the volume's root to bytes. Raises Refusal if it is not absolute."""
    if not path.startswith("/"):
        raise Refusal(f"path {path}: must start at the volume's root, beginning with /")
    return read_name(path)


def _kind(inode: Inode) -> Literal["file", "directory", "other"]:
    if inode.is_directory:
        return "directory"
    return "file" if inode.is_regular else "other"
