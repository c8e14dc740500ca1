"""The source tree of the client distribution.

pip deletes a file that two distributions share when either is removed, so the client has none of the full
distribution's paths. Its `dwfs` is a namespace package with the module `sdk.py`, which finds its submodules in
`dwfs/_sdk`. Python prefers a regular package to both, so the full distribution takes over wherever it is installed.
"""

import json
import shutil
from pathlib import Path
from typing import Final

from scripts.release.project import NAME, PROJECT, REQUIREMENTS, ROOT, name_of, write

_SEARCH_PATH: Final = """
import os

__path__ = [os.path.join(os.path.dirname(__file__), "_sdk")]
"""


def write_client_source(source: Path, version: str) -> None:
    """Lay out a project that contains `dwfs.sdk` and registers the fsspec driver."""
    shutil.copytree(ROOT / "dwfs/sdk", source / "dwfs/_sdk", ignore=shutil.ignore_patterns("__*"))
    shutil.copy(ROOT / "LICENSE", source)
    docstring, end, code = (ROOT / "dwfs/sdk/__init__.py").read_text().partition('"""\n')
    write(source / "dwfs/sdk.py", docstring + end + _SEARCH_PATH + code)
    dependencies = [requirement for requirement in REQUIREMENTS if name_of(requirement) in {"urllib3", "fsspec"}]
    settings = f"""
        [build-system]
        requires = ["setuptools"]
        build-backend = "setuptools.build_meta"

        [project]
        name = "{NAME}-client"
        version = "{version}"
        description = "The Python client and fsspec driver of DataWarehouse FS"
        license = "{PROJECT["license"]}"
        requires-python = "{PROJECT["requires-python"]}"
        dependencies = {json.dumps(dependencies)}
        entry-points."fsspec.specs".dwfs = "{PROJECT["entry-points"]["fsspec.specs"]["dwfs"]}"

        [tool.setuptools]
        packages = ["dwfs", "dwfs._sdk"]
    """
    write(source / "pyproject.toml", settings)
