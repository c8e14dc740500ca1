"""Tests of each rule in scripts/tidy.py, with passing and failing input."""

from pathlib import Path

import pytest

from scripts import tidy
from scripts.tidy import Source

NO_NAMES: frozenset[str] = frozenset()
DOCS = "docs"  # interpolated, so that tidy.py does not take the examples in this file for citations


def texts(path: str, text: str, documented: frozenset[str] = NO_NAMES) -> list[str]:
    """Return the messages of all findings for one file."""
    return [finding.text for finding in tidy.findings([Source(path, text)], documented)]


def function_of(lines: int) -> str:
    """Return a function with the given number of lines."""
    return "def f() -> None:\n" + "    pass\n" * (lines - 1)


def test_file_length_is_unlimited() -> None:
    """Only functions have a length limit."""
    assert texts("dwd/x.py", "pass\n" * 2000) == []


@pytest.mark.parametrize("prefix", ["", "async "])
def test_function_length_limit(prefix: str) -> None:
    """A function, async or not, may have at most 70 lines."""
    assert texts("dwd/x.py", prefix + function_of(70)) == []
    assert texts("dwd/x.py", prefix + function_of(71)) == ["f has 71 lines, more than 70"]
    assert texts("dwd/daemon/wiring/root.py", prefix + function_of(71)) == []


@pytest.mark.parametrize(
    "path",
    ["dwd/utils.py", "dwd/helpers/x.py", "dwfs/cache_manager.py", "tests/unit/dwd/test_misc.py", "dwd/common/a.py"],
)
def test_generic_module_names(path: str) -> None:
    """A generic word is rejected in any component of a path."""
    assert len(texts(path, "")) == 1


@pytest.mark.parametrize("path", ["dwd/commons.py", "dwd/codec/frame.py", "dwfs/mount_helper.py"])
def test_specific_module_names(path: str) -> None:
    """Only whole words match, and the mount helper is exempt."""
    assert texts(path, "") == []


@pytest.mark.parametrize("mark", ["TO" + "DO", "FIX" + "ME", "XX" + "X"])
def test_unfinished_work_markers(mark: str) -> None:
    """A marker is reported with its line in any file, but not as part of a longer word."""
    (finding,) = tidy.check_marks(Source("scripts/run", f"true\n# {mark}: later\n# {mark}s\n"))
    assert (finding.line, str(finding)) == (2, f"scripts/run:2: {mark}: finish the work or file an issue")


@pytest.mark.parametrize("call", ['invariant(x, "R2")', 'checks.invariant(x, "R2", x)', 'invariant(x, name="R2")'])
def test_invariant_without_a_row(call: str) -> None:
    """An invariant is reported only if it is undocumented."""
    assert texts("dwd/x.py", call, frozenset({"R1"})) == ["invariant R2 has no row in docs/internals/invariants.md"]
    assert texts("dwd/x.py", call, frozenset({"R2"})) == []


@pytest.mark.parametrize("call", ["invariant(x, name)", "invariant(x)", 'invariant(x, f"R{y}")'])
def test_invariant_without_a_literal_name(call: str) -> None:
    """A computed name cannot be looked up, so it is rejected."""
    assert texts("dwd/x.py", call) == ["an invariant's name must be a literal, such as 'R1'"]


def test_tests_may_use_undocumented_invariants() -> None:
    """The tests of invariant() need no rows."""
    assert texts("tests/unit/x.py", 'invariant(False, "Z9")') == []


def test_documented_invariants() -> None:
    """Names are read from first columns only, with or without backticks."""
    text = "| name | what |\n|---|---|\n| R1 | not R2 |\n| `WAL12` | x |\nR3 | x\nprose about R4\n"
    assert tidy.documented_invariants(text) == {"R1", "WAL12"}


