"""Admin commands and statfs cover every group. On this volume, all erasure-coded data is outside the root group."""

import errno
import fcntl
import hashlib
import os
import signal
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import attrs
import pytest

from dwd.cli.admin_client import AdminConnection
from dwd.codec.frame import FrameReader, encode_header
from dwd.model.combinations import Combination
from dwd.statemachine.schema.partition_commands import (
    CancelExport,
    DrainPartition,
    FreezePartition,
    PartitionOperation,
)
from dwd.system.host.data_dir import GROUP_ADMIN_SOCKET, GROUP_CONTROL_SOCKET, group_directory
from dwd.system.host.unix_socket import connect
from dwd.wire import group_messages
from dwd.wire.admin.protection import HEAL_STATUS, HealReport, HealStatusRequest
from tests.browser.chromium import open_browser
from tests.browser.page import login_url, violations, visit
from tests.cluster.disks import SmallDisk, can_make_disks
from tests.cluster.machines import Cluster, Machine
from tests.mount.volume import durably, wait_until
from tests.partitions.operators import refusal, series, shard_files
from tests.partitions.volumes import digests, fill, group_pid, partitioned
from tests.regions.sites import admit_offline_region

_FILES = 12  # of /t/a and /t/b; four of them are empty
_DATA = 8 * 300_000


@attrs.frozen
class Volume:
    """One node. /t/a and /t/b are in group 1, and /t/c, which is empty, is in the root group."""

    node: Machine
    top: Path
    sums: dict[str, str]

    def held(self) -> dict[int, int]:
        """Return the shards on each brick according to `dwd brick ls`."""
        return {row["id"]: row["shards"] for row in self.node.request("brick ls")["bricks"]}


def _volume(cluster: Cluster, *options: str) -> Volume:
    top, node = partitioned(cluster, 1, *options), cluster.machines[0]
    for name in "ab":
        fill(top / name)
        for small in ("f0", "sub/f3"):  # inline data would be packed into new segments at any time
            os.truncate(top / name / small, 0)
    (top / "c").mkdir()
    node.request("partition split", "/t/a")
    node.request("partition move", "/t/b", "--group", "1")
    return Volume(node, top, digests(top))


@pytest.fixture(scope="module")
def closed_port() -> Iterator[int]:
    """A reserved port of this host that refuses connections, in place of services that must not be contacted."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield reserved.getsockname()[1]


@pytest.fixture(scope="module")
def volume(shared_clusters: Callable[[], Cluster], closed_port: int) -> Volume:
    """The shared volume."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{closed_port}")
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            patch.setenv(name, "dummy")
        return _volume(shared_clusters(), "--protection", "Replica2")


@pytest.mark.long
def test_totals_include_every_group(volume: Volume) -> None:
    node, inodes = volume.node, 1 + 1 + 3 + 2 + _FILES
    status, top, gauges = node.request("status"), node.request("top", "--once"), series(node)
    assert (status["inodes"], status["space"]["used"]) == (inodes, _DATA)
    assert status["segments"]["live"] > 0
    assert (top["inodes"], top["space"]["used"]) == (inodes, _DATA)
    assert (gauges["dwfs_volume_inodes"], gauges["dwfs_volume_used_bytes"]) == (inodes, _DATA)
    assert [row["partitions"] for row in top["partitions"]["groups"]] == [1, 2]
    wait_until(lambda: (found := os.statvfs(volume.top)).f_files - found.f_ffree == inodes, "df counts all inodes")
    found = os.statvfs(volume.top)
    assert (found.f_blocks - found.f_bfree) * found.f_frsize >= _DATA - found.f_frsize
    for number, brick in enumerate(node.bricks, 1):  # a truncated file can leave a segment that awaits deletion
        assert 0 < volume.held()[number] <= len(shard_files(brick))


