"""A three-node cluster with a gateway and a CSI driver, which the tests of a module share."""

import contextlib
import os

import pytest

from tests.cluster.conftest import shared_clusters  # noqa: F401  a fixture
from tests.csi.harness import Driver, Host
from tests.gateway.harness import Gateway
from tests.mount.volume import run


@pytest.fixture(scope="module")
def driver(shared_clusters):  # noqa: F811
    cluster = shared_clusters()
    cluster.begin(3)
    with driver_on(cluster) as started:
        yield started


@contextlib.contextmanager
def driver_on(cluster):
    if os.geteuid() != 0:
        pytest.skip("needs root for namespaces and bind mounts")
    kubelet = cluster.root / "kubelet"
    kubelet.mkdir()
    gateway = Gateway(cluster.machines[0].data, cluster.root / "gateway.log")
    run("mount", "-t", "tmpfs", "--make-shared", "kubelet", kubelet)
    started = Driver(kubelet, cluster, gateway)
    try:
        started.start_controller()
        yield started
        log = (kubelet / "csi.log").read_text()
        assert "Traceback" not in log, log
        assert "dwfs_DW" not in log, "a token was logged"
    finally:
        for container in started.containers:
            container.stop()
        run("umount", "--lazy", kubelet)
        gateway.stop()


@pytest.fixture(scope="module")
def host(driver):
    return Host(driver, "first")
