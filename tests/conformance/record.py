"""docs/results/conformance.md: one section for each suite, written by the run, never by hand."""

import re
from pathlib import Path
from typing import Final

from tests.conformance.reasons import UNEXPLAINED, explain
from tests.conformance.results import Result

_SECTION: Final = "<!-- {name} -->\n{text}<!-- end of {name} -->\n"
_REASON_CHARACTERS: Final = 160


def section(name: str, result: Result, how: str) -> str:
    """What is written for a run; `how`: the command and the commit."""
    lines = [
        f"## {name}",
        "",
        f"{result.run:,} {result.unit} run, {len(result.failed)} failed, {len(result.skipped)} skipped. {how}",
        "",
    ]
    for title, rows in (
        ("Failed", [(test, _shown(said)) for test, said in result.failed]),
        ("Skipped", [(test, _explained(said)) for test, said in result.skipped]),
    ):
        by_reason: dict[str, list[str]] = {}
        for test, reason in rows:
            by_reason.setdefault(reason, []).append(test)
        if by_reason:
            lines += [f"{title}:", "", *(f"* {reason}: {', '.join(tests)}" for reason, tests in by_reason.items()), ""]
    lines += [f"Found afterwards: {_shown(finding)}" for finding in result.findings]
    return "\n".join(lines) + "\n"


def _explained(said: str) -> str:
    """What stands behind it; what the suite says where nothing does."""
    why = explain(said)
    return f"{why}: {_shown(said)}" if why == UNEXPLAINED else why


def _shown(reason: str) -> str:
    plain = re.sub(r"/\S*/", "…/", " ".join(reason.split()))  # no machine's paths in the repository
    return plain[:_REASON_CHARACTERS].replace("|", "\\|") or "no reason given"


def write(path: Path, name: str, text: str) -> None:
    """Put a suite's section in place of the one of its last run, or at the end."""
    whole = path.read_text(encoding="utf-8")
    new = _SECTION.format(name=name, text=text)
    old = re.compile(re.escape(f"<!-- {name} -->\n") + r".*?" + re.escape(f"<!-- end of {name} -->\n"), re.DOTALL)
    whole = old.sub(lambda _: new, whole) if old.search(whole) else f"{whole.rstrip()}\n\n{new}"
    path.write_text(whole, encoding="utf-8")
