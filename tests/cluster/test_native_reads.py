"""Mounts of an encrypted, compressed cluster read from the nodes that have the data, and survive their faults."""

import errno
import math
import os
from contextlib import closing

import pytest

from dwd.system.native._native import Connection
from dwd.wire import messages as wire
from tests.cluster.remote_mounts import add_user, counters, mount  # noqa: F401  fixture
from tests.cluster.scopes import RawClient, error_of, scoped
from tests.encryption.plaintext import new_key
from tests.harness.tickets import REFUSED, assert_exact, present, ticket_of
from tests.mount.leases import stopped
from tests.mount.native_reads import native_share, uncached, until_native
from tests.mount.volume import durably, wait_until
from tests.mount.warmup import counters as mount_counters
from tests.mount.warmup import warm
from tests.native.mapped_volume import mixed_data

# ruff: noqa: F811 - the imported fixture
pytestmark = [pytest.mark.mount, pytest.mark.slow, pytest.mark.cluster]

CONTENT = mixed_data((20 << 20) + 12345)


@pytest.fixture(scope="module", params=["encrypted", pytest.param("plain", marks=pytest.mark.long)])
def cluster(request, shared_clusters, tmp_path_factory):
    made = shared_clusters()
    key = ("--key-file", new_key(tmp_path_factory.mktemp("key") / "key")) if request.param == "encrypted" else ()
    made.begin(3, *key, *(("--compression", "zstd") if key else ()), joining=key)
    for machine in made.machines:
        wait_until(lambda: is_whole(machine), "all bricks are online")  # noqa: B023
    (made.machines[0].mount() / "own").mkdir()
    durably(made.machines[0].path / "own/large", CONTENT)
    return made


def is_whole(machine):
    return [row["state"] for row in machine.request("brick ls")["bricks"]] == ["online"] * 6


@pytest.fixture
def node(cluster):
    return cluster.machines[0]


def test_a_mount_on_a_node_answers_95_percent_of_the_reads_in_c(cluster):
    assert native_share(cluster.machines[1].mount(), "own/large", CONTENT) >= 0.95


def test_a_scoped_client_only_mount_answers_95_percent_in_c_and_reads_from_every_node(cluster, node, mount):
    before = counters(cluster.machines, "dwfs_ticket_read_bytes_total")
    remote = mount(node.address, "--token", scoped(node, "--path", "/own").token)
    assert native_share(remote.path, "large", CONTENT) >= 0.95
    served = [
        after - start
        for after, start in zip(counters(cluster.machines, "dwfs_ticket_read_bytes_total"), before, strict=True)
    ]
    assert min(served) > 0
    assert sum(served) >= len(CONTENT)


def test_hits_in_the_disk_cache_are_answered_in_c(cluster, node, mount, tmp_path):
    remote = mount(node.address, "--token", scoped(node, "--path", "/own").token, "--cache-dir", tmp_path / "cache")
    warm(remote.path / "large")
    before = counters(cluster.machines, "dwfs_ticket_read_bytes_total")
    assert native_share(remote.path, "large", CONTENT) >= 0.95
    assert counters(cluster.machines, "dwfs_ticket_read_bytes_total") == before


@pytest.mark.long
def test_a_mount_of_a_snapshot_reads_its_old_data_in_c(node, mount):
    durably(node.path / "changing", CONTENT)
    node.request("snapshot create", "before")
    durably(node.path / "changing", CONTENT[::-1])
    remote = mount(node.address, "--token", add_user(node, "archivist")["token"], "-o", "snapshot=before")
    assert native_share(remote.path, "changing", CONTENT) >= 0.95


def test_a_client_that_ignores_its_scope_gets_no_byte_of_a_neighbor(node):
    """The two files share every segment and frame, because one is a clone of the middle of the other."""
    secret = os.urandom(2 << 20)
    durably(node.path / "neighbor", secret)
    with (node.path / "neighbor").open("rb") as source, (node.path / "own/middle").open("wb") as target:
        assert os.copy_file_range(source.fileno(), target.fileno(), 1 << 20, 4096) == 1 << 20
        os.fsync(target)
    own, outside = ((node.path / name).stat().st_ino for name in ("own/middle", "neighbor"))
    user = scoped(node, "--path", "/own")
    client, other = RawClient(node.address, user.token), RawClient(node.address, user.token)
    with client.socket, other.socket:
        client.hello()
        assert error_of(client.call(wire.MapReads(outside, 0, 9, client.identity.holder, True))) == errno.EACCES
        places, covered = client.call(wire.MapReads(own, 0, 64 << 20, client.identity.holder, True)).places, 0
        client.call(wire.Goodbye())
    for offset, place in places:
        length, host, port, ticket = ticket_of(place)
        covered += length
        with closing(Connection.dial(client.identity.context, host, port, math.inf)) as connection:
            assert_exact(connection, ticket, secret[4096 + offset :][:length])
        with closing(Connection.dial(other.identity.context, host, port, math.inf)) as connection:
            assert present(connection, ticket, 0, 1) == REFUSED
    assert covered == 1 << 20
    with closing(Connection.dial(client.identity.context, host, port, math.inf)) as connection:
        assert present(connection, ticket, 0, 1) != REFUSED
        node.request("user rm", user.name, "--yes")
        wait_until(lambda: not connection.is_quiet(), "the node closes the connection of the revoked credential")


def test_the_reads_of_a_silent_node_go_to_the_daemon(cluster, mount):
    leader = cluster.leader()
    remote = mount(leader.address, "--token", scoped(leader, "--path", "/own").token)
    with uncached(remote.path / "large") as pread:
        until_native(remote.path, pread)
        with stopped(next(machine for machine in cluster.machines if machine is not leader).pid):
            assert b"".join(pread(offset, 1 << 20) for offset in range(0, len(CONTENT), 1 << 20)) == CONTENT
    assert mount_counters(remote.path).returned_reads > 0
