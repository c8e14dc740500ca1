"""The combination of the reports of several groups into one for the volume. The root group's report comes first."""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from typing import Final, TypeVar

import msgspec
from msgspec.structs import replace

from dwd.wire.admin.bricks import BalanceReport, ExposureRow
from dwd.wire.admin.protection import DrainRow, HealReport, ProtectReport, ScrubReport, WhatIfReport, WhereReport
from dwd.wire.admin.reports import HealingStatus
from dwd.wire.admin.retention import HoldRow, RetentionChangeReport, RetentionReport

_OUTCOMES: Final = ("unreadable", "zero-margin", "degraded")
_UNREADABLE_MAX: Final = 100
_LISTED_MAX: Final = 100

_Struct = TypeVar("_Struct", bound=msgspec.Struct)


def summed(parts: Sequence[_Struct], *names: str) -> _Struct:
    """Return the first struct, with the sums over all of them in the named fields."""
    return replace(parts[0], **{name: sum(getattr(struct, name) for struct in parts) for name in names})


def joined(texts: Iterable[str]) -> str:
    """Join the distinct texts that are not empty."""
    return "; ".join(filter(None, dict.fromkeys(texts)))


def _total_seconds(parts: Sequence[float | None]) -> float | None:
    return None if None in parts else sum(filter(None, parts), 0.0)


def exposure(
    own: Sequence[ExposureRow], others: Iterable[Sequence[ExposureRow]], in_volume: Callable[[str], str], limit: int
) -> tuple[ExposureRow, ...]:
    """Combine the rows of each outcome, with at most `limit` example paths."""
    rows = [*own, *(replace(row, some=tuple(map(in_volume, row.some))) for group_rows in others for row in group_rows)]
    return tuple(
        replace(summed(same, "files", "bytes", "segments"), some=tuple(p for row in same for p in row.some)[:limit])
        for outcome in _OUTCOMES
        if (same := [row for row in rows if row.fate == outcome])
    )


def what_if(parts: Sequence[WhatIfReport], in_volume: Callable[[str], str], limit: int) -> WhatIfReport:
    """Combine the reports of `dwd what-if lose`."""
    return replace(
        summed(parts, "files", "bytes", "rebuild_bytes", "waiting"),
        totals_estimated=any(report.totals_estimated for report in parts),
        exposed=exposure(parts[0].exposed, [report.exposed for report in parts[1:]], in_volume, limit),
        seconds=_total_seconds([report.seconds for report in parts]),
        warning=joined(report.warning for report in parts),
    )


def where(parts: Sequence[WhereReport], limit: int) -> WhereReport:
    """Combine the reports of `dwd where` for a directory and the partitions below it."""
    shares = [share for report in parts for share in report.bricks]
    bricks = ([share for share in shares if share.id == brick] for brick in sorted({share.id for share in shares}))
    return replace(
        summed(parts, "files", "size", "inline", "used", "segments_total", "unreadable", "zero_margin"),
        margin=min((report.margin for report in parts if report.margin is not None), default=None),
        bricks=tuple(summed(same, "shards", "used") for same in bricks),
        segments=tuple(row for report in parts for row in report.segments)[:limit],
    )


def protect(parts: Sequence[ProtectReport]) -> ProtectReport:
    """Combine the reports of `dwd protect`. The conversion is any that is unfinished."""
    estimate, estimates = None, [report.estimate for report in parts if report.estimate is not None]
    if estimates:
        estimate = summed(estimates, "files", "directories", "bytes", "to_rewrite", "stored_before", "stored_after")
        seconds, stubs = _total_seconds([part.seconds for part in estimates]), len(estimates) - 1
        estimate = replace(estimate, seconds=seconds, directories=estimate.directories - stubs)
    conversion = next(filter(None, (report.conversion for report in parts)), None)
    return replace(parts[0], estimate=estimate, conversion=conversion, warning=joined(part.warning for part in parts))


def retention_change(parts: Sequence[RetentionChangeReport], warnings: Sequence[str]) -> RetentionChangeReport:
    """Combine the reports of a command that seals or releases files."""
    return replace(
        summed(parts, "files", "directories", "unchanged", "problems_total"),
        until=min(filter(None, (report.until for report in parts)), default=None),
        problems=tuple(text for report in parts for text in report.problems)[:_LISTED_MAX],
        warnings=tuple(dict.fromkeys([*(text for report in parts for text in report.warnings), *warnings]))[
            :_LISTED_MAX
        ],
    )


def retention(parts: Sequence[RetentionReport]) -> RetentionReport:
    """Combine the reports of `dwd retention show`."""
    holds: dict[str, list[HoldRow]] = {}
    for hold in sorted((hold for report in parts for hold in report.holds), key=lambda hold: (hold.name, hold.placed)):
        holds.setdefault(hold.name, []).append(hold)
    counted = () if parts[0].unsealed_files is None else ("unsealed_files",)
    return replace(
        summed(parts, "sealed_files", "sealed_directories", "retained", "on_hold", *counted),
        clock_lag_s=max(report.clock_lag_s for report in parts),
        holds=tuple(summed(same, "inodes") for same in holds.values()),
    )


def balance(parts: Sequence[BalanceReport]) -> BalanceReport:
    """Combine the reports of `dwd brick balance`."""
    return replace(
        summed(parts, "bytes_to_move", "least"), seconds=_total_seconds([report.seconds for report in parts])
    )


def scrub(parts: Sequence[ScrubReport]) -> ScrubReport:
    """Combine the passes of the groups. The times are those of the group that is furthest behind."""
    return replace(
        summed(parts, "segments", "bytes_read", "bytes_left", "damaged", "unread"),
        running=any(report.running for report in parts),
        hurried=any(report.hurried for report in parts),
        started=min((report.started for report in parts if report.started), default=0),
        finished=min(report.finished for report in parts),
        deadline=min((report.deadline for report in parts if report.deadline), default=0),
        margin=min((report.margin for report in parts if report.deadline), default=parts[0].margin),
    )


def healing(parts: Sequence[HealingStatus]) -> HealingStatus:
    """Combine the healing of the groups, which proceeds in parallel."""
    counts = ("degraded", "zero_margin", "lost", "at_fallback", "waiting", "bytes_left", "damaged", "concentrated")
    states = {status.state for status in parts}
    times = [status.seconds_left for status in parts if status.bytes_left] or [parts[0].seconds_left]
    return replace(
        summed(parts, *counts, "blocked"),
        obstacle=joined(part.obstacle for part in parts),
        margin=min((part.margin for part in parts if part.margin is not None), default=None),
        state="healing" if "healing" in states else "waiting" if "waiting" in states else "whole",
        seconds_left=None if None in times else max(filter(None, times), default=0.0),
        problem=joined(status.problem for status in parts),
    )


def by_margin(parts: Iterable[dict[str, int]]) -> dict[str, int]:
    """Combine the counts of degraded segments."""
    counts = Counter[str]()
    for part in parts:
        counts.update(part)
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
        healing=healing([report.healing for report in parts]),
        by_margin=by_margin(report.by_margin for report in parts),
        unreadable=tuple(segment for report in parts for segment in report.unreadable)[:_UNREADABLE_MAX],
        draining=draining(row for report in parts for row in report.draining),
        problem=joined(report.problem for report in parts),
    )
