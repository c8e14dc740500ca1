"""The combination of the reports of several groups into one for the volume. The root group's report comes first."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from dwd.wire.admin.bricks import BalanceReport, ExposureRow
from dwd.wire.admin.protection import DrainRow, HealReport, ScrubReport, WhatIfReport, WhereReport
from dwd.wire.admin.reports import HealingStatus

_FATES: Final = ("unreadable", "zero-margin", "degraded")
_UNREADABLE_MAX: Final = 100
_Struct = TypeVar("_Struct", bound=msgspec.Struct)


def summed(parts: Sequence[_Struct], *names: str) -> _Struct:
    """Return the first struct, with the sums over all of them in the named fields."""
    return replace(parts[0], **{name: sum(getattr(one, name) for one in parts) for name in names})


def joined(texts: Iterable[str]) -> str:
    """Join the distinct texts that are not empty."""
    return "; ".join(filter(None, dict.fromkeys(texts)))


def _total_seconds(parts: Sequence[float | None]) -> float | None:
    return None if None in parts else sum(filter(None, parts), 0.0)


def exposure(
    own: Sequence[ExposureRow], others: Iterable[Sequence[ExposureRow]], in_volume: Callable[[str], str], limit: int
) -> tuple[ExposureRow, ...]:
    """Combine the rows of each outcome, with at most `limit` example paths."""
    rows = [*own, *(replace(row, some=tuple(map(in_volume, row.some))) for some in others for row in some)]
    return tuple(
        replace(summed(same, "files", "bytes", "segments"), some=tuple(p for row in same for p in row.some)[:limit])
        for fate in _FATES
        if (same := [row for row in rows if row.fate == fate])
    )


def what_if(parts: Sequence[WhatIfReport], in_volume: Callable[[str], str], limit: int) -> WhatIfReport:
    """Combine the reports of `dwd what-if lose`."""
    return replace(
        summed(parts, "files", "bytes", "rebuild_bytes", "waiting"),
        exposed=exposure(parts[0].exposed, [one.exposed for one in parts[1:]], in_volume, limit),
        seconds=_total_seconds([one.seconds for one in parts]),
        warning=joined(one.warning for one in parts),
    )


def where(parts: Sequence[WhereReport], limit: int) -> WhereReport:
    """Combine the reports of `dwd where` for a directory and the partitions below it."""
    shares = [share for one in parts for share in one.bricks]
    bricks = ([one for one in shares if one.id == brick] for brick in sorted({one.id for one in shares}))
    return replace(
        summed(parts, "files", "size", "inline", "used", "segments_total", "unreadable", "zero_margin"),
        margin=min((one.margin for one in parts if one.margin is not None), default=None),
        bricks=tuple(summed(same, "shards", "used") for same in bricks),
        segments=tuple(row for one in parts for row in one.segments)[:limit],
    )


def balance(parts: Sequence[BalanceReport]) -> BalanceReport:
    """Combine the reports of `dwd brick balance`."""
    return replace(summed(parts, "bytes_to_move", "least"), seconds=_total_seconds([one.seconds for one in parts]))


def scrub(parts: Sequence[ScrubReport]) -> ScrubReport:
    """Combine the passes of the groups. The times are those of the group that is furthest behind."""
    return replace(
        summed(parts, "segments", "bytes_read", "bytes_left", "damaged", "unread"),
        running=any(one.running for one in parts),
        hurried=any(one.hurried for one in parts),
        started=min((one.started for one in parts if one.started), default=0),
        finished=min(one.finished for one in parts),
        deadline=min((one.deadline for one in parts if one.deadline), default=0),
        margin=min((one.margin for one in parts if one.deadline), default=parts[0].margin),
    )


def healing(parts: Sequence[HealingStatus]) -> HealingStatus:
    """Combine the healing of the groups, which proceeds in parallel."""
    counts = ("degraded", "zero_margin", "lost", "at_fallback", "waiting", "bytes_left", "damaged", "concentrated")
    states = {one.state for one in parts}
    times = [one.seconds_left for one in parts if one.bytes_left] or [parts[0].seconds_left]
    return replace(
        summed(parts, *counts),
        state="healing" if "healing" in states else "waiting" if "waiting" in states else "whole",
        seconds_left=None if None in times else max(filter(None, times), default=0.0),
        problem=joined(one.problem for one in parts),
    )


def by_margin(parts: Iterable[dict[str, int]]) -> dict[str, int]:
    """Combine the counts of degraded segments."""
    counts = Counter[str]()
    for one in parts:
        counts.update(one)
    return dict(sorted(counts.items()))


def draining(rows: Iterable[DrainRow]) -> tuple[DrainRow, ...]:
    """Combine the bytes left on each draining brick."""
    left = Counter[int]()
    for row in rows:
        left[row.brick] += row.bytes_left
    return tuple(DrainRow(brick=brick, bytes_left=count) for brick, count in sorted(left.items()))


def heal(parts: Sequence[HealReport]) -> HealReport:
    """Combine the reports of `dwd heal status`. The limits are those of the first."""
    totals = ("rebuilt_shards", "rebuilt_bytes", "resynced", "upgraded", "mended", "moved")
    return replace(
        summed(parts, "away", "leaving", "mending", "balancing", "foreground", *totals),
        healing=healing([one.healing for one in parts]),
        by_margin=by_margin(one.by_margin for one in parts),
        unreadable=tuple(segment for one in parts for segment in one.unreadable)[:_UNREADABLE_MAX],
        draining=draining(row for one in parts for row in one.draining),
        problem=joined(one.problem for one in parts),
    )
