"""The checks of the C sources find what they are meant to, and the source distribution has every C file."""

import os
import shutil
import subprocess
import sys
import tarfile

import pytest

from scripts import extensions
from scripts.extensions import ROOT

FILES = {
    "pyproject.toml": """[[tool.setuptools.ext-modules]]
        name = "dwfs.module"
        sources = ["dwfs/module.c"]
        depends = ["dwfs/module.h", "dwd/shared.h"]""",
    "dwfs/module.c": '#include "module.h"\n',
    "dwfs/module.h": '#include "../dwd/shared.h"\n',
    "dwd/shared.h": "int shared;\n",
}
CHECKS = (extensions.layout_problems, extensions.listing_problems, extensions.compiler_problems)


@pytest.fixture
def tree(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        os.utime(tmp_path / name, (1, 1))
    return tmp_path


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("dwd/shared.h", "int  shared;\n", "not formatted"),
        ("dwd/shared.h", "static int unused;\n", "unused-variable"),
        ("dwd/forgotten.c", "", "dwd/forgotten.c: no extension uses it"),
        ("pyproject.toml", FILES["pyproject.toml"].replace(', "dwd/shared.h"', ""), 'add "dwd/shared.h"'),
    ],
    ids=["layout", "warning", "source", "header"],
)
def test_a_flaw_fails_the_check_but_not_the_build(tree, name, text, expected):
    (tree / name).write_text(text)
    (problem,) = (problem for check in CHECKS for problem in check(tree))
    assert expected in problem
    extensions.build(tree)


def test_a_changed_header_of_another_package_causes_a_rebuild(tree):
    (extension,) = extensions.declared(tree)
    extensions.build(tree)
    assert extension.is_current()
    (tree / "dwd/shared.h").write_text("#error changed\n")
    with pytest.raises(extensions.CompileFailed, match="changed"):
        extensions.build(tree)


def test_an_installation_tolerates_warnings_and_assumes_no_instruction_set():
    flags = [flag for extension in extensions.declared() for flag in extension.flags]
    assert not [flag for flag in flags if flag.startswith(("-Werror", "-m"))]


@pytest.mark.slow
def test_the_source_distribution_has_every_c_file(tmp_path):
    files = {str(path.relative_to(ROOT)) for name in extensions.PACKAGES for path in (ROOT / name).rglob("*.[ch]")}
    for name in (*files, "pyproject.toml", "README.md", "LICENSE"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    code = "from setuptools import build_meta; build_meta.build_sdist('.')"
    subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True)
    with tarfile.open(next(tmp_path.glob("*.tar.gz"))) as archive:
        assert files <= {name.partition("/")[2] for name in archive.getnames()}
