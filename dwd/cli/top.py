"""`dwd top`: a node's overview in the terminal, printed once or refreshed until the user types q.

The display adapts to the terminal size. Problems come first, and rows that do not fit are counted. Names are escaped
(dwd.model.escaping) and never interpreted as markup.
"""

import select
import sys
import termios
import tty
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TextIO

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from dwd.cli.labels import shown_value
from dwd.model.buckets import BUCKET_MODE
from dwd.model.display import shown_bytes, shown_duration
from dwd.model.escaping import shown_text
from dwd.wire.admin.overview import Gaps, OverviewReport, Samples
from dwd.wire.admin.partitions import GroupRow
from dwd.wire.admin.protocol import Failed
from dwd.wire.admin.reports import BrickStatus

_REFRESH_INTERVAL_S: Final = 1.0
_STYLES: Final = {"ok": "green", "info": "", "warning": "yellow", "error": "bold red"}
_LEVELS: Final = " ▁▂▃▄▅▆▇█"
_BAR: Final = 24
_SAMPLES_MAX: Final = 720
_LABEL_COLUMNS: Final = 30  # columns reserved for labels and values
_BRICK_ROWS_MIN: Final = 3  # minimum rows of the brick table
_MS: Final = 0.001

OverviewFetcher = Callable[[float], OverviewReport | Failed]


def watch(screen: Console, fetch: OverviewFetcher) -> Failed | None:
    """Refresh the display until the user quits. Return the error if a refresh fails."""
    samples = Samples()
    with _keys() as read_key, Live(console=screen, screen=True, auto_refresh=False, redirect_stderr=False) as live:
        while True:
            report = fetch(samples.time[-1] if samples.time else 0.0)
            if isinstance(report, Failed):
                return report
            samples = _append_samples(samples, report.samples)
            live.update(
                shown(msgspec.structs.replace(report, samples=samples), screen.width, screen.height), refresh=True
            )
            if read_key(_REFRESH_INTERVAL_S) in {"q", "Q", "\x1b"}:
                return None


def shown(report: OverviewReport, width: int, height: int | None) -> RenderableType:
    """Render the overview. `height` is the terminal height, or None for no limit."""
    work = list(_work(report))
    parts: list[RenderableType] = [
        _head(report),
        *_health(report),
        Text(),
        _summary_table(report),
        *work,
        Text(),
        _charts(report.samples, width),
    ]
    groups = () if report.partitions is None else report.partitions.groups
    if height is None:
        lines = len(report.bricks)
    else:
        used = 14 + 3 * len(report.codes) + len(work)
        used += sum(len(rows) + 2 for rows in (report.nodes, report.regions, groups) if rows)
        lines = max(_BRICK_ROWS_MIN, height - used)
    parts += [Text(), _bricks(report, lines)]
    omitted = report.bricks_total - min(lines, len(report.bricks))
    if omitted:
        parts.append(Text(f"{omitted} more bricks", style="dim"))
    if report.nodes:
        parts += [Text(), _nodes(report)]
    if groups:
        parts += [Text(), _groups(groups)]
    if report.regions:
        parts += [Text(), _regions(report)]
    return Group(*parts)


def _head(report: OverviewReport) -> Text:
    name = shown_text(report.name) or f"node {report.node}"
    leads = ", leader" if report.leads and report.nodes else ""
    return Text.assemble(
        (name, "bold"),
        f"  volume {report.volume[:8]}  {report.state}, up for {shown_duration(report.uptime)}{leads}  ",
        f"mounts {len(report.mounts)}  dwd {shown_text(report.version)}",
    )


