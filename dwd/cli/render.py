"""Rendering of admin responses: tables for terminals, or one JSON object for scripts.

Layout and units come from the response's fields (dwd.wire.admin.reports), and headings from dwd.cli.labels. A table
fits 120 columns or the terminal, whichever is narrower: long cells are folded, and if that is not enough each field
gets its own line. With --wide, a table has every column and is limited only by a terminal. File names never reach the
terminal as control characters or markup.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from functools import cache
from itertools import zip_longest
from typing import Final

import msgspec
from rich.console import Console
from rich.text import Text

from dwd.cli.labels import is_note, is_wide, label, shown_value
from dwd.model.display import shown_bytes, shown_duration
from dwd.model.escaping import shown_text
from dwd.wire.admin.protocol import Failed, Progress
from dwd.wire.admin.reports import Report

_PIPE_COLUMNS: Final = 100_000  # never wrap lines written to a pipe
_TABLE_COLUMNS: Final = 120
_FOLDED_MIN: Final = 24  # cells up to this width, such as times, are never folded
_EXPONENT_MIN: Final = 999_999.5  # from here on, the general format would use an exponent
_INDENT: Final = "  "
_STYLES: Final = {
    "serving": "green",
    "online": "green",
    "healthy": "green",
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


def print_report(output: Console, report: Report, *, wide: bool = False) -> None:
    """Print a response in human-readable form."""
    _print_struct(output, report, "", wide=wide)


def print_fields(output: Console, fields: Sequence[tuple[str, Text]], indent: str = "") -> int:
    """Print labels with their aligned, wrapped values. Return the number of lines."""
    width = max(len(name) for name, _ in fields)
    lines = [line for name, value in fields for line in wrapped(output, value, f"{indent}{name:<{width}}  ")]
    for line in lines:
        output.print(line)
    return len(lines)


def wrapped(output: Console, text: Text, prefix: str) -> list[Text]:
    """Return `text` after `prefix`, wrapped to the width of a table with a hanging indent."""
    width = max(min(output.width, _TABLE_COLUMNS) - len(prefix), 1)
    lines = [
        Text(" " * len(prefix) if number else prefix).append_text(line)
        for number, line in enumerate(text.wrap(output, width, overflow="fold"))
    ]
    for line in lines:
        line.rstrip()
    return lines


def confirm(output: Console, question: str) -> bool:
    """Ask for confirmation. Return True only if the user types "yes"."""
    output.print(Text(shown_text(question)))
    try:
        return input().strip().lower() == "yes"
    except EOFError:
        return False


def print_failure(output: Console, program: str, failure: Failed) -> None:
    """Print an error, followed by its remedy."""
    output.print(Text(f"{program}: {shown_text(failure.message)} [{failure.code}]"))
    if failure.remedy:
        output.print(Text(f"{_INDENT}{shown_text(failure.remedy)}"))


def print_warnings(output: Console, problems: Iterable[str]) -> None:
    """Print one warning line for each problem."""
    for problem in problems:
        output.print(Text(f"warning: {shown_text(problem)}"))


@contextmanager
def progress_bar(output: Console, title: str) -> Iterator[Callable[[Progress], None]]:
    """Show a progress bar if the console is a terminal. Yields a callback that takes progress updates."""
    if not output.is_terminal:
        yield lambda _: None
        return
    from rich import progress as bars  # noqa: PLC0415 - slow to import

    description = bars.TextColumn("{task.description}", markup=False)
    columns = (bars.SpinnerColumn(), description, bars.BarColumn(), bars.TimeRemainingColumn())
    with bars.Progress(*columns, console=output, transient=True) as bar:
        task = bar.add_task(title, total=None)

        def show(progress: Progress) -> None:
            amounts = (progress.done, progress.total) if progress.total else (progress.done,)
            if progress.unit == "bytes":
                text = f"{title}: {progress.text} {' of '.join(map(shown_bytes, amounts))}"
            else:
                text = f"{title}: {progress.text} {' of '.join(map(str, amounts))} {progress.unit}"
            bar.update(task, description=shown_text(text), completed=progress.done, total=float(progress.total) or None)

        yield show


def _print_struct(output: Console, value: msgspec.Struct, indent: str, *, wide: bool) -> None:
    labels = {field: label(type(value), field) for field in value.__struct_fields__}
    width = max(map(len, labels.values()))
    for field, name in labels.items():
        content = getattr(value, field)
        if isinstance(content, dict):  # maps names to numbers or strings
            content = tuple(f"{key} = {_cell(item, None)}" for key, item in sorted(content.items()))
        if isinstance(content, msgspec.Struct):
            output.print(Text(f"{indent}{name}"))
            _print_struct(output, content, indent + _INDENT, wide=wide)
        elif isinstance(content, tuple):
            output.print(Text(f"{indent}{name}" if content else f"{indent}{name:<{width}}  none"))
            _print_rows(output, content, indent + _INDENT, wide=wide)
        else:
            output.print(Text(f"{indent}{name:<{width}}  ").append_text(_field(value, field)))


def _print_rows(output: Console, rows: tuple[object, ...], indent: str, *, wide: bool) -> None:
    structs = [row for row in rows if isinstance(row, msgspec.Struct)]
    if not structs:
        for row in rows:
            output.print(Text(indent).append_text(_cell(row, None)))
        return
    kind = type(structs[0])
    fields = [field for field in kind.__struct_fields__ if wide or not is_wide(kind, field)]
    notes = [field for field in fields if not wide and is_note(kind, field)]
    columns = [field for field in fields if field not in notes]
    headings = [Text(label(kind, field), style="bold") for field in columns]
    cells = [[_field(struct, field) for field in columns] for struct in structs]
    widths = _fitted([headings, *cells], (output.width if wide else min(output.width, _TABLE_COLUMNS)) - len(indent))
    if widths is None:
        for struct in structs:
            print_fields(output, [(label(kind, field), _field(struct, field)) for field in fields], indent)
            output.print()
        return
    _print_row(output, headings, widths, indent)
    for struct, row in zip(structs, cells, strict=True):
        _print_row(output, row, widths, indent)
        if present := [(f"{label(kind, note)}:", _field(struct, note)) for note in notes if getattr(struct, note)]:
            print_fields(output, present, indent + 2 * _INDENT)


def _fitted(rows: Sequence[Sequence[Text]], limit: int) -> list[int] | None:
    """Return column widths that fit `limit`, narrowing the widest columns first; None if there are none."""
    widths = [max(cell.cell_len for cell in column) for column in zip(*rows, strict=True)]
    while sum(widths) + len(_INDENT) * (len(widths) - 1) > limit:
        if max(widths) <= _FOLDED_MIN:
            return None
        widths[widths.index(max(widths))] -= 1
    return widths


def _print_row(output: Console, row: Sequence[Text], widths: Sequence[int], indent: str) -> None:
    folded = [
        [cell] if cell.cell_len <= width else list(cell.wrap(output, width, overflow="fold"))
        for cell, width in zip(row, widths, strict=True)
    ]
    for parts in zip_longest(*folded, fillvalue=Text()):
        padded = (part + " " * (width - part.cell_len) for part, width in zip(parts, widths, strict=True))
        line = Text(indent).append_text(Text(_INDENT).join(padded))
        line.rstrip()
        output.print(line)


def _field(struct: msgspec.Struct, field: str) -> Text:
    value = getattr(struct, field)
    if isinstance(value, float) and getattr(struct, "unit", "").startswith("bytes"):  # a row with its own unit
        return Text(shown_bytes(value))
    return _cell(shown_value(field, value) if isinstance(value, str) else value, _units(type(struct)).get(field))


@cache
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
        return Text(f"{value:,.0f}" if abs(value) >= _EXPONENT_MIN else f"{value:g}")
    if isinstance(value, tuple):
        return Text(" ").join(_cell(item, unit) for item in value) if value else Text("-")
    if isinstance(value, msgspec.Struct):
        return _inline_struct(value)
    text = shown_text(str(value))
    return Text(text, style=_STYLES.get(text, ""))


def _inline_struct(struct: msgspec.Struct) -> Text:
    """Format a nested struct as a single table cell."""
    return Text(", ").join(
        Text(f"{label(type(struct), field)} ").append_text(_field(struct, field)) for field in struct.__struct_fields__
    )


def _time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


_QUANTITIES: Final[dict[str, Callable[[float], str]]] = {
    "bytes": shown_bytes,
    "bytes per second": lambda rate: f"{shown_bytes(rate)}/s",
    "seconds": shown_duration,
    "time": _time,
}
