"""The result of a query as CSV (RFC 4180) in which a spreadsheet finds no formula."""

from typing import Final

from dwd.model.escaping import shown_text
from dwd.wire.admin.catalog import Cell, SqlReport

_FORMULA_STARTS: Final = ("=", "+", "-", "@", "\uff1d", "\uff0b", "\uff0d", "\uff20")  # also in full width


def as_csv(report: SqlReport) -> str:
    """Return the column names and the rows. Text is quoted, and NULL is an empty field."""
    return "".join((",".join(map(_field, row)) or '""') + "\r\n" for row in (report.columns, *report.rows))


def _field(cell: Cell) -> str:
    if not isinstance(cell, str):
        return "" if cell is None else str(cell)
    text = shown_text(cell)
    if text.lstrip().startswith(_FORMULA_STARTS):
        text = "'" + text
    return '"' + text.replace('"', '""') + '"'
