"""A client-only mount reads well through its own node when its network does not suit native reads."""

import os

import pytest

from dwd.model.units import MIB
from tests.cluster.networks import Networks, can_make_networks
from tests.cluster.remote_mounts import add_user, counters, mount  # noqa: F401  fixture
from tests.mount.native_reads import uncached
from tests.mount.volume import durably, wait_until

# ruff: noqa: F811 - the imported fixture
pytestmark = [
    pytest.mark.mount,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.cluster,
    pytest.mark.skipif(not can_make_networks(), reason="needs network namespaces, and root for them"),
]

CONTENT, CLIENT = os.urandom(32 * MIB), 4
TICKET_BYTES = "dwfs_ticket_read_bytes_total"


@pytest.fixture
def cluster(clusters):
    made = clusters()
    made.networks = Networks()
    made.networks.begin()
    made.begin(3)
    durably(made.machines[0].mount() / "f", CONTENT)
    return made


@pytest.fixture
def path(cluster, mount):
    node = cluster.machines[0]
    return mount(node.address, "--token", add_user(node, "far")["token"], network=cluster.networks.add()[0]).path / "f"


def test_a_mount_stops_using_maps_on_a_link_that_makes_them_late(cluster, path):
    with uncached(path) as pread:
        wait_until(lambda: pread(0, MIB) and any(counters(cluster.machines, TICKET_BYTES)), "a read by a ticket")
    cluster.networks.throttle(CLIENT, 30)
    before = sum(counters(cluster.machines, TICKET_BYTES))
    assert path.read_bytes() == CONTENT
    assert sum(counters(cluster.machines, TICKET_BYTES)) - before < len(CONTENT) / 2


def test_health_reports_a_mount_that_reaches_only_its_own_node(cluster, path):
    for other in (2, 3):
        cluster.networks.drop(CLIENT, other)

    def is_reported():
        with uncached(path) as pread:
            assert b"".join(pread(offset, MIB) for offset in range(0, 16 * MIB, MIB)) == CONTENT[: 16 * MIB]
        return "DWFS_READS_RELAYED" in cluster.machines[0].health_codes()

    wait_until(is_reported, "the finding")
