"""The client distribution reaches a gateway, alone and beside the full distribution."""

import sys

import pytest

from tests.gateway.conftest import site  # noqa: F401  fixture
from tests.packaging.roots import on_host

pytestmark = [pytest.mark.long, pytest.mark.mount]

FULL, CLIENT = "datawarehouse-fs", "datawarehouse-fs-client"
_USE = """
import os, pickle, sys, fsspec
from dwfs.sdk import Client
endpoint, token = sys.argv[1:]
data = os.urandom(100)
with fsspec.open("dwfs:///file", "wb", endpoint=endpoint, token=token) as file:
    file.write(data)
with pickle.loads(pickle.dumps(Client(endpoint, token))) as client:
    assert client.read("/file") == data
assert Client.__module__ == "dwfs.sdk.client"
"""


@pytest.fixture
def python(tmp_path):
    on_host(sys.executable, "-m", "venv", tmp_path / "venv")
    return tmp_path / "venv/bin/python"


def install(python, artifacts, *arguments):
    on_host(python, "-m", "pip", "install", "--no-index", "--find-links", artifacts / "wheels", *arguments)


def test_alone_for_any_platform(python, artifacts, site, tmp_path):  # noqa: F811
    """With -s, this prints the size in docs/results/packaging.md."""
    target = tmp_path / "target"
    install(python, artifacts, "--platform=win_amd64", "--only-binary=:all:", "--target", target, CLIENT)
    on_host(python, "-c", _USE, site.gateway.url, site.root.token, PYTHONPATH=str(target))
    size = sum(path.stat().st_blocks * 512 for path in target.rglob("*"))
    print(f"client {size / 1e6:.1f} MB")  # noqa: T201
    assert size < 30e6


def test_either_distribution_can_be_added_and_removed(python, artifacts, site):  # noqa: F811
    install(python, artifacts, CLIENT)
    installed = {CLIENT}
    for name in (FULL, CLIENT, CLIENT, FULL):
        if name in installed:
            on_host(python, "-m", "pip", "uninstall", "--yes", name)
        else:
            install(python, artifacts, "--no-compile", name)
        installed ^= {name}
        on_host(python, "-Werror", "-c", _USE, site.gateway.url, site.root.token)
        assert (on_host(python, "-m", "dwfs", "--version", check=False).returncode == 0) == (FULL in installed)
    on_host(python, "-m", "pip", "uninstall", "--yes", CLIENT)
    assert "No module named" in on_host(python, "-c", "import dwfs.sdk", check=False).stderr
