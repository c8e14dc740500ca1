"""The parts that the HTML reports share. A report has no scripts or external resources."""

import re
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from html import escape
from typing import Final

_STYLE: Final = (
    "body{font:15px/1.5 system-ui,sans-serif;margin:2rem auto;max-width:72rem;padding:0 1rem;color:#1b2129}"
    "h2{font-size:1.15rem;margin:2rem 0 .5rem}p{margin:.3rem 0;overflow-wrap:anywhere}.scrolled{overflow-x:auto}"
    "table{border-collapse:collapse;width:100%;font-size:14px}th{background:#f0f2f4;text-align:left}"
    "td,th{border-bottom:1px solid #d9dde3;padding:.45rem .6rem;vertical-align:top;white-space:pre-line}"
    "code{background:#f0f2f4;padding:0 .25em;border-radius:4px}"
    "dl{display:flex;flex-wrap:wrap;gap:.75rem}dd{margin:0;font-size:1.6rem;font-weight:650}"
    "dl div{flex:1 1 8rem;border:1px solid #d9dde3;border-radius:8px;padding:.6rem 1rem}dt{color:#596373}"
    ".pass>:nth-child(2){color:#116329}.fail>:nth-child(2){color:#b3151b;font-weight:bold}"
    ".unknown>:nth-child(2){color:#7d4e00;font-weight:bold}"
    "svg{width:100%;font-size:11px}.good{fill:#2f6fb3}.bad{fill:#b3151b}.none{fill:#8b949e}"
    "line{stroke:#8b949e}.limit{stroke-dasharray:5 4}"
)


def page(title: str, parts: Iterable[str]) -> str:
    """Return a page with the given markup as its body."""
    head = (
        '<!doctype html>\n<html lang="en"><head><meta charset="utf-8">',
        """<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">""",
        '<meta name="viewport" content="width=device-width, initial-scale=1">',
        f"<title>{escape(title)}</title><style>{_STYLE}</style></head><body><h1>{escape(title)}</h1>",
    )
    return "\n".join((*head, *parts, "</body></html>\n"))


def prose(text: str) -> str:
    """Escape text, and render what is between backticks as code."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(text))


def summary(statistics: Iterable[tuple[str, str, str]]) -> str:
    """Return a row of statistics, each given as its style, label and value."""
    items = (
        f'<div class="{escape(style)}"><dt>{escape(label)}</dt><dd>{escape(value)}</dd></div>'
        for style, label, value in statistics
    )
    return f"<dl>{''.join(items)}</dl>"


def table(title: str, headings: Sequence[str], rows: Iterable[tuple[str, Sequence[str]]]) -> str:
    """Return a table under a heading. Each row has a style, which colors its second cell."""
    head = "".join(f"<th>{escape(text)}</th>" for text in headings)
    body = "\n".join(
        f'<tr class="{escape(style)}">{"".join(f"<td>{prose(text)}</td>" for text in cells)}</tr>'
        for style, cells in rows
    )
    content = f'<div class="scrolled"><table><tr>{head}</tr>\n{body}</table></div>' if body else "<p>None recorded.</p>"
    return f"<h2>{escape(title)}</h2>\n{content}"


def shown_time(seconds: int) -> str:
    """Format a Unix time."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
