"""Volumes at the baseline cluster version, and the released code that wrote them."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Final

import attrs
import pytest
from msgspec.structs import replace

from dwd.daemon.create_volume import plan_volume
from dwd.host.data_dir import DataDirectory, read_identity
from dwd.model.cluster_version import BASELINE

RELEASE_COMMIT: Final = "5e3475f"
_ROOT: Final = Path(__file__).resolve().parents[2]


def create_baseline_volume(data: Path) -> None:
    """Make the first `dwd serve` in a data directory create a volume at cluster version 1.

    The directory is either new, which gives the default bricks and protection, or was prepared by `dwd init`.
    """
    identity = (read_identity(data) if data.is_dir() else None) or plan_volume(data, None, (), None, None)
    assert not identity.made, f"{data} has already been served"
    folder = DataDirectory.open(data)
    try:
        folder.put_identity(replace(identity, version=BASELINE))
    finally:
        folder.close()


@attrs.frozen
class Release:
    """The source of the previous release, run by the interpreter of the tests."""

    path: Path

    @classmethod
    def extract(cls, path: Path) -> "Release":
        """Extract it into a directory, or skip the test if the clone lacks the commit."""
        git = ["git", "-C", str(_ROOT)]
        found = subprocess.run(
            [*git, "cat-file", "-e", f"{RELEASE_COMMIT}^{{commit}}"], check=False, capture_output=True
        )
        if found.returncode:
            pytest.skip(f"the released commit {RELEASE_COMMIT} is not in this clone; fetch the full history")
        archive = subprocess.run([*git, "archive", RELEASE_COMMIT, "dwd"], check=True, capture_output=True)
        subprocess.run(["tar", "-x", "-C", str(path)], input=archive.stdout, check=True)
        return cls(path)

    def spawn(self, log: Path, *arguments: object) -> subprocess.Popen[bytes]:
        """Start its `dwd`, with the output appended to a file."""
        with log.open("ab") as output:
            return subprocess.Popen(
                _argv(arguments), cwd=self.path, env=self._environment, stdout=output, stderr=output
            )

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run its `dwd` to completion."""
        return subprocess.run(
            _argv(arguments),
            cwd=self.path,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )

    @property
    def _environment(self) -> dict[str, str]:
        """Only what it needs: no fork server and no test timers, which belong to the current code."""
        return {"PATH": os.environ["PATH"], "PYTHONPATH": str(self.path), "LC_ALL": "C.UTF-8"}


def _argv(arguments: tuple[object, ...]) -> list[str]:
    return [sys.executable, "-m", "dwd", *map(str, arguments)]
