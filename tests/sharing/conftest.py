"""Deployments with two mounts. Each is started once per module, and each test gets a directory of its own."""

import tempfile
from pathlib import Path

import attrs
import pytest

from tests.cluster.conftest import clusters, shared_clusters, three_nodes  # noqa: F401 - fixtures
from tests.mount.conftest import shared, volume, volumes  # noqa: F401 - fixtures
from tests.sharing.locker import Locker


@attrs.frozen
class Deployment:
    mounts: tuple[Path, Path]
    admin: object  # has `request`, for admin commands
    daemon: int  # serves the first mount


def long_on_a_cluster(kind):
    """Return a fixture parameter that starts a cluster, and that only the long run uses."""
    return pytest.param(kind, marks=[pytest.mark.cluster, pytest.mark.long])


# For the main path of a feature, which the default run also tests on a cluster.
always_on_a_cluster = pytest.mark.parametrize(
    "deployment", ["node", pytest.param("cluster", marks=pytest.mark.cluster)], indirect=True
)


@pytest.fixture(scope="module", params=["node", long_on_a_cluster("cluster")])
def deployment(request):
    if request.param == "node":
        node = request.getfixturevalue("shared")
        return Deployment((node.path, node.mount(at="second")), node, node.daemon())
    cluster = request.getfixturevalue("shared_clusters")()
    cluster.begin(3)
    _, second, third = cluster.machines
    return Deployment((second.mount(), third.mount()), second, second.pid)


@pytest.fixture
def two_mounts(deployment):
    """One empty directory, as seen through each mount."""
    first = Path(tempfile.mkdtemp(dir=deployment.mounts[0]))
    first.chmod(0o777)
    return first, deployment.mounts[1] / first.name


@pytest.fixture
def lockers():
    """A factory of processes that open a file and lock it on request."""
    started = []

    def start(path):
        started.append(Locker(path))
        return started[-1]

    yield start
    for locker in started:
        locker.end()
