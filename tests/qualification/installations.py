"""Virtual environments with this checkout and with the previous release, installed from wheels."""

import re
import subprocess
import tempfile
from pathlib import Path

from tests.harness.versions import RELEASES
from tests.mount.volume import ROOT

CURRENT, PREVIOUS = "current", "previous"
_PREVIOUS_COMMIT = RELEASES["0.2.0"]


def install(directory, artifacts=None):
    """Create both environments in a directory. `artifacts` is an output of scripts/build, which otherwise runs."""
    with tempfile.TemporaryDirectory(prefix="dwq-build-") as temporary:
        scratch = Path(temporary)
        if artifacts is None:
            artifacts = scratch / "dist"
            _run(ROOT / "scripts/build", "--only", "wheels", "--output", artifacts)
        _install(directory / CURRENT, artifacts / "wheels", "--no-index", "datawarehouse-fs")
        source = scratch / "previous.tar"
        _run("git", "-C", ROOT, "archive", "--prefix=source/", "--output", source, _PREVIOUS_COMMIT)
        lock = subprocess.check_output(["git", "show", f"{_PREVIOUS_COMMIT}:requirements.lock"], cwd=ROOT, text=True)
        versions = re.findall(r"^[\w.-]+==\S+", lock, re.MULTILINE)
        _install(directory / PREVIOUS, artifacts / "wheels", source, *versions)


def is_installed(directory):
    return all((directory / name / "bin/dwd").exists() for name in (CURRENT, PREVIOUS))


def _install(prefix, wheels, *requirements):
    _run("/usr/bin/python3", "-m", "venv", prefix)
    _run(prefix / "bin/pip", "install", "--quiet", "--find-links", wheels, *requirements)


def _run(*argv):
    subprocess.run(argv, check=True, stdout=2)