def _health(report: OverviewReport) -> Iterator[Text]:
    labels = {"ok": "healthy", "warning": "needs attention", "error": "broken"}
    yield Text(labels[report.health], style=_STYLES[report.health])
    for code in report.codes:
        muted = code.muted_until is not None
        style = "dim" if muted else _STYLES[code.severity]
        count_suffix = f" ({code.count})" if code.count > 1 else ""
        yield Text.assemble(
            (f"  {code.code}{count_suffix}", style), f"  {shown_text(code.summary)}{', muted' if muted else ''}"
        )
        evidence = next((finding.evidence for finding in report.findings if finding.code == code.code), None)
        if evidence is not None:
            yield Text(f"    {shown_text(evidence)}", overflow="ellipsis", no_wrap=True)
        yield Text(f"    {shown_text(code.remedy)}", style="dim")


def _summary_table(report: OverviewReport) -> Table:
    table = Table(box=None, show_header=False, pad_edge=False)
    space, forecast = report.space, report.forecast
    share = space.used / space.total if space.total else 0.0
    full = "" if forecast.full_in is None else f", full in {shown_duration(forecast.full_in)}"
    usage = f"{share:.0%} of {shown_bytes(space.total)}{full}"
    table.add_row("capacity", Text.assemble(_bar(share), f" {usage}"))
    is_fully_protected = report.protection_now == report.protection
    wanted = (
        f", new data tolerates {report.margin} brick failures"
        if is_fully_protected
        else f" (configured: {shown_text(report.protection)})"
    )
    mode = f"{shown_text(report.protection_now)}{wanted}"
    table.add_row("protection", "provided by the bucket" if report.protection_now == BUCKET_MODE else mode)
    if report.repair is None:
        table.add_row("repair", "available on the leader only")
        return table
    healing, scrub = report.repair.healing, report.repair.scrub
    left = f", {shown_bytes(healing.bytes_left)} left" if healing.bytes_left else ""
    segments = f", {healing.degraded} segments degraded, {healing.zero_margin} without redundancy, {healing.lost} lost"
    segments += f", {healing.blocked} cannot be repaired" if healing.blocked else ""
    table.add_row(
        "repair", f"{shown_value('state', healing.state)}{segments if healing.degraded or healing.lost else ''}{left}"
    )
    total = scrub.bytes_read + scrub.bytes_left
    running = Text.assemble(_bar(scrub.bytes_read / total if total else 0.0), f" {shown_bytes(scrub.bytes_left)} left")
    table.add_row("scrub", running if scrub.running else Text(f"idle, last pass found {scrub.damaged} damaged shards"))
    return table


def _work(report: OverviewReport) -> Iterator[Text]:
    for conversion in report.conversions:
        done = f"{shown_bytes(conversion.bytes_done)} of {shown_bytes(conversion.bytes_total)}"
        yield Text(shown_text(f"converting {conversion.path} to {conversion.wanted}: {conversion.state}, {done}"))
    if report.repair is not None:
        for drain in report.repair.draining:
            yield Text(f"draining brick {drain.brick}: {shown_bytes(drain.bytes_left)} left")
        if report.repair.balancing:
            yield Text(f"rebalancing: {shown_bytes(report.repair.balancing)} left")


def _charts(samples: Samples, width: int) -> Table:
    table = Table(box=None, show_header=False, pad_edge=False)
    for name in ("", "", "chart"):
        table.add_column(name, no_wrap=True)
    columns: tuple[tuple[str, Gaps, Callable[[float], str]], ...] = (
        ("read", samples.read, _rate),
        ("written", samples.written, _rate),
        ("requests", samples.operations, _per_second),
        ("p99 read", samples.read_slowest, _latency),
        ("p99 write", samples.write_slowest, _latency),
        ("p99 other", samples.name_slowest, _latency),
        ("background", samples.background, _rate),
    )
    for name, column, show in columns:
        last = column[-1] if column else None
        table.add_row(
            name, Text("-" if last is None else show(last), justify="right"), _sparkline(column, width - _LABEL_COLUMNS)
        )
    return table


def _bricks(report: OverviewReport, lines: int) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("brick", "path", "state", "admin state", "used"):
        table.add_column(name, overflow="ellipsis", no_wrap=True)
    for brick in report.bricks[:lines]:
        state = Text(brick.state, style="green" if brick.state == "online" else _STYLES["warning"])
        table.add_row(str(brick.id), Text(shown_text(brick.path)), state, brick.standing, _brick_usage(brick))
    return table


