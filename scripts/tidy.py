#!/usr/bin/env python3
"""Check the project rules that no other linter covers.

usage: scripts/tidy.py [ROOT]

* A function has at most 70 lines, except in the wiring, which reads best as one linear constructor.
* No new name of a module, class, function or variable contains a word from scripts/retired_words.py.
* No module is named utils, manager, helper, misc or common.
* The name in `invariant(condition, "R1", ...)` is a literal and has a row in docs/internals/invariants.md.
* No comment marks unfinished work; file an issue instead.
* In the documentation, repository paths in backticks exist, as do relative links and their anchors.
* Every documentation path cited in the source, tests and scripts exists.

Prints one line per finding, and exits with status 1 if there are any. Uses only the standard library.
"""

import ast
import re
import sys
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from scripts.retired_words import RELEASED, retired_word

FUNCTION_LINES_MAX = 70
WIRING_DIRECTORY = "dwd/daemon/wiring/"
BANNED_WORDS = frozenset({"utils", "util", "manager", "helper", "helpers", "misc", "common"})
EXEMPT_NAME = "mount_helper"  # the term that mount(8) uses
BANNED_MARKS = re.compile(r"\b(TO" + r"DO|FIX" + r"ME|XX" + r"X)\b")
INVARIANT_ROW = re.compile(r"^\| *`?([A-Z]+[0-9]+)`? *\|")
INVARIANTS_FILE = "docs/internals/invariants.md"
CODE_DIRECTORIES = ("dwd", "dwfs", "scripts", "tests")
CODE_SUFFIXES = frozenset({"", ".py", ".js", ".css", ".html"})
TOP_DOCUMENTS = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md")

FENCE = re.compile(r"^ *(`{3,}|~{3,}).*?^ *\1", re.MULTILINE | re.DOTALL)
CODE_SPAN = re.compile(r"(`+)((?:(?!\n\n).)+?)\1", re.DOTALL)
LINK = re.compile(r"""(?:\]\(<?|^ *\[[^]^\n]+\]: +<?|\b(?:href|src)=")([^\s)>"]+)""", re.MULTILINE)
EXTERNAL_LINK = re.compile(r"[a-zA-Z][\w+.-]*:|//")
HEADING = re.compile(r"^#{1,6} +(.*?)[ #]*$", re.MULTILINE)
HTML_ANCHOR = re.compile(r'<a (?:id|name)="([^"]+)"')
REPOSITORY_PATH = re.compile(r"(?<![^\s(=])(?:\./)?((?:dwd|dwfs|scripts|tests|docs|\.ci)/[\w./*<>{}-]*)")
CITED_DOCUMENT = re.compile(r"(?<![\w/.-])docs/[\w./*<>{}-]*(?:#[\w-]+)?")
PLACEHOLDER = re.compile(r"<[^/>]*>?|\{[^/}]*\}?|\.\.\.|(?<![A-Za-z])(?:NAME|N+)(?![A-Za-z])")


@dataclass(frozen=True)
class Finding:
    """A rule violation and its location."""

    path: str
    line: int
    text: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.text}"


@dataclass(frozen=True)
class Source:
    """A text file, with its path relative to the repository root."""

    path: str
    text: str

    @property
    def is_python(self) -> bool:
        """Whether the suffix or the interpreter line indicates Python."""
        return self.path.endswith(".py") or self.text.startswith("#!/usr/bin/env python3")

    @cached_property
    def tree(self) -> ast.Module:
        """The syntax tree. Raises SyntaxError if the file does not parse."""
        return ast.parse(self.text, self.path)


def check_length(source: Source) -> Iterator[Finding]:
    """Report functions that exceed the length limit."""
    if source.path.startswith(WIRING_DIRECTORY):
        return
    for node in ast.walk(source.tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            lines = (node.end_lineno or node.lineno) - node.lineno + 1
            if lines > FUNCTION_LINES_MAX:
                text = f"{node.name} has {lines} lines, more than {FUNCTION_LINES_MAX}"
                yield Finding(source.path, node.lineno, text)


def check_module_name(source: Source) -> Iterator[Finding]:
    """Report generic words in any component of the path."""
    words = re.split(r"[/._]", source.path.replace(EXEMPT_NAME, ""))
    for word in sorted(BANNED_WORDS.intersection(words)):
        yield Finding(source.path, 1, f"{word!r} is too generic for a module name")


def _defined_name(node: ast.AST) -> str | None:
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()) | ast.arg(arg=name):
            return name
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.alias(asname=alias) | ast.ExceptHandler(name=alias) | ast.MatchAs(name=alias):
            return alias
        case _:
            return None


def check_vocabulary(source: Source) -> Iterator[Finding]:
    """Report retired words in the file's name and in the names that it defines."""
    names = {Path(source.path).stem: 1}
    for node in ast.walk(source.tree):
        if name := _defined_name(node):
            names.setdefault(name, getattr(node, "lineno", 1))
    for name, line in names.items():
        if (found := retired_word(name)) and name not in RELEASED.get(source.path, ()):
            yield Finding(source.path, line, f"{name}: {found[0]!r} is a retired word; use {found[1]}")


def check_marks(source: Source) -> Iterator[Finding]:
    """Report markers of unfinished work."""
    for number, line in enumerate(source.text.splitlines(), 1):
        mark = BANNED_MARKS.search(line)
        if mark:
            yield Finding(source.path, number, f"{mark[1]}: finish the work or file an issue")


def check_invariants(source: Source, documented: frozenset[str]) -> Iterator[Finding]:
    """Report asserted invariants that are not documented."""
    for node in ast.walk(source.tree):
        if not (isinstance(node, ast.Call) and _called_name(node.func) == "invariant"):
            continue
        name = _literal_name(node)
        if name is None:
            yield Finding(source.path, node.lineno, "an invariant's name must be a literal, such as 'R1'")
        elif name not in documented:
            yield Finding(source.path, node.lineno, f"invariant {name} has no row in {INVARIANTS_FILE}")


