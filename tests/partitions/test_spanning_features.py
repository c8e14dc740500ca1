"""Snapshots, quotas, retention, protection and counters across groups, on real daemons and mounts.

The default suite uses one node, and the long suite a cluster whose commands run on another node.
"""

import errno
import os
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count
from threading import Event

import pytest

from dwd.model.cluster_version import NEWEST
from dwd.model.units import MIB
from dwd.statemachine.schema.commands import FileData
from dwd.wire import messages as wire
from tests.cluster.remote_mounts import mount as remote_mount  # noqa: F401 - fixture
from tests.cluster.remote_mounts import uploaded_bytes
from tests.cluster.scopes import RawClient, error_of
from tests.gateway.harness import add_user
from tests.gateway.permissions import reads
from tests.mount.volume import Volume, durably, run, wait_until
from tests.partitions.operators import refusal, series
from tests.partitions.volumes import digests, fill, groups_of, partitioned

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture(scope="module", params=[1, pytest.param(3, marks=pytest.mark.long)])
def volume(request, shared_clusters):
    cluster = shared_clusters()
    top = partitioned(cluster, request.param, "--protection", "Replica2")
    node = cluster.machines[-1]
    for name in "ab":
        (top / name).mkdir()
        node.request("partition split", f"/t/{name}")
    yield node, top.parent
    assert [row for row in node.request("fsck", check=False)["findings"] if row["severity"] == "error"] == []


@pytest.fixture
def mount(volume):
    """A function that adds a mount with the given options on the node that runs the commands."""
    mounts = Volume(volume[0].root, volume[0].data)
    yield lambda options: mounts.mount("-o", options, at=options)
    while mounts.mounts:
        mounts.unmount()


def _tree(volume, name):
    """Return a new partitioned directory with the partitions a, b and c, all in the root group."""
    node, root = volume
    (root / name).mkdir()
    node.request("partition enable", f"/{name}", "--yes")
    for partition in "abc":
        fill(root / name / partition, 3)
    return root / name


def _move(node, path, group):
    node.request("partition move", path, "--group", str(group))
    assert groups_of(node)[path] == group


def test_snapshots_follow_partitions_and_restore_across_groups(volume, mount):
    node, top = volume[0], _tree(volume, "s")
    first = digests(top)
    node.request("snapshot create", "first")
    mounted = mount("snapshot=first")
    durably(top / "a/f2", b"changed in the root group")
    _move(node, "/s/a", 1)
    _move(node, "/s/b", 2)
    second = digests(top)
    node.request("snapshot create", "second")
    durably(top / "a/sub/f1", b"changed in group 1")
    _move(node, "/s/a", 2)
    shutil.rmtree(top / "b")

    assert (digests(mounted / "s"), digests(mount("snapshot=second") / "s")) == (first, second)
    changes = node.request("snapshot diff", "first", "second")["changes"]
    assert [(row["path"], row["change"]) for row in changes] == [("/s/a/f2", "modified")]
    assert node.request("snapshot diff", "second")["changes_total"] == 6
    report = node.request("snapshot restore", "first", "/s", "--overwrite", "--yes")
    assert (report["files"], report["unchanged"], digests(top)) == (5, 4, first)
    used = series(node)["dwfs_volume_stored_bytes"]
    node.request("snapshot rm", "first", "second", "--yes")
    wait_until(lambda: series(node)["dwfs_volume_stored_bytes"] <= used - 4 * 300_000, "the space to return")


@pytest.mark.long
def test_the_access_rule_for_snapshots_spans_groups(volume, mount, remote_mount):  # noqa: F811
    node, top = volume[0], _tree(volume, "old")
    for name in "ab":
        (top / name / "sub/x").write_text("x")
    node.request("snapshot create", "old")
    _move(node, "/old/a", 1)
    _move(node, "/old/b", 2)
    (top / "b").rename(top / "b2")
    squashed = remote_mount(
        node.address, "--token", add_user(node.data, "old", 1001, "--role", "mount", "--squash").token
    ).path
    paths = [(mount("snapshot=old"), "old/a/sub/x")]
    paths += [(root / "old" / name, "sub/.snapshots/old/x") for root in (top.parent, squashed) for name in ("a", "b2")]
    assert all(reads(*path) for path in [*paths, (squashed, "old/a/sub/x")])
    (top / "a").rename(top / "a2")
    for name in "ab":
        (top / name).mkdir(0o700)
    assert not any(reads(*path) for path in paths[::2])
    node.request("snapshot rm", "old", "--yes")