def _nodes(report: OverviewReport) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("node", "address", "role", "link", "admin state", "lag"):
        table.add_column(name, overflow="ellipsis", no_wrap=True)
    for node in report.nodes:
        is_connected = node.connected or node.id == report.node
        link = Text("connected" if is_connected else "offline", style="green" if is_connected else _STYLES["error"])
        lag = "-" if node.lag is None else str(node.lag)
        table.add_row(Text(shown_text(node.name)), Text(shown_text(node.address)), node.role, link, node.standing, lag)
    return table


def _groups(groups: tuple[GroupRow, ...]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("group", "state", "leader", "partitions", "used", "requests/s"):
        table.add_column(name, overflow="ellipsis", no_wrap=True)
    for group in groups:
        style = _STYLES["error"] if group.state == "unavailable" else "green" if group.state == "ok" else "yellow"
        statistics = (str(group.partitions), shown_bytes(group.used_bytes), f"{group.requests_per_s:.0f}")
        table.add_row(str(group.id), Text(group.state, style=style), Text(shown_text(group.leader)), *statistics)
    return table


def _regions(report: OverviewReport) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in ("region", "state", "lag", "data", "changes"):
        table.add_column(name, overflow="ellipsis", no_wrap=True)
    for region in report.regions:
        style = _STYLES["error"] if region.state == "away" else "green" if region.state == "active" else "yellow"
        state = Text("local" if region.here else shown_value("state", region.state), style=style)
        lag = shown_duration(region.lag_seconds) if region.lag_commands or region.lag_seconds else "-"
        table.add_row(
            Text(shown_text(region.name)), state, lag, shown_bytes(region.lag_bytes), str(region.lag_commands)
        )
    return table


def _brick_usage(brick: BrickStatus) -> Text:
    if not brick.total:
        return Text("-")
    share = (brick.total - brick.free) / brick.total
    return Text.assemble(_bar(share, 10), f" {share:.0%} of {shown_bytes(brick.total)}")


def _bar(share: float, width: int = _BAR) -> Text:
    full = min(width, max(0, round(share * width)))
    return Text.assemble(("━" * full, "blue"), ("━" * (width - full), "bright_black"))


def _sparkline(column: Gaps, width: int) -> Text:
    """Return a sparkline of the latest values, with a blank for each missing value."""
    values = column[-max(0, width) :]
    peak = max((value for value in values if value is not None), default=0.0) or 1.0
    last = len(_LEVELS) - 1
    marks = (" " if value is None else _LEVELS[min(last, round(value / peak * last))] for value in values)
    return Text("".join(marks), style="blue")


def _rate(value: float) -> str:
    return f"{shown_bytes(value)}/s"


def _per_second(value: float) -> str:
    return f"{value:.0f}/s"


def _latency(value: float) -> str:
    return f"{value / _MS:.1f} ms"


def _append_samples(before: Samples, new: Samples) -> Samples:
    def join(name: str) -> Sequence[float | None]:
        column: Sequence[float | None] = (*getattr(before, name), *getattr(new, name))
        return column[-_SAMPLES_MAX:]

    return msgspec.structs.replace(before, **{name: join(name) for name in Samples.__struct_fields__})


@contextmanager
def _keys() -> Iterator[Callable[[float], str]]:
    """Yield a function that waits for a key press. It returns "" on timeout or if stdin is not a terminal."""
    if not sys.stdin.isatty():
        yield lambda seconds: _read_key([], seconds)
        return
    before = termios.tcgetattr(sys.stdin)
    tty.setcbreak(sys.stdin)
    try:
        yield lambda seconds: _read_key([sys.stdin], seconds)
    finally:
        termios.tcsetattr(sys.stdin, termios.TCSADRAIN, before)


def _read_key(streams: list[TextIO], seconds: float) -> str:
    ready, _, _ = select.select(streams, [], [], seconds)
    return sys.stdin.read(1) if ready else ""
