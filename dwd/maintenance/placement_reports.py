"""Placement reports: where a path's data is stored, and what losing bricks would mean.

Each report runs in a thread on one snapshot of the volume. Totals are complete; only the listings are truncated.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, Literal

import attrs

from dwd.bricks.reprobe import confirm
from dwd.maintenance.brick_registry import BrickRegistry
from dwd.maintenance.eta import Rate
from dwd.maintenance.healing import Healer
from dwd.maintenance.loss_impact import BadShards, expose, judge_loss, judge_silence
from dwd.metadata.read_views import BEAT_EVERY, QueryProgressCallback, ReadViews, ShowProgress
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
from dwd.segments.diagnosis import candidates
from dwd.statemachine.namespace.locate import SegmentUsage, portions, resolve
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema.state import State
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


def gather(state: State, path: bytes, gathered: _PathTotals, beat: QueryProgressCallback) -> Inode:
    """Accumulate the totals for a path and everything below it. Raises NamespaceRefusal."""
    top = resolve(state, path)
    for done, inode in enumerate(_below(state, top)):
        if done % BEAT_EVERY == 0:
            beat(done)
        gathered.files += inode.is_regular
        start: int | None = 0 if inode.allocated else None
        while start is not None:
            page, start = portions(state, inode.number, start, _PAGE)
            for portion in page:
                gathered.add(portion, inode)
            beat(done)
    return top


def _below(state: State, top: Inode) -> Iterator[Inode]:
    """Yield an inode and everything below it. A hard-linked file is yielded once."""
    yield top
    named: set[InodeNumber] = set()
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
                if inode.number in named:
                    continue
                named.add(inode.number)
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
        found = _PathTotals(self.register.absent(), self.healer.bad_shards(), limit, self.register.segments.protection)
        top = await self.snapshots.ask(lambda state, beat: gather(state, name, found, beat), show)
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
            standing=register.standing(brick),
            shards=found.shards[brick],
            used=found.used_on[brick],
        )

    async def what_if(self, names: Collection[str], limit: int, show: ShowProgress) -> WhatIfReport:
        """Report the impact of losing these bricks or nodes on top of current failures. Raises UnknownBrick."""
        lost = self._named(names)
        await confirm(self.register.bricks, but=lost)
        missing_now = {record.id for record in self.register.present()} & self.register.absent()
        gone = lost | self.register.absent()
        inline = self._fate_of_metadata(names)
        is_silent = inline is SegmentCondition.UNREADABLE
        judge = judge_silence if is_silent else judge_loss(gone, self.healer.bad_shards())
        left = [one for one in candidates(self.register.bricks, within_reserve=True) if one.brick not in gone]
        takers = TargetSelector(
            left, FreeSpacePolicy(left, self.register.bricks.rooms())
        )  # healing may use the reserve
        found = await self.snapshots.ask(lambda state, beat: expose(state, judge, limit, beat, takers, inline), show)
        rate = self.rate()
        return WhatIfReport(
            lost=tuple(sorted(lost)),
            missing_now=tuple(sorted(missing_now)),
            files=found.files,
            bytes=found.bytes,
            exposed=found.rows,
            rebuild_bytes=found.rebuild_bytes,
            rate=round(rate.bytes_per_s),
            rate_is=rate.source,
            seconds=None if found.homeless or is_silent else rate.seconds(found.touched_bytes),
            waiting=found.homeless,
            warning=NO_QUORUM if is_silent else _never(found.homeless) if found.homeless else "",
        )

    def _fate_of_metadata(self, names: Collection[str]) -> SegmentCondition | None:
        """Return the outcome for the metadata, which is in each data directory and so is lost only with nodes."""
        spare = self.spare_voters({node for name, node in self._nodes().items() if name in names})
        return None if spare is None else fate_at(spare)

    def _nodes(self) -> dict[str, NodeId]:
        """Map `node:N` names to ids, including witnesses (no bricks) and a standalone node (no record)."""
        members = (one.id for one in self.register.metadata.state.nodes() if one.is_present)
        owners = (one.node for one in self.register.present() if not is_bucket(one.id))
        return {f"{_NODE}{node}": node for node in (*members, *owners, self.register.places.identity.node)}

    def _named(self, names: Collection[str]) -> set[BrickId]:
        """Resolve brick ids and node names to a set of bricks."""
        if not names:
            raise Refusal("specify at least one brick")
        lost: set[BrickId] = set()
        for name in names:
            node = self._nodes().get(name)
            named = {one.id for one in self.register.present() if name == str(one.id) or node == one.node}
            if not named and name not in self._nodes():
                raise UnknownBrick(f"{name!r} is neither a brick nor a node: specify brick ids or {_NODE}N")
            lost |= named
        return lost


def _never(homeless: int) -> str:
    return (
        f"{homeless} shards would have no brick with free space to be rebuilt on: protection is not restored "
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