def test_a_client_only_mount_uploads_the_data_for_another_group(volume, remote_mount):  # noqa: F811
    (node, root), content = volume, os.urandom(9 * MIB)
    remote = remote_mount(node.address, "--token", add_user(node.data, "uploader", 0, "--role", "mount").token)
    durably(remote.path / "t/a/uploaded", content)
    assert (root / "t/a/uploaded").read_bytes() == content
    wait_until(lambda: uploaded_bytes(node) >= len(content) // 2, "the node has counted the uploads")
    (root / "t/a/uploaded").unlink()


def test_a_squashed_token_needs_the_directories_above_a_partition(volume):
    node, top = volume[0], _tree(volume, "gate")
    (top / "a/f2").chmod(0o666)
    _move(node, "/gate/a", 1)
    for name, mode in (("closed", 0o700), ("open", 0o755)):
        top.chmod(mode)
        node.request("snapshot create", name)
    user, number = add_user(node.data, "gate", 1002, "--role", "mount", "--squash"), (top / "a/f2").stat().st_ino
    read, write = wire.Read(number, 0, 1), FileData(number, inline=((0, b"x"),), mtime=1)

    def connect(snapshot=None):
        root, client = (RawClient(node.address, user.token) for _ in range(2))
        stack.enter_context(root.socket)
        stack.enter_context(client.socket)
        client.call(wire.OpenGroup(1, 1, "raw:/mnt"))
        if snapshot:
            client.call(wire.OpenSnapshot(1, snapshot, root.call(wire.OpenSnapshot(1, snapshot, 0, NEWEST)).id, NEWEST))
        else:
            client.hello()
        return client

    with ExitStack() as stack:
        live, old = connect(), connect("open")
        assert isinstance(live.change(write), wire.Stored)
        assert live.call(read) == old.call(read) == wire.Bytes()
        assert error_of(connect("closed").call(read)) == errno.EACCES
        top.chmod(0o700)
        wait_until(lambda: error_of(live.change(write)) == errno.EPERM, "writes to be refused")
        wait_until(lambda: error_of(old.call(read)) == errno.EACCES, "the snapshot to close")
        assert error_of(live.call(read)) == errno.EACCES
        top.chmod(0o755)
        run("sync", top)
        assert live.call(read) == wire.Bytes()
        live.call(wire.Goodbye())
        (top / "a").rename(top / "renamed")
        node.request("snapshot create", "renamed")
        shutil.rmtree(top)
        assert connect("renamed").call(read) == old.call(read) == wire.Bytes()  # the first needs a search
        assert error_of(connect("closed").call(read)) == errno.EACCES
    node.request("snapshot rm", "open", "closed", "renamed", "--yes")


@pytest.mark.long
def test_the_trash_and_snapshot_directories_follow_partitions(volume):
    node, top = volume[0], _tree(volume, "u")
    before = digests(top)
    node.request("trash set", "--days", "1")
    node.request("snapshot create", "browsed")
    shutil.rmtree(top / "a/sub")
    _move(node, "/u/a", 1)
    _move(node, "/u/b", 2)
    assert (digests(top / ".snapshots/browsed"), digests(top / "b/.snapshots/browsed")) == (before, digests(top / "b"))
    node.request("snapshot rm", "browsed", "--yes")
    node.request("trash restore", "/u/a/sub")
    assert digests(top) == before
    (top.parent / "ordinary").mkdir()
    (top.parent / "ordinary").rename(top / "ordinary")
    durably(top / "ordinary/file", b"x")
    policies = {"/u": "None", "/u/a": None, "/u/b": "Replica2", "/u/ordinary/file": "Replica2"}
    for path in filter(policies.get, policies):
        node.request("protect", path, policies[path])
    node.request("quota set", "/u/a", "--bytes", "1G", "--inodes", "1")  # which it exceeds
    before, quotas = digests(top), node.request("quota ls")["quotas"]
    shutil.rmtree(top)
    assert [row["path"] for row in node.request("trash ls")["entries"]] == ["/u"]
    assert node.request("trash restore", "/u")["warnings"] == []
    assert {path: node.request("protect", path)["policy"] for path in policies} == policies
    assert node.request("quota ls")["quotas"] == quotas
    assert {path for path in groups_of(node) if path.startswith("/u/")} == {"/u/a", "/u/b", "/u/c"}
    node.request("quota rm", "/u/a")
    assert digests(top) == before
    node.request("trash set", "--days", "0")
    node.request("trash empty", "--yes")
    wait_until(lambda: not node.request("trash status")["inodes"], "all groups to be empty")


@pytest.mark.long
def test_a_snapshot_never_has_a_later_write_without_an_earlier_one(volume):
    (node, root), stop = volume, Event()
    (root / "t/c").mkdir()

    def write():
        for number in count():
            (root / "t" / "abc"[number % 3] / str(number)).write_bytes(b"x")
            if stop.wait(0.002):
                return

    node.request("snapshot create", "empty")
    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            names = [node.request("snapshot create")["name"] for _ in range(3)]
        finally:
            stop.set()
        writer.result()
    for name in names:
        changes = node.request("snapshot diff", "empty", name, "--limit", "100000")["changes"]
        numbers = sorted(int(row["path"].rpartition("/")[2]) for row in changes)
        assert numbers == list(range(len(numbers)))
    assert numbers
    node.request("snapshot rm", "empty", *names, "--yes")


def test_a_quota_counts_and_limits_all_groups_and_a_move_conserves_it(volume):
    node, top = volume[0], _tree(volume, "q")

    def usage():
        return [(row["path"], row["used_bytes"], row["used_inodes"]) for row in node.request("quota ls")["quotas"]]

    _move(node, "/q/a", 1)
    node.request("quota set", "/q/a/sub", "--bytes", "1G")
    assert "nested" in refusal(node, "quota set", "/q", "--bytes", "1G")
    node.request("quota rm", "/q/a/sub")
    report = node.request("quota set", "/q", "--bytes", "3000000")
    assert (report["used_bytes"], report["used_inodes"]) == (1_800_270, 15)
    assert "nested" in refusal(node, "quota set", "/q/a/sub", "--bytes", "1G")
    _move(node, "/q/b", 2)
    assert usage() == [("/q", 1_800_270, 15)]
    durably(top / "a/large", bytes(1_000_000))
    wait_until(
        lambda: os.statvfs(top / "b").f_bavail * os.statvfs(top / "b").f_frsize < 250_000, "the other group's usage"
    )
    for partition in "bc":
        with pytest.raises(OSError, match="quota"):
            durably(top / partition / "large", bytes(1_000_000))
    node.request("quota rm", "/q")
    durably(top / "b/large", bytes(1_000_000))


@pytest.mark.long
def test_seals_cover_all_groups_survive_moves_and_pin_their_paths(volume):
    node, top = volume[0], _tree(volume, "r")
    _move(node, "/r/a", 1)
    node.request("retention hold", "/r/a/f0", "--name", "case")
    for path in (top, top / "a"):
        with pytest.raises(PermissionError):
            path.rename(path.with_name("elsewhere"))
    assert node.request("retention hold", "/r", "--name", "case")["files"] == 8
    _move(node, "/r/a", 2)
    _move(node, "/r/b", 1)
    for partition in "abc":
        with pytest.raises(PermissionError):
            (top / partition / "sub/f1").unlink()
    for report in (node.request("retention show"), node.request("retention show", "/r")):
        assert (report["sealed_files"], [hold["inodes"] for hold in report["holds"]]) == (9, [16])
    assert [series(node)[f"dwfs_retention_{name}"] for name in ("sealed_files", "holds")] == [9, 1]
    assert node.request("retention release", "/r", "--name", "case", "--yes")["files"] == 9
    top.rename(top.with_name("released"))


@pytest.mark.long
def test_a_hold_fails_if_a_partition_leaves_while_it_waits_for_a_mount(clusters):
    cluster = clusters()
    top, node = partitioned(cluster), cluster.machines[0]
    fill(top / "a")
    node.unmount()
    node.mount()  # without leases, which would delay the split
    os.kill(node.mount_pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        try:
            holding = pool.submit(refusal, node, "retention hold", "/t", "--name", "case")
            time.sleep(0.5)
            node.request("partition split", "/t/a")
        finally:
            os.kill(node.mount_pid, signal.SIGCONT)
        assert "/t/a has changed groups" in holding.result()
    assert node.request("retention hold", "/t", "--name", "case")["files"] == 6


@pytest.mark.long
def test_a_period_ends_in_the_new_group_and_not_early(volume):
    node, top = volume[0], _tree(volume, "e")
    until = node.request("retention set", "/e/a", "--for", "8s", "--yes")["until"]
    _move(node, "/e/a", 1)
    wait_until(lambda: not node.request("retention show", "/e")["sealed_files"], "the period to end", 60)
    assert time.time() >= until
    shutil.rmtree(top / "a")


@pytest.mark.long
def test_a_protection_mode_reaches_the_partitions_that_inherit_it(volume):
    node, _ = volume[0], _tree(volume, "p")

    def modes():
        return [{row["protection"] for row in node.request("where", f"/p/{name}")["segments"]} for name in "abc"]

    default = modes()[0]
    _move(node, "/p/a", 1)
    _move(node, "/p/b", 2)
    node.request("protect", "/p/b", "None")
    assert node.request("protect", "/p", "None", "--dry-run")["estimate"]["files"] == 6
    node.request("protect", "/p", "None")
    wait_until(lambda: modes() == [{"None"}] * 3, "the conversion")
    node.request("protect", "/p", "--revert")
    wait_until(lambda: modes() == [default, {"None"}, default], "the reversal")


@pytest.mark.long
def test_counters_and_the_security_audit_include_other_groups(volume, mount):
    node, _ = volume
    mounted = mount("rw")
    before = node.request("statistics")["values"]["segments.bytes_written"]
    durably(mounted / "t/a/counted", os.urandom(2_000_000))
    assert node.request("statistics")["values"]["segments.bytes_written"] >= before + 2_000_000
    assert series(node)["dwfs_segment_written_bytes_total"] >= before + 2_000_000
    (sample,) = (
        row for row in node.request("security audit", check=False)["results"] if row["id"] == "shards-encrypted"
    )
    assert node.request("where", "/t/a/counted")["segments"][0]["segment"] in sample["evidence"]


@pytest.mark.long
def test_anomaly_detection_counts_the_deletions_of_other_groups(volume):
    node, root = volume

    def deletions():
        return next(row["observed"] for row in node.request("anomaly status")["series"] if row["series"] == "deletes")

    for number in range(300):
        durably(root / f"t/b/deleted{number}")
        (root / f"t/b/deleted{number}").unlink()
    wait_until(lambda: (deletions() or 0) >= 200, "the deletions to be counted", 40)