def _called_name(function: ast.expr) -> str | None:
    match function:
        case ast.Name(id=name) | ast.Attribute(attr=name):
            return name
        case _:
            return None


def _literal_name(call: ast.Call) -> str | None:
    given = [*call.args[1:2], *(word.value for word in call.keywords if word.arg == "name")]
    match given:
        case [ast.Constant(value=str(name))]:
            return name
        case _:
            return None


def documented_invariants(text: str) -> frozenset[str]:
    """Return the names in the first column of the document's tables."""
    return frozenset(row[1] for row in map(INVARIANT_ROW.match, text.splitlines()) if row)


def findings(sources: list[Source], documented: frozenset[str]) -> Iterator[Finding]:
    """Apply the code rules to every file. Tests may use undocumented invariants."""
    for source in sources:
        yield from check_marks(source)
        if not source.is_python:
            continue
        yield from check_length(source)
        yield from check_module_name(source)
        yield from check_vocabulary(source)
        if not source.path.startswith("tests/"):
            yield from check_invariants(source, documented)


def _blank(pattern: re.Pattern[str], text: str) -> str:
    """Replace each match with spaces, preserving offsets and line numbers."""
    return pattern.sub(lambda match: re.sub(r".", " ", match[0]), text)


def _finding_at(source: Source, offset: int, text: str) -> Finding:
    return Finding(source.path, source.text.count("\n", 0, offset) + 1, text)


def anchors(text: str) -> set[str]:
    """Return the anchors of a Markdown page, derived from its headings as GitHub does."""
    prose = _blank(FENCE, text)
    titles = (re.sub(r"\]\([^)]*\)", "", title).lower() for title in HEADING.findall(prose))
    slugs = Counter(re.sub(r"[^\w -]", "", title).replace(" ", "-") for title in titles)
    repeated = {f"{slug}-{number}" for slug, count in slugs.items() for number in range(1, count)}
    return {*slugs, *repeated, *HTML_ANCHOR.findall(prose)}


def _has_anchor(path: Path, anchor: str) -> bool:
    return not anchor or path.suffix != ".md" or anchor in anchors(path.read_text(encoding="utf-8"))


def _exists(root: Path, reference: str) -> bool:
    """Return whether a path exists, with its anchor if any. A wildcard or placeholder must match at least one path."""
    name, _, anchor = reference.partition("#")
    pattern = re.sub(r"\*+(?=[^/*])|(?<=[^/*])\*+", "*", PLACEHOLDER.sub("*", name).rstrip("."))
    paths = root.glob(pattern) if "*" in pattern else [root / pattern]
    return any(path.exists() and _has_anchor(path, anchor) for path in paths)


def check_paths(root: Path, page: Source) -> Iterator[Finding]:
    """Report repository paths in backticks that do not exist. Fenced blocks are examples and are not checked."""
    for span in CODE_SPAN.finditer(_blank(FENCE, page.text)):
        for path in REPOSITORY_PATH.findall(span[2]):
            if not _exists(root, path):
                yield _finding_at(page, span.start(), f"{path} does not exist")


def check_links(root: Path, page: Source) -> Iterator[Finding]:
    """Report relative links whose target or anchor does not exist."""
    for link in LINK.finditer(_blank(CODE_SPAN, _blank(FENCE, page.text))):
        if EXTERNAL_LINK.match(link[1]):
            continue
        name, _, anchor = unquote(link[1]).partition("#")
        base = root if name.startswith("/") else (root / page.path).parent
        target = base / name.lstrip("/") if name else root / page.path
        if not target.exists():
            yield _finding_at(page, link.start(), f"link {link[1]}: no such file")
        elif not _has_anchor(target, anchor):
            yield _finding_at(page, link.start(), f"link {link[1]}: no such anchor")


def check_citations(root: Path, source: Source) -> Iterator[Finding]:
    """Report documentation paths cited in code that do not exist."""
    for citation in CITED_DOCUMENT.finditer(source.text):
        if not _exists(root, citation[0]):
            yield _finding_at(source, citation.start(), f"{citation[0].rstrip('.')} does not exist")


def broken_references(root: Path, sources: list[Source]) -> Iterator[Finding]:
    """Check the references in the documentation, and the references to it in `sources`."""
    pages = [*(root / name for name in TOP_DOCUMENTS), *sorted((root / "docs").rglob("*.md"))]
    for page in (_read(root, path) for path in pages if path.exists()):
        yield from check_paths(root, page)
        yield from check_links(root, page)
    for source in sources:
        yield from check_citations(root, source)


def _read(root: Path, path: Path) -> Source:
    return Source(str(path.relative_to(root)), path.read_text(encoding="utf-8"))


def read_sources(root: Path) -> list[Source]:
    """Return the source files in the code directories, sorted by path."""
    paths = [path for name in CODE_DIRECTORIES for path in sorted((root / name).rglob("*")) if path.is_file()]
    wanted = [path for path in paths if path.suffix in CODE_SUFFIXES and "__pycache__" not in path.parts]
    return [_read(root, path) for path in wanted]


def main(argv: list[str]) -> int:
    """Check the project at argv[0], or by default the one that contains this file."""
    root = Path(argv[0]) if argv else Path(__file__).resolve().parent.parent
    documented = documented_invariants((root / INVARIANTS_FILE).read_text(encoding="utf-8"))
    sources = read_sources(root)
    found = [*findings(sources, documented), *broken_references(root, sources)]
    for finding in found:
        print(finding)
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
