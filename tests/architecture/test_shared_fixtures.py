"""Shared test code is in helper modules, so that a test module can be moved, split or deleted alone."""

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
IMPORT = re.compile(r"^ *(?:from|import) (tests[\w.]*)(?: import (\([^)]*|.*))?", re.MULTILINE)


def imported_test_modules(source):
    paths = [
        ROOT / f"{name.replace('.', '/')}.py"
        for package, names in IMPORT.findall(source)
        for name in (package, *(f"{package}.{member}" for member in re.findall(r"\btest_\w+", names)))
    ]
    return [path.name for path in paths if path.name.startswith("test_") and path.exists()]


def test_nothing_imports_a_test_module():
    paths = [path for directory in ("tests", "scripts") for path in (ROOT / directory).rglob("*.py")]
    assert {path: found for path in paths if (found := imported_test_modules(path.read_text()))} == {}


@pytest.mark.parametrize(
    "source",
    [
        "from tests.architecture.test_contracts import ROOT",
        "from tests.architecture import (\n    test_contracts,\n)",
        "    import tests.architecture.test_contracts",
    ],
)
def test_each_form_of_import_is_detected(source):
    assert imported_test_modules(source) == ["test_contracts.py"]
