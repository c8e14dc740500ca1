"""The one-screen summary that `dwd status` prints without --wide."""

from collections import Counter
from collections.abc import Iterator
from typing import Final

from rich.console import Console
from rich.text import Text

from dwd.cli.labels import shown_value
from dwd.cli.render import print_fields, wrapped
from dwd.model.buckets import BUCKET_MODE
from dwd.model.display import shown_bytes, shown_duration
from dwd.model.escaping import shown_text
from dwd.wire.admin.reports import HealingStatus, StatusReport

_LINES_MAX: Final = 23  # leaves one line of a 24-line terminal for the prompt
_MOUNTS_MAX: Final = 3


def print_status(output: Console, report: StatusReport) -> None:
    """Print the summary, followed by the first problem and as many others as fit on the screen."""
    lines = print_fields(output, [(name, Text(shown_text(text))) for name, text in _fields(report)])
    for shown, problem in enumerate(report.problems):
        text = wrapped(output, Text(shown_text(problem)), "problem: ")
        lines += len(text)
        if shown and lines >= _LINES_MAX:
            output.print(Text(f"{len(report.problems) - shown} more not shown; run `dwd status --wide`"))
            return
        for line in text:
            output.print(line)


def _fields(report: StatusReport) -> Iterator[tuple[str, str]]:
    space = report.space
    yield "state", f"{report.state}, up {shown_duration(report.uptime_s)} (version {report.version}, pid {report.pid})"
    yield "volume", report.volume
    pending = f"; `dwd upgrade finalize` raises it to {report.newest_version}"
    yield (
        "cluster version",
        f"{report.cluster_version}{pending if report.cluster_version < report.newest_version else ''}",
    )
    yield "protection", _protection(report)
    if (migration := report.migration) is not None:
        yield "migration", f"to the {migration.to}, {shown_bytes(migration.bytes_left)} left"
    if (redundancy := report.redundancy) is not None:
        domains = f"{redundancy.domains} {redundancy.domain}{'' if redundancy.domains == 1 else 's'}"
        yield "redundancy", f"{domains}; data survives the loss of {redundancy.failures_tolerated or 'none'}"
    yield (
        "capacity",
        f"{shown_bytes(space.used)} used, {shown_bytes(space.available)} available, {shown_bytes(space.total)} total",
    )
    yield "inodes", f"{report.inodes:,}"
    states = Counter(brick.state if brick.standing == "active" else brick.standing for brick in report.bricks)
    yield "bricks", ", ".join(f"{count} {state}" for state, count in states.most_common()) or "none"
    if report.healing is not None:
        yield "data", _healing(report.healing)
    if report.metadata_mirrors:
        yield "metadata mirrors", report.metadata_mirrors
    if report.conversions:
        done = shown_bytes(sum(conversion.bytes_done for conversion in report.conversions))
        total = shown_bytes(sum(conversion.bytes_total for conversion in report.conversions))
        yield "conversions", f"{len(report.conversions)}, {done} of {total} done"
    mounts = ", ".join(mount.label for mount in report.mounts[:_MOUNTS_MAX]) or "none"
    omitted = len(report.mounts) - _MOUNTS_MAX
    yield "mounts", mounts + (f" and {omitted} more" if omitted > 0 else "")
    if report.metrics:
        yield "metrics", report.metrics
    if report.ui:
        yield "dashboard", f"{report.ui} (log in with `dwd ui`)"


def _protection(report: StatusReport) -> str:
    if report.protection_now == BUCKET_MODE:
        return f"provided by the bucket ({report.protection} on disks)"
    is_reduced = report.protection_now not in {"", report.protection}
    return report.protection + (f"; new data is written as {report.protection_now}" if is_reduced else "")


def _healing(healing: HealingStatus) -> str:
    counts = {
        "unreadable": healing.lost,
        "without redundancy": healing.zero_margin,
        "degraded": healing.degraded,
        "damaged": healing.damaged,
        "concentrated in one failure domain": healing.concentrated,
        "at fallback protection": healing.at_fallback,
    }
    parts = [shown_value("state", healing.state)]
    if any(counts.values()):
        parts.append("segments: " + ", ".join(f"{count} {name}" for name, count in counts.items() if count))
    if healing.obstacle and not healing.degraded:  # otherwise it is in the list of problems
        parts.append(healing.obstacle)
    if healing.seconds_left:
        parts.append(f"{shown_duration(healing.seconds_left)} remaining")
    return "; ".join(parts)