@pytest.mark.long
def test_a_brick_with_only_another_groups_shards_is_in_use(volume: Volume) -> None:
    node, shards = volume.node, volume.held()[1]
    assert f"holds {shards} shards" in refusal(node, "brick remove", "1")
    assert f"holds {shards} shards" in refusal(node, "brick replace", "1", str(node.root / "spare"))
    assert "cannot be drained" in refusal(node, "brick drain", "1")
    assert node.request("brick add", str(node.root / "spare"), "--dry-run")["bytes_to_move"] > 0
    (exposed,) = node.request("what-if lose", "1", "2")["exposed"]
    assert (exposed["fate"], exposed["files"]) == ("unreadable", 8)
    assert {"/t/a/f2", "/t/b/sub/f1"} <= set(exposed["some"])


def _live_shard(brick: Path) -> Path:
    """Return the largest shard. A small one may hold only a truncated file, and scrub skips dead segments."""
    sizes = {}
    for path in shard_files(brick):
        with suppress(FileNotFoundError):  # it has just been collected
            sizes[path] = path.stat().st_size
    return max(sizes, key=sizes.__getitem__)


def _damage(path: Path) -> None:
    with path.open("r+b") as shard:
        shard.seek(-100, os.SEEK_END)
        shard.write(bytes(50))


@pytest.mark.long
def test_fsck_and_scrub_find_and_repair_damage_in_another_group(volume: Volume) -> None:
    node = volume.node
    clean = node.request("fsck")
    assert (clean["inodes"], clean["shards"]) == (node.request("status")["inodes"], sum(volume.held().values()))
    _damage(_live_shard(node.bricks[0]))
    assert node.request("fsck", "--metadata-only")["findings_total"] == 0
    assert node.request("scrub start", "--wait", check=False)["damaged"] == 1
    wait_until(lambda: node.request("heal status")["mended"] == 1, "the shard is rewritten")
    assert node.request("scrub status", check=False)["bytes_read"] >= 8 * 300_000
    _damage(_live_shard(node.bricks[1]))
    (finding,) = node.request("fsck", check=False)["findings"]
    assert finding["subject"].endswith(("(/t/a, group 1)", "(/t/b, group 1)"))
    node.request("scrub start", "--wait", check=False)
    wait_until(lambda: node.request("fsck", check=False)["findings_total"] == 0, "the shard is rebuilt")


@pytest.mark.long
def test_path_commands_are_routed_to_the_group_of_the_path(volume: Volume) -> None:
    node = volume.node
    assert [node.request("where", path)["files"] for path in ("/", "/t/a", "/t/b/sub/f1", "/t/c")] == [_FILES, 6, 1, 0]
    assert node.request("where", "/t")["size"] == _DATA
    assert "'/t/a/none': no such file" in refusal(node, "where", "/t/a/none")

    assert node.request("read-level", "/t", "local")["changed"] == 1 + 3 + 2 + _FILES
    assert node.request("read-level", "/t/b/sub/f1") == {
        "path": "/t/b/sub/f1",
        "level": "local",
        "inherited": False,
        "changed": 0,
    }
    node.request("read-level", "/t", "default")
    assert node.request("read-level", "/t/b/sub/f1")["inherited"]

    assert node.request("quota set", "/t/a/sub", "--bytes", "1G")["path"] == "/t/a/sub"
    node.request("quota set", "/t/c", "--inodes", "9")
    assert [(row["path"], row["used_inodes"]) for row in node.request("quota ls")["quotas"]] == [
        ("/t/a/sub", 3),
        ("/t/c", 0),
    ]
    assert "/t/a overlaps the quota of /t/a/sub" in refusal(node, "quota set", "/t/a", "--bytes", "1G")
    assert [node.request("quota rm", path)["removed"] for path in ("/t/a/sub", "/t/c")] == ["/t/a/sub", "/t/c"]

    for mode in ("None", "Replica2"):
        assert node.request("protect", "/t/a/sub", mode)["path"] == "/t/a/sub"
        wait_until(lambda: node.request("protect", "/t/a/sub")["conversion"] is None, "the conversion ends")
        assert {row["protection"] for row in node.request("where", "/t/a/sub")["segments"]} == {mode}
    assert digests(volume.top) == volume.sums


