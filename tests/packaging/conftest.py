"""The release artifacts and a minimal Debian root. Each is slow to make, so a variable can name an existing one."""

import os
import tempfile
from pathlib import Path

import pytest

from tests.packaging.roots import ROOT, bootstrap, on_host, started


@pytest.fixture(scope="session")
def workspace():
    """A directory on a disk that allows devices and setuid programs."""
    with tempfile.TemporaryDirectory(prefix="dwt-", dir="/var/tmp") as directory:
        yield Path(directory)


@pytest.fixture(scope="session")
def debian_root(workspace):
    """A minbase root from debootstrap, or $DWFS_TEST_DEBIAN_ROOT. Change only copies of it."""
    if existing := os.environ.get("DWFS_TEST_DEBIAN_ROOT"):
        return Path(existing).resolve()
    bootstrap(workspace / "debian-root")
    return workspace / "debian-root"


@pytest.fixture(scope="session")
def artifacts(workspace):
    """The output directory of scripts/build, or $DWFS_TEST_ARTIFACTS."""
    if existing := os.environ.get("DWFS_TEST_ARTIFACTS"):
        return Path(existing).resolve()
    on_host(ROOT / "scripts/build", "--output", workspace / "dist")
    return workspace / "dist"


@pytest.fixture
def system(debian_root, artifacts, workspace):
    """A running copy of the root, with the artifacts in /dist. It must end without a compiler."""
    with tempfile.TemporaryDirectory(dir=workspace) as name, started(debian_root, Path(name, "root")) as system:
        on_host("cp", "-r", artifacts, system.path / "dist")
        system.sh("apt-get update")
        yield system
        assert system.sh("command -v cc gcc clang as ld", check=False).stdout == ""
