"""The manual pages, which are converted from the command-line reference."""

import gzip
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from scripts.release.project import ROOT, write

_UMOUNT_HELPER: Final = """umount(8) runs this helper for a file system of type `fuse.dwfs`. It unmounts, waits until
the written data is durable, and exits with 32 if that fails. It does not wait after `umount -l`, `-f` or `-N`, or
while the file system is still mounted elsewhere."""
# Each page's summary, its synopsis, and the sections of the reference that it contains.
_PAGES: Final = {
    "dwd.1": (
        "run and administer a DataWarehouse FS daemon",
        "dwd COMMAND [OPTION]...",
        ("Description", "dwd", "Exit codes"),
    ),
    "dwfs.1": (
        "mount and serve a DataWarehouse FS volume",
        "dwfs COMMAND [OPTION]...",
        ("dwfs", "Mount options", "Exit codes"),
    ),
    "mount.fuse.dwfs.8": (
        "mount a DataWarehouse FS volume",
        "mount.fuse.dwfs DATA MOUNTPOINT [-o OPT,...]",
        ("mount.fuse.dwfs", "Mount options"),
    ),
    "umount.fuse.dwfs.8": (
        "flush and unmount a DataWarehouse FS volume",
        "umount.fuse.dwfs MOUNTPOINT",
        ("umount.fuse.dwfs",),
    ),
}


def _literal(text: str) -> str:
    return r"\&" + text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq").replace("~", r"\(ti")


def _inline(text: str) -> str:
    text = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", " ".join(text.split())).replace(r"\|", "|")
    return re.sub(r"`([^`]+)`", r"\\fB\1\\fR", _literal(text))


def _table(lines: list[str]) -> Iterator[str]:
    header, _, *rows = ([cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for line in lines)
    for term, text, *others in rows:
        yield from (".TP", _inline(term), _inline(text))
        if notes := [f"{title}: {cell}" for title, cell in zip(header[2:], others, strict=True) if cell]:
            yield from (".br", _inline("; ".join(notes)))


def _roff(markdown: str) -> Iterator[str]:
    for block in markdown.strip().split("\n\n"):
        if block.startswith("### "):
            yield ".SS " + _inline(block.removeprefix("### "))
        elif block.startswith("```"):
            yield from (".PP", ".EX", *map(_literal, block.splitlines()[1:-1]), ".EE")
        elif block.startswith("|"):
            yield from _table(block.splitlines())
        else:
            yield from (".PP", _inline(block))


def write_manual_pages(directory: Path, version: str) -> None:
    """Write the compressed pages below a directory such as /usr/share/man."""
    reference = re.sub(r"(?m)^(<!--|# ).*\n+", "", (ROOT / "docs/reference/cli.md").read_text())
    sections = dict(text.split("\n", 1) for text in f"Description\n{reference}".split("\n## "))
    sections["umount.fuse.dwfs"] = _UMOUNT_HELPER
    for page, (summary, synopsis, titles) in _PAGES.items():
        name, _, number = page.rpartition(".")
        lines = [f'.TH {name.upper()} {number} "" "DataWarehouse FS {version}"', ".ad l", ".nh"]
        lines += [".SH NAME", rf"{name} \- {summary}", ".SH SYNOPSIS", _literal(synopsis)]
        for title in titles:
            lines += [f".SH {'USAGE' if title == name else title.upper()}", *_roff(sections[title])]
        lines += [".SH SEE ALSO", ", ".join(f"{other[:-2]}({other[-1]})" for other in _PAGES if other != page), ""]
        write(directory / f"man{number}/{page}.gz", gzip.compress("\n".join(lines).encode(), mtime=0))