@pytest.mark.long
def test_locks_of_every_group_are_listed(volume: Volume) -> None:
    with (volume.top / "a/f0").open("rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert [row["inode"] for row in volume.node.request("lock ls")["locks"]] == [os.fstat(held.fileno()).st_ino]
        assert volume.node.request("top", "--once")["file_locks"] == 1


@pytest.mark.long
def test_the_groups_of_a_node_share_its_background_limit(volume: Volume) -> None:
    report = volume.node.request("heal set", "--rate", "100000000")
    assert report["rate_most"] == 100_000_000
    wait_until(lambda: volume.node.request("what-if lose", "1")["rate"] == 50_000_000, "the daemon has half")

    def rate_of_group() -> int | None:
        directory = group_directory(volume.node.data, 1)
        with connect(directory, GROUP_ADMIN_SOCKET, 10) as connected:
            reply = AdminConnection(directory, connected).call(HEAL_STATUS, HealStatusRequest(), lambda _: None)
        assert isinstance(reply, HealReport), reply
        return reply.rate

    wait_until(lambda: rate_of_group() == 50_000_000, "the group has the other half")
    volume.node.request("heal set", "--rate", "0")


@pytest.mark.long
def test_regions_prevent_partitions(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    cluster.begin(1)
    node = cluster.machines[0]
    admit_offline_region(node.request("region token create")["token"])
    assert Combination.PARTITIONS_REGIONS.message in refusal(node, "partition enable", "/", "--yes")


def _apply(node: Machine, operation: PartitionOperation) -> None:
    """Log one step of a move in group 1, as the root group would."""
    body = group_messages.encode_group(group_messages.Apply(operation))
    reader = FrameReader(body_max=group_messages.GROUP_BODY_BYTES_MAX, payload_max=0)
    with connect(group_directory(node.data, 1), GROUP_CONTROL_SOCKET, 10) as control:
        control.sendall(encode_header(1, len(body), 0) + body)
        (frame,) = reader.received(control.recv_into(reader.space()))
    reply = group_messages.decode_group_reply(frame.body)
    assert isinstance(reply, group_messages.Applied), reply


@contextmanager
def _frozen(node: Machine, path: str) -> Iterator[None]:
    partition = next(row["id"] for row in node.request("partition ls")["partitions"] if row["path"] == path)
    node.unmount()
    _apply(node, DrainPartition(partition, 1 << 40))
    _apply(node, FreezePartition(partition, 1 << 40))
    yield
    _apply(node, CancelExport(partition, 1 << 40, thaw=True))
    node.mount()


@pytest.mark.long
def test_a_frozen_partition_or_unresponsive_group_is_not_treated_as_empty(clusters: Callable[[], Cluster]) -> None:
    volume = _volume(clusters(), "--protection", "Replica2")
    node, before = volume.node, volume.node.request("status")
    with _frozen(node, "/t/a"):
        assert "frozen" in refusal(node, "brick remove", "1", "--force", "--dry-run")
        report = node.request("fsck", check=False)  # the map has no such move
        assert [(finding["code"], finding["subject"]) for finding in report["findings"]] == [
            ("partition-mismatch", "partition /t/a")
        ]
    pid = group_pid(node, 1)
    os.kill(pid, signal.SIGSTOP)
    try:
        assert os.statvfs(volume.top).f_blocks
        assert "group 1 is unavailable" in refusal(node, "brick remove", "1", "--force", "--dry-run")
        assert "group 1 is unavailable" in node.request("brick ls")["warning"]
        status = node.request("status", check=False)
        assert (status["state"], status["inodes"]) == ("degraded", before["inodes"])
        assert any("group 1 is unavailable" in text for text in status["problems"])
        assert [finding["code"] for finding in node.request("fsck", check=False)["findings"]] == ["group-unavailable"]
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.long
def test_a_partition_inherits_its_protection_across_groups(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    top, node = partitioned(cluster, 1, "--protection", "None"), cluster.machines[0]
    node.request("protect", "/t", "Replica2")
    sums = fill(top / "a")
    wait_until(lambda: node.request("protect", "/t")["conversion"] is None, "the conversion ends")
    node.request("partition split", "/t/a")
    assert node.request("protect", "/t/a", "None")["protection"] == "None"
    assert node.request("protect", "/t/a", "default")["protection"] == "Replica2"
    (top.parent / "other").mkdir()
    top.rename(top.parent / "other/t")  # converts what the root group has below it
    wait_until(lambda: node.request("protect", "/other/t/a/f2", check=False).get("path"), "the new path is known")
    assert digests(top.parent / "other/t/a") == sums
    assert node.request("fsck")["findings_total"] == 0


def _write_until_full(directory: Path) -> dict[str, str]:
    """Return the checksums of the files whose fsync succeeded."""
    sums: dict[str, str] = {}
    while True:
        name, data = f"f{len(sums)}", os.urandom(2 << 20)
        try:
            durably(directory / name, data)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            (directory / name).unlink(missing_ok=True)
            return sums
        sums[name] = hashlib.sha256(data).hexdigest()


@pytest.mark.long
@pytest.mark.skipif(not can_make_disks(), reason="needs loop devices")
def test_groups_that_fill_one_disk_get_enospc_and_recover(clusters: Callable[[], Cluster]) -> None:
    cluster = clusters()
    node = cluster.machine()
    node.disk = SmallDisk(cluster.root / "disk")
    node.disk.begin(600)
    node.init("--protection", "Replica2")
    node.serve()
    top = node.mount() / "t"
    top.mkdir()
    node.request("partition enable", "/t", "--yes")
    directories = [top / name for name in "abc"]
    for directory in directories:
        directory.mkdir()
    for name in "ab":
        node.request("partition split", f"/t/{name}")
    with ThreadPoolExecutor() as pool:
        written = list(pool.map(_write_until_full, directories))
    assert all(written)
    assert list(map(digests, directories)) == written
    assert node.request("status", check=False)["space"]["used"] == sum(map(len, written)) * (2 << 20)
    for name in written[0]:
        (top / "a" / name).unlink()
    wait_until(lambda: os.statvfs(top).f_bavail * os.statvfs(top).f_frsize > 10 << 20, "the space is free", 60)
    durably(top / "b/more", bytes(2 << 20))
    assert node.request("fsck")["findings_total"] == 0


@pytest.mark.long
def test_bricks_are_drained_and_replaced_in_every_group(clusters: Callable[[], Cluster], closed_port: int) -> None:
    volume = _volume(clusters(), "--protection", "Replica2")
    node = volume.node
    node.request("brick add", str(node.root / "third"))
    assert node.request("brick drain", "1", "--wait")["shards"] > 0
    node.request("brick remove", "1")
    shards = node.request("status")["segments"]["live"]
    assert volume.held() == {2: shards, 3: shards}
    node.request("brick replace", "2", str(node.root / "fourth"), "--force", "--yes", "--wait")
    assert len(shard_files(node.root / "fourth")) == shards
    volume.sums.update({f"a/new/{name}": digest for name, digest in fill(volume.top / "a/new").items()})
    node.unmount()
    node.stop()
    report: dict[str, Any] = node.request("fsck")  # offline
    # The brick may also have the shard of a background write that the stop interrupted.
    assert 2 * len(shard_files(node.root / "fourth")) >= report["shards"] > 2 * shards
    assert Combination.POSTGRESQL_PARTITIONS.message in refusal(
        node, "serve", "--metadata", f"postgresql://127.0.0.1:{closed_port}/none"
    )
    node.serve()
    node.mount()
    assert digests(volume.top) == volume.sums


@pytest.mark.long
def test_the_dashboard_shows_groups_and_partitions(volume: Volume, tmp_path: Path) -> None:
    with open_browser(tmp_path / "profile") as browser:
        browser.emulate(1280, 2200, "light")
        browser.open(login_url(volume.node.data))
        visit(browser, "storage")
        browser.wait("document.querySelectorAll('#groups tbody tr').length === 2")
        assert "0 (root)" in browser.text("#groups")
        assert "/t/b" in browser.text("#partitions")
        browser.screenshot(tmp_path / "groups.png")
        assert violations(browser) == []
        assert browser.messages == []
