"""Volumes at the baseline cluster version, and the released code that wrote them."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path
from typing import Any, Final

import attrs
import pytest
from msgspec.structs import replace

from dwd.daemon.create_volume import plan_volume
from dwd.model.cluster_version import BASELINE
from dwd.system.host.data_dir import DataDirectory, read_identity
from scripts import extensions

RELEASES: Final = {"0.1.0": "5e3475f", "0.2.0": "36d7a8d1", "0.3.0": "e62ede0c"}
_ROOT: Final = Path(__file__).resolve().parents[2]
PLAIN_ENVIRONMENT: Final = {"PATH": os.environ["PATH"], "LC_ALL": "C.UTF-8"}  # no fork server and no test timers


def create_baseline_volume(data: Path, version: int = BASELINE) -> None:
    """Make the first `dwd serve` in a data directory create a volume at an old cluster version, by default 1.

    The directory is either new, which gives the default bricks and protection, or was prepared by `dwd init`.
    """
    identity = (read_identity(data) if data.is_dir() else None) or plan_volume(data, None, (), None, None)
    assert not identity.made, f"{data} has already been served"
    data_dir = DataDirectory.open(data)
    try:
        data_dir.put_identity(replace(identity, version=version))
    finally:
        data_dir.close()


@attrs.frozen
class Release:
    """The source of a release, run by the interpreter of the tests."""

    path: Path

    @classmethod
    def extract(cls, path: Path, *more: str, version: str = "0.1.0") -> "Release":
        """Extract dwd and `more` paths into a directory, or skip the test if the clone lacks the commit."""
        git, commit = ["git", "-C", str(_ROOT)], RELEASES[version]
        found = subprocess.run([*git, "cat-file", "-e", f"{commit}^{{commit}}"], check=False, capture_output=True)
        if found.returncode:
            pytest.skip(f"the released commit {commit} is not in this clone; fetch the full history")
        archive = subprocess.run([*git, "archive", commit, "dwd", *more], check=True, capture_output=True)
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


@attrs.frozen
class Installation:
    """A virtual environment with its own dwd and dwfs. It shares the dependencies of the tests."""

    prefix: Path
    version: str

    @classmethod
    def of_release(cls, prefix: Path, version: str = "0.1.0") -> "Installation":
        """Install a release, and compile its C extensions."""
        source = prefix.with_name(prefix.name + "-source")
        source.mkdir()
        Release.extract(source, "dwfs", "pyproject.toml", version=version)
        extensions.build(source)
        return cls.of_source(prefix, source)

    @classmethod
    def of_source(cls, prefix: Path, source: Path = _ROOT, *, version: str = "", flaw: str = "") -> "Installation":
        """Install a source tree, by default this one. `flaw` is code to append to dwd.daemon.app."""
        venv.create(prefix, symlinks=True)
        packages = Path(sysconfig.get_path("purelib", vars={"base": str(prefix)}))
        version = version or tomllib.loads((source / "pyproject.toml").read_text())["project"]["version"]
        write_distribution(packages, source, version)
        if flaw:
            with (packages / "dwd/daemon/app.py").open("a") as module:
                module.write(flaw)
        return cls(prefix, version)

    @property
    def python(self) -> Path:
        """Its interpreter."""
        return self.prefix / "bin/python"

    def run(self, *arguments: object) -> subprocess.CompletedProcess[str]:
        """Run its interpreter to completion."""
        argv = [str(self.python), *map(str, arguments)]
        return subprocess.run(
            argv, cwd="/", env=PLAIN_ENVIRONMENT, capture_output=True, text=True, timeout=600, check=False
        )

    def dwd(self, command: str, data: Path, *arguments: object, status: int | None = 0) -> dict[str, Any]:
        """Run an admin command, check its exit status unless that is None, and return its JSON output."""
        done = self.run("-m", "dwd", *command.split(), "--json", "--data", data, *arguments)
        assert status in {None, done.returncode}, (done.returncode, done.stdout, done.stderr)
        report: dict[str, Any] = json.loads(done.stdout)
        return report


def write_distribution(packages: Path, source: Path, version: str) -> Path:
    """Lay out the packages of a source tree as pip would, and return their metadata directory."""
    for name in ("dwd", "dwfs"):
        shutil.copytree(source / name, packages / name)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib") + "\n")
    metadata = packages / f"datawarehouse_fs-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: datawarehouse-fs\nVersion: {version}\n")
    return metadata
