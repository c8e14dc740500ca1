"""Rendering of admin responses: tables for terminals, or one JSON object for scripts.

No command has its own renderer; layout and units come from the response's fields (dwd.wire.admin.reports). A table that
would be too wide is printed with one field per line. File names never reach the terminal as control characters or
markup.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Final

import msgspec
from rich.console import Console
from rich.measure import Measurement
from rich.progress import BarColumn, SpinnerColumn, TextColumn, TimeRemainingColumn
from rich.progress import Progress as Bar
from rich.table import Table
from rich.text import Text

from dwd.model.escaping import shown_text
from dwd.model.units import KIB
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.reports import Report

_PIPE_COLUMNS: Final = 100_000  # never wrap lines written to a pipe
_LINES_MAX: Final = 2  # terminal lines per table row
_INDENT: Final = "  "
_BYTE_UNITS: Final = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_MINUTE_S: Final = 60
_HOUR_S: Final = 3600
_DAY_S: Final = 86400
_STYLES: Final = {
    "serving": "green",
    "online": "green",
    "whole": "green",
    "healing": "yellow",
    "waiting": "yellow",
    "suspected": "yellow",
    "draining": "yellow",
    "degraded": "yellow",
    "warning": "yellow",
    "missing": "red",
    "faulted": "red",
    "other-volume": "red",
    "ejected": "red",
    "unreadable": "red",
    "error": "red",
    "ok": "green",
}


class _Console(Console):
    def on_broken_pipe(self) -> None:
        """Propagate the error. By default rich exits with status 1, which here means that problems were found."""
        raise BrokenPipeError


def console(*, stderr: bool = False) -> Console:
    """Return a console that wraps lines only on a terminal."""
    terminal = _Console(stderr=stderr, markup=False, highlight=False, emoji=False, soft_wrap=False)
    if not terminal.is_terminal:
        terminal.width = _PIPE_COLUMNS
    return terminal


def report_json(report: Report) -> str:
    """Return a response as a single-line JSON object."""
    return msgspec.json.encode(report).decode()


def print_report(to: Console, report: Report) -> None:
    """Print a response in human-readable form."""
    _print_struct(to, report, "")


def confirm(to: Console, question: str) -> bool:
    """Ask for confirmation. Return True only if the user types "yes"."""
    to.print(Text(shown_text(question)))
    try:
        return input().strip().lower() == "yes"
    except EOFError:
        return False


def print_failure(to: Console, program: str, failure: Failed) -> None:
    """Print an error, followed by its remedy."""
    to.print(Text(f"{program}: {shown_text(failure.message)} [{failure.code}]"))
    if failure.remedy:
        to.print(Text(f"{_INDENT}{shown_text(failure.remedy)}"))


def print_warnings(to: Console, problems: Iterable[str]) -> None:
    """Print one warning line for each problem."""
    for problem in problems:
        to.print(Text(f"warning: {shown_text(problem)}"))


@contextmanager
def progress_bar(to: Console, title: str) -> Iterator[Callable[[Progress], None]]:
    """Show a progress bar if the console is a terminal. Yields a callback that takes progress updates."""
    if not to.is_terminal:
        yield lambda _: None
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}", markup=False), BarColumn(), TimeRemainingColumn())
    with Bar(*columns, console=to, transient=True) as bar:
        task = bar.add_task(title, total=None)

        def show(progress: Progress) -> None:
            total = f" of {progress.total}" if progress.total else ""
            text = f"{title}: {progress.text} {progress.done}{total} {progress.unit}"
            bar.update(task, description=shown_text(text), completed=progress.done, total=float(progress.total) or None)

        yield show


def _print_struct(to: Console, value: msgspec.Struct, indent: str) -> None:
    units = _units(type(value))
    shown = {name: getattr(value, name) for name in value.__struct_fields__}
    width = max(len(name) for name in shown)
    for name, field in shown.items():
        if isinstance(field, msgspec.Struct):
            to.print(Text(f"{indent}{name}"))
            _print_struct(to, field, indent + _INDENT)
        elif isinstance(field, tuple):
            _print_rows(to, name if field else f"{name:<{width}}", field, indent)
        elif isinstance(field, dict):  # maps names to numbers or strings
            _print_rows(to, name, tuple(f"{key} = {_cell(item, None)}" for key, item in sorted(field.items())), indent)
        else:
            to.print(Text(f"{indent}{name:<{width}}  ").append_text(_cell(field, units.get(name))))


def _print_rows(to: Console, name: str, rows: tuple[object, ...], indent: str) -> None:
    to.print(Text(f"{indent}{name}" + ("" if rows else "  none")))
    structs = [row for row in rows if isinstance(row, msgspec.Struct)]
    if not structs:
        for row in rows:
            to.print(Text(f"{indent}{_INDENT}").append_text(_cell(row, None)))
        return
    units = _units(type(structs[0]))
    table = Table(box=None, pad_edge=False, header_style="bold")
    table.add_column("")
    for field in structs[0].__struct_fields__:
        table.add_column(field, overflow="fold")
    for struct in structs:
        table.add_row(indent, *_cells(struct, units))
    to.print(_one_by_one(structs, units, indent) if _is_cramped(to, table) else table)


def _cells(struct: msgspec.Struct, units: Mapping[str, str]) -> list[Text]:
    return [_cell(getattr(struct, field), units.get(field)) for field in struct.__struct_fields__]


def _is_cramped(to: Console, table: Table) -> bool:
    """Return whether the terminal would break words or need more than about two lines per row."""
    needed = Measurement.get(to, to.options.update(max_width=_PIPE_COLUMNS), table)
    return needed.minimum > to.width or needed.maximum > _LINES_MAX * to.width


def _one_by_one(structs: Iterable[msgspec.Struct], units: Mapping[str, str], indent: str) -> Table:
    """Lay out one field per line, with a blank line after each struct."""
    lines = Table.grid(padding=(0, 2, 0, 0))
    for struct in structs:
        for field, cell in zip(struct.__struct_fields__, _cells(struct, units), strict=True):
            lines.add_row(f"{indent}{_INDENT}{field}", cell)
        lines.add_row()
    return lines


def _units(struct: type[msgspec.Struct]) -> dict[str, str]:
    """Return the unit of each field that has one."""
    found: dict[str, str] = {}
    for field in msgspec.structs.fields(struct):
        info = msgspec.inspect.type_info(field.type)
        for part in info.types if isinstance(info, msgspec.inspect.UnionType) else (info,):
            if isinstance(part, msgspec.inspect.Metadata) and part.extra:
                found[field.name] = str(part.extra["unit"])
    return found


def _cell(value: object, unit: str | None) -> Text:  # noqa: PLR0911 - one case per type
    if unit is not None and isinstance(value, int | float):
        return Text(_QUANTITIES[unit](value))
    if value is None:
        return Text("-")
    if isinstance(value, bool):
        return Text("yes" if value else "no")
    if isinstance(value, float):
        return Text(f"{value:g}")
    if isinstance(value, tuple):
        return Text(" ").join(_cell(item, unit) for item in value) if value else Text("-")
    if isinstance(value, msgspec.Struct):
        return _in_a_line(value)
    text = shown_text(str(value))
    return Text(text, style=_STYLES.get(text, ""))


def _in_a_line(struct: msgspec.Struct) -> Text:
    """Format a nested struct as a single table cell."""
    cells = zip(struct.__struct_fields__, _cells(struct, _units(type(struct))), strict=True)
    return Text(", ").join(Text(f"{field} ").append_text(cell) for field, cell in cells)


def shown_bytes(value: float) -> str:
    """Format a byte count with a suitable binary unit."""
    for unit in _BYTE_UNITS[:-1]:
        if abs(value) < KIB:
            return f"{value:.0f} {unit}" if unit == "B" else f"{value:.1f} {unit}"
        value /= KIB
    return f"{value:.1f} {_BYTE_UNITS[-1]}"


def shown_duration(seconds: float) -> str:
    """Format a duration in its two largest units."""
    whole = int(seconds)
    if whole < _MINUTE_S:
        return f"{seconds:.1f} s"
    if whole < _HOUR_S:
        return f"{whole // _MINUTE_S} min {whole % _MINUTE_S} s"
    if whole < _DAY_S:
        return f"{whole // _HOUR_S} h {whole % _HOUR_S // _MINUTE_S} min"
    return f"{whole // _DAY_S} d {whole % _DAY_S // _HOUR_S} h"


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


_QUANTITIES: Final[dict[str, Callable[[float], str]]] = {"bytes": shown_bytes, "seconds": shown_duration, "time": _time}
