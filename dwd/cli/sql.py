"""The output of `dwd sql` as a table or as CSV."""

import sys
from datetime import UTC, datetime

from rich.cells import cell_len

from dwd.model.display import shown_duration
from dwd.model.escaping import shown_text
from dwd.wire.admin.catalog import Cell, SqlReport
from dwd.wire.sql_csv import as_csv

_PADDED_MAX = 80  # one longer value does not widen its whole column


def print_result(report: SqlReport, *, is_csv: bool) -> None:
    """Print the rows and the age of the data. With CSV, only the rows go to standard output."""
    count = f"{len(report.rows)} {'row' if len(report.rows) == 1 else 'rows'}"
    as_of = datetime.fromtimestamp(report.as_of, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
    if is_csv:
        print(as_csv(report), end="", flush=True)
    else:
        _print_table(report)
    footer = f"({count}; data as of {as_of}, {shown_duration(report.age_s)} old)"
    print(footer, file=sys.stderr if is_csv else sys.stdout, flush=True)
    for warning in report.warnings:
        print(f"warning: {shown_text(warning)}", file=sys.stderr)


def _print_table(report: SqlReport) -> None:
    columns = [_aligned(name, [row[index] for row in report.rows]) for index, name in enumerate(report.columns)]
    for line in zip(*columns, strict=True):
        print("  ".join(line).rstrip())


def _aligned(name: str, cells: list[Cell]) -> list[str]:
    texts = ["NULL" if cell is None else shown_text(str(cell)) for cell in (name, *cells)]
    width = min(max(map(cell_len, texts)), _PADDED_MAX)
    is_text = any(isinstance(cell, str) for cell in cells)
    padded = ((text, " " * (width - cell_len(text))) for text in (texts[0], "-" * width, *texts[1:]))
    return [text + padding if is_text else padding + text for text, padding in padded]
