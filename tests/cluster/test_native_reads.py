"""Mounts of an encrypted, compressed cluster read from the nodes that have the data, and survive their faults."""

import errno
import math
import os
from contextlib import closing

import pytest

from dwd.statemachine.schema.commands import TakeLease
from dwd.system.native._native import Connection
from dwd.wire import messages as wire
from tests.cluster.remote_mounts import add_user, counters, mount  # noqa: F401  fixture
from tests.cluster.scopes import RawClient, error_of, scoped
from tests.encryption.plaintext import new_key
from tests.gateway import harness as gateways
from tests.harness.tickets import REFUSED, assert_exact, present, ticket_of
from tests.mount.leases import stopped
from tests.mount.native_reads import native_share, uncached, until_native
from tests.mount.volume import durably, wait_until
from tests.mount.warmup import counters as mount_counters
from tests.mount.warmup import warm
from tests.native.mapped_volume import mixed_data
from tests.unit.fixtures.storage_node import flip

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


def ticket_bytes(cluster):
    return sum(counters(cluster.machines, "dwfs_ticket_read_bytes_total"))


def test_a_mount_with_strict_atime_uses_no_maps_even_to_read_ahead(cluster, node, mount):
    remote = mount(node.address, "--token", scoped(node, "--path", "/own").token, "-o", "strictatime")
    before = ticket_bytes(cluster)
    for _ in range(3):
        assert (remote.path / "large").read_bytes() == CONTENT
    assert ticket_bytes(cluster) == before


def first_shards(cluster):
    return {shard for machine in cluster.machines for shard in machine.data.parent.rglob("shards/*/*.0")}


def pack(node, names):
    """Create small files that are adjacent in one segment, and return their contents by inode number."""
    for name in names:
        durably(node.path / name, b"")
    contents = {(node.path / name).stat().st_ino: os.urandom(20_000).ljust(30_000) for name in names}
    writer = RawClient(node.address, add_user(node, f"packer{min(contents)}")["token"])
    with writer.socket:
        writer.hello()
        assert isinstance(writer.pack(contents), wire.Stored)
        writer.call(wire.Goodbye())
    return contents


def test_a_map_of_small_files_covers_only_those_that_are_leased_permitted_and_not_deleted(node):
    names = ["own/a", "own/b", "own/c", "outside", "own/d", "own/gone", "own/e", "own/secret", "own/f", "own/unleased"]
    contents = pack(node, names)
    a, b, c, outside, d, _, e, secret, f, _ = contents
    os.truncate(node.path / "own/gone", 0)
    (node.path / "own/secret").chmod(0o600)
    client = RawClient(node.address, scoped(node, "--path", "/own", "--squash").token)
    with client.socket:
        client.hello()
        leased = tuple(number for number in list(contents)[:-1] if number != outside)
        for number in leased:
            client.call(wire.GetInode(number))  # this recalls the lease of the node's mount
        client.change(TakeLease(leased, writes=False))
        for number in (outside, secret):
            assert error_of(client.call(wire.MapNeighbors(number, client.identity.holder, True))) == errno.EACCES
        reply = client.call(wire.MapNeighbors(a, client.identity.holder, True))
        client.call(wire.Goodbye())
    assert [file.number for file in reply.files] == [b, c, d, e, f]
    assert reply.files[1].at not in dict(reply.places), "adjacent files share a place"
    unread = b"".join(contents[file.number] for file in reply.files)
    for _, place in reply.places:
        length, host, port, ticket = ticket_of(place)
        with closing(Connection.dial(client.identity.context, host, port, math.inf)) as connection:
            assert_exact(connection, ticket, unread[:length])
        unread = unread[length:]
    assert not unread


def test_a_mount_reads_small_files_in_a_batch_from_the_nodes(cluster, node, mount):
    (node.path / "own/small").mkdir()
    contents = list(pack(node, [f"own/small/{index}" for index in range(16)]).values())
    directory = mount(node.address, "--token", scoped(node, "--path", "/own").token).path / "small"
    before, unread = ticket_bytes(cluster), iter(enumerate(contents))

    def has_read_a_batch():
        os.listdir(directory)  # this leases the files
        if file := next(unread, None):
            assert (directory / str(file[0])).read_bytes() == file[1]
        return ticket_bytes(cluster) - before >= sum(map(len, contents[1:]))

    wait_until(has_read_a_batch, "the nodes have served the neighbors")
    assert [(directory / str(index)).read_bytes() for index in range(16)] == contents


def test_a_gateway_downloads_from_the_nodes_and_bypasses_a_damaged_shard(cluster, node, tmp_path):
    others = first_shards(cluster)
    durably(node.path / "own/object", CONTENT)
    shard = max(first_shards(cluster) - others, key=os.path.getsize)
    gateway, intact = gateways.Gateway(node.data, tmp_path / "gateway.log"), shard.read_bytes()
    try:
        s3, before = gateway.s3(gateways.add_user(node.data, "downloader", 0)), ticket_bytes(cluster)
        assert s3.get_object(Bucket="own", Key="object")["Body"].read() == CONTENT
        assert ticket_bytes(cluster) - before > len(CONTENT) / 3, "its own node has at most half of the data"
        flip(shard)
        assert s3.get_object(Bucket="own", Key="object")["Body"].read() == CONTENT
    finally:
        gateway.stop()
    wait_until(lambda: shard.exists() and shard.read_bytes() == intact, "the repair")


def test_the_reads_of_a_silent_node_go_to_the_daemon(cluster, mount):
    leader = cluster.leader()
    remote = mount(leader.address, "--token", scoped(leader, "--path", "/own").token)
    with uncached(remote.path / "large") as pread:
        until_native(remote.path, pread)
        with stopped(next(machine for machine in cluster.machines if machine is not leader).pid):
            assert b"".join(pread(offset, 1 << 20) for offset in range(0, len(CONTENT), 1 << 20)) == CONTENT
    assert mount_counters(remote.path).returned_reads > 0