def test_command_without_suffix_is_python() -> None:
    """The interpreter line identifies a Python script."""
    assert len(texts("scripts/x", "#!/usr/bin/env python3\n" + function_of(71))) == 1
    assert texts("scripts/x", "#!/usr/bin/env bash\n" + "true\n" * 500) == []


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a minimal project that has no findings."""
    files = {
        tidy.INVARIANTS_FILE: "| R1 | x |\n",
        f"{DOCS}/guide.md": "# Guide\n## The `dwd.toml` file\n## Steps\n## Steps\n```\n# comment\n```\n",
        "dwd/a.py": 'invariant(True, "R1")\n',
        "scripts/bench_cores": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def references(project: Path, path: str, text: str) -> list[str]:
    """Add a file to the project and return all broken references."""
    (project / path).write_text(text)
    return [str(finding) for finding in tidy.broken_references(project, tidy.read_sources(project))]


@pytest.mark.parametrize(
    "text",
    [
        "`dwd/a.py`, `dwd/`, `dwd/a.py:12`, `dwd/a.py::test` and `scripts/bench_cores --help`",
        "`dwd/*.py`, `dwd/**/*.py`, `dwd/<module>.py` and `scripts/bench_NAME`",
        "`/var/lib/dwfs/data`, `DATA/dwd/x`, and dwd/b.py outside backticks",
        "```\n`dwd/b.py` [x](missing.md)\n```\n`[x](missing.md)`",
        "[a](guide.md) [b](internals/) [c](../dwd/a.py#L1) [d](/dwd/a.py) [e](https://example.org/x#y)",
        "# Top\n[a](#top) [b](guide.md#the-dwdtoml-file) [c](guide.md#steps-1)",
    ],
)
def test_valid_references(project: Path, text: str) -> None:
    """Existing targets, patterns, examples and external links are accepted."""
    assert references(project, f"{DOCS}/page.md", text) == []


@pytest.mark.parametrize("page", ["README.md", "CHANGELOG.md", f"{DOCS}/internals/page.md"])
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("`dwd/b.py`", "dwd/b.py does not exist"),
        ("`scripts/bench_cores tests/gone`", "tests/gone does not exist"),
        ("`dwd/*.c`", "dwd/*.c does not exist"),
        ("[`x`](gone.md)", "link gone.md: no such file"),
        ("![x](gone.svg)", "link gone.svg: no such file"),
        ("[x]: gone.md", "link gone.md: no such file"),
        ("[x](#gone)", "link #gone: no such anchor"),
    ],
)
def test_broken_references(project: Path, page: str, text: str, message: str) -> None:
    """A missing path, link target or anchor is reported with its line."""
    assert references(project, page, f"```\ncode\n```\n{text}\n") == [f"{page}:4: {message}"]


@pytest.mark.parametrize("anchor", ["comment", "steps-2", "Steps"])
def test_missing_anchor_in_another_page(project: Path, anchor: str) -> None:
    """Anchors are case-sensitive, and a comment in a fenced block is not a heading."""
    found = references(project, "README.md", f"[x]({DOCS}/guide.md#{anchor})")
    assert found == [f"README.md:1: link {DOCS}/guide.md#{anchor}: no such anchor"]


@pytest.mark.parametrize("path", ["dwd/b.py", "scripts/run"])
def test_citations_in_code(project: Path, path: str) -> None:
    """A cited page must exist. A final period is not part of its name, and other directories are ignored."""
    assert references(project, path, f"# See {DOCS}/guide.md. ({DOCS}/guide.md#steps) /mnt/{DOCS}/x\n") == []
    assert references(project, path, f"\n# See {DOCS}/gone.md.\n") == [f"{path}:2: {DOCS}/gone.md does not exist"]


def test_a_whole_project(project: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The command prints its findings and reports them in its exit status."""
    assert (tidy.main([str(project)]), capsys.readouterr().out) == (0, "")
    (project / "dwd" / "b.py").write_text('\ninvariant(True, "R9")\n')
    (project / "README.md").write_text("`dwd/c.py`\n")
    assert tidy.main([str(project)]) == 1
    assert capsys.readouterr().out.splitlines() == [
        "dwd/b.py:2: invariant R9 has no row in docs/internals/invariants.md",
        "README.md:1: dwd/c.py does not exist",
    ]


@pytest.mark.parametrize(
    "text",
    [
        "folder = 1",
        "def f(patience_s): ...",
        "class HomeRegion: ...",
        "x = [one for one in ()]",
        "self._told = 1",
        "import os as verbs",
        "def test_what_is_sent(): ...",
    ],
)
def test_a_retired_word_is_refused_in_a_new_name(text: str) -> None:
    (message,) = texts("tests/x.py", text)
    assert "is a retired word; use" in message


def test_a_retired_word_is_refused_in_a_file_name() -> None:
    assert texts("tests/test_ordeal.py", "")


def test_standard_phrases_and_uses_of_released_names_are_accepted() -> None:
    assert texts("dwd/x.py", "in_flight = lookup = one_node = request.folder") == []


def test_a_released_name_is_accepted_only_in_its_own_file() -> None:
    assert texts("dwd/wire/admin/bricks.py", "standing: str") == []
    assert texts("dwd/x.py", "standing: str")
