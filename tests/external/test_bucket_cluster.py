"""Clusters whose nodes all reach one bucket."""

import pytest

from tests.cluster.conftest import clusters  # noqa: F401  fixture
from tests.cluster.old_copies import CONTENT, put_back, read_file, save_copy, write_file
from tests.cluster.remote_mounts import add_user, counters, mount  # noqa: F401  fixture
from tests.external.buckets import prepare
from tests.external.migrations import assert_clean, load, modes, on_disks, shards, verify, write
from tests.harness.external import keys_below
from tests.mount.volume import environment, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.mark.long
def test_old_data_directories_of_all_nodes_elect_no_leader(url, clusters):  # noqa: F811
    cluster = clusters()
    first, second = machines = [cluster.machine() for _ in range(2)]

    def restart_after(action):
        for machine in machines:
            machine.stop()
        action([machine.data for machine in machines], ".old")
        for machine in machines:
            machine.serve()

    prepare("init", first, "--brick", url)
    first.serve()
    prepare("join", second, "--token", first.token())
    second.serve()
    write_file(second, "older")
    restart_after(save_copy)
    write_file(second, "newer")
    objects = keys_below(url, "shards/")
    restart_after(put_back)
    wait_until(lambda: {"DWFS_NO_LEADER", "DWFS_NODE_RECOVERING"} <= first.health_codes(), "the nodes wait")
    assert keys_below(url, "shards/") == objects
    for machine in machines:
        machine.stop()
    first.request("recover", "--force-new-cluster", "--brick", url, "--yes", check=False)
    first.serve()
    assert read_file(first, "older") == CONTENT


@pytest.mark.long
def test_nodes_without_disks_share_one_bucket(url, clusters, mount):  # noqa: F811
    cluster, digests = clusters(), {}
    first, second, third = (cluster.machine() for _ in range(3))
    prepare("init", first, "--brick", url)
    first.serve()
    token = first.token()
    denied = environment() | {"AWS_SECRET_ACCESS_KEY": "another-dummy"}
    assert "must reach the bucket" in prepare("join", second, "--token", token, check=False, env=denied).stderr
    prepare("join", second, "--token", token)
    second.launch()
    prepare("join", third, "--token", first.token(), "--brick", url)
    third.serve()
    cluster.wait_for_voters(3)
    write(second.mount(), "f", 5 << 20, digests)
    assert list(shards(third)) == [1001]
    assert not (second.data / "bricks").exists()
    assert_clean(first)
    assert_clean(second)
    assert first.request("node ok-to-stop", "n1")["zero_margin"] == 0

    write(second.path, "stream", 120 << 20, streamed := {})
    token = add_user(first, "reader")["token"]
    for machine in (second, third):
        verify(mount(machine.address, "--token", token).path, streamed)
    located, ticketed = (
        sum(counters(cluster.machines, f"dwfs_{kind}_read_bytes_total")) for kind in ("located", "ticket")
    )
    assert located + ticketed > 200 << 20
    assert ticketed > 0, "the second mount reads the caches natively"
    fetched = sum(counters(cluster.machines, "dwfs_bucket_read_bytes_total"))
    assert fetched < 180 << 20  # the caches combine

    first.kill()
    write(second.path, "g", 5 << 20, digests)
    verify(third.mount(), digests)
    second.request("node drain", "n1")
    second.request("node remove", "n1")
    assert [(row["id"], row["standing"]) for row in second.request("brick ls")["bricks"]] == [(1001, "active")]
    write(third.path, "h", 1 << 20, digests)
    verify(second.path, digests)


@pytest.mark.long
def test_migration_continues_under_a_new_leader(url, clusters):  # noqa: F811
    cluster, digests = clusters(), {}
    cluster.begin(3)
    leader = cluster.leader()
    other = next(machine for machine in cluster.machines if machine is not leader)
    wait_until(
        lambda: [row["state"] for row in other.request("brick ls")["bricks"]] == ["online"] * 6, "all bricks are online"
    )
    write(other.mount(), "big", 40 << 20, digests)
    leader.request("heal set", "--rate", "8M", check=False)
    with load(other.path, digests):
        other.request("brick add", url)
        wait_until(lambda: "bucket" in modes(other, "/big"), "the migration has begun")
        leader.kill()
        wait_until(lambda: not on_disks(other), "the disks are empty")
        leader.serve()
        wait_until(
            lambda: {row["state"] for row in other.request("brick ls")["bricks"]} == {"online"}, "all bricks are online"
        )
        other.request("brick drain", "1001", "--wait")
    wait_until(lambda: not keys_below(url, "shards/"), "the old objects are deleted")
    other.request("brick remove", "1001")
    assert modes(other, "/big") == {"4+2"}
    verify(leader.mount(), digests)
