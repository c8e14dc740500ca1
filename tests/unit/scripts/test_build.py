"""What scripts/build selects and refuses. tests/packaging builds and installs the artifacts."""

import gzip
import subprocess

import pytest

from scripts.release.manual import write_manual_pages
from scripts.release.project import PROJECT, REQUIREMENTS, ROOT, BuildFailed, locked
from tests.unit.scripts.lock_files import RUNTIME


def test_the_extras_are_selected_without_the_development_tools():
    lock = (ROOT / "requirements-dev.lock").read_text()
    assert locked(lock, PROJECT["dependencies"]).keys() == RUNTIME.keys()
    selected = locked(lock, REQUIREMENTS)
    assert {"fsspec", "grpcio", "lxml"} <= selected.keys()
    assert selected.keys().isdisjoint({"pytest", "pandas", "mkdocs"})
    with pytest.raises(BuildFailed, match="lacks not-locked"):
        locked(lock, ["Not_Locked>=1"])


def test_the_reference_converts_to_manual_pages(tmp_path):
    write_manual_pages(tmp_path, "1.2.3")
    pages = {path.stem: gzip.decompress(path.read_bytes()).decode() for path in tmp_path.glob("*/*")}
    assert {name[:-2] for name in pages} == PROJECT["scripts"].keys()
    assert r"\fB\-\-restart\-command" in pages["dwd.1"]
    assert not [markup for markup in ("```", "](", "## ", "\\&| ") if markup in "".join(pages.values())]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [("--output=.", "not an empty directory"), ("--version=1/2", "not a version"), ("--reuse=.", "no wheels")],
)
def test_bad_arguments_change_nothing(tmp_path, arguments, message):
    (tmp_path / "file").touch()
    argv = [ROOT / "scripts/build", "--output=new", arguments]
    done = subprocess.run(argv, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, message in done.stderr) == (2, True)
    assert list(tmp_path.iterdir()) == [tmp_path / "file"]
