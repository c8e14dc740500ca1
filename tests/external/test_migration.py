"""Online migration from disks to a bucket and back, and the reports and refusals of a bucket volume."""

import json
import os
import threading
from contextlib import closing, suppress

import pytest

from dwd.model.buckets import parse_s3_url
from dwd.system.net.s3 import S3Bucket
from tests.external.migrations import assert_clean, load, modes, on_disks, shards, verify, write
from tests.harness.external import keys_below, new_prefix
from tests.harness.idleness import wait_until_idle
from tests.mount.volume import durably, dwd, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def refusal(node, *arguments):
    return str(node.request(*arguments, check=False)["error"])


def kill_midway(volume, to):
    """Kill the daemon when some of the data has moved, then lift the rate limit."""
    wait_until(lambda: volume.request("status", check=False)["migration"], "the migration has begun")
    first = volume.request("status", check=False)["migration"]
    assert first["to"] == to
    wait_until(
        lambda: volume.request("status", check=False)["migration"]["bytes_left"] < first["bytes_left"], "data moves"
    )
    assert volume.request("heal status", check=False)["draining"]
    volume.wait_for_another_daemon(volume.kill_daemon())
    assert shards(volume)[1001]
    assert on_disks(volume)
    volume.request("heal set", "--rate", "0", check=False)


def wait_for_clean_fsck(volume):
    wait_until_idle(volume)
    volume.assert_fsck_clean()


def verify_remounted(volume, digests, in_snapshot):
    volume.unmount()
    verify(volume.mount("-o", "snapshot=before"), in_snapshot)
    volume.options = ()
    verify(volume.remount(), digests)


@pytest.mark.long
def test_migration_to_a_bucket_and_back_survives_load_and_kills(url, volumes):
    volume, digests = volumes(), {}
    root = volume.mount()
    (root / "copies").mkdir()
    volume.request("protect", "/copies", "Replica2")
    for name, size in (("big", 40 << 20), ("copies/f", 1 << 20), ("old", 1 << 20)):
        write(root, name, size, digests)
    run("cp", "--reflink=auto", root / "big", root / "clone")
    digests["clone"] = digests["big"]
    volume.request("snapshot create", "before")
    (root / "old").unlink()
    in_snapshot = dict(digests)
    del digests["old"]

    assert volume.request("brick add", url, "--dry-run")["bytes_to_move"] >= 42 << 20
    assert keys_below(url) == []
    volume.request("heal set", "--rate", "16M")
    with load(root, digests):
        assert volume.request("brick add", url)["id"] == 1001
        kill_midway(volume, "bucket")
        wait_until(lambda: not on_disks(volume), "the disks are empty")
    wait_for_clean_fsck(volume)
    assert not list(volume.data.glob("bricks/*/shards/*/*"))
    for number in range(1, 7):
        volume.request("brick remove", str(number))
    assert modes(volume, "/") == {"bucket"}
    assert_clean(volume)
    verify_remounted(volume, digests, in_snapshot)

    for number in range(6):
        volume.request("brick add", str(volume.root / f"disk{number}"))
    write(root, "copies/new", 1 << 20, digests)
    assert not on_disks(volume)
    volume.request("heal set", "--rate", "16M")
    with load(root, digests):
        volume.request("brick drain", "1001")
        kill_midway(volume, "disks")
        volume.request("brick drain", "1001", "--wait")
    wait_for_clean_fsck(volume)
    assert keys_below(url, "shards/") == []
    volume.request("brick remove", "1001")
    assert (modes(volume, "/big"), modes(volume, "/copies")) == ({"4+2"}, {"Replica2"})
    big, clone = (volume.request("where", path)["segments"] for path in ("/big", "/clone"))
    assert {row["segment"] for row in big} == {row["segment"] for row in clone}
    assert volume.request("status")["space"]["total"] < 1 << 50
    verify_remounted(volume, digests, in_snapshot)


def test_a_bucket_volume_refuses_disk_commands_and_a_drain_can_be_canceled(url, volumes):
    volume, digests = volumes(), {}
    root = volume.mount("--brick", url)
    write(root, "f", 5 << 20, digests)
    assert_clean(volume)
    assert os.statvfs(root).f_blocks * os.statvfs(root).f_frsize == 1 << 50
    assert "provided by the bucket" in dwd("status", "--data", volume.data).stdout
    assert volume.request("what-if lose", "1001", check=False)["exposed"][0]["fate"] == "unreadable"
    for arguments, text in {
        ("brick add", url): "already brick 1001",
        ("brick add", new_prefix()): "only one bucket",
        ("brick add", new_prefix(), "--weight", "2"): "no weight",
        ("brick add", "s3://user:secret@bucket/prefix"): "must not contain credentials",
        ("brick weigh", "1001", "2"): "no weight",
        ("brick replace", "1001", str(volume.root / "new")): "cannot be replaced",
        ("brick replace", "1001", url): "only by a directory",
        ("brick drain", "1001"): "no other brick is writable",
        ("protect", "/", "Replica2"): "do not apply",
    }.items():
        assert text in refusal(volume, *arguments)
    restore = dwd("backup", "restore", volume.root, "--data", volume.root / "copy", "--brick", url, check=False)
    assert "restored to directories" in restore.stderr

    for number in range(2):
        volume.request("brick add", str(volume.root / f"disk{number}"))
    assert "would be stored as Replica2" in refusal(volume, "brick drain", "1001")
    volume.request("brick drain", "1001", "--force", "--yes", "--wait", check=False)
    assert modes(volume, "/f") == {"Replica2"}
    write(root, "g", 5 << 20, digests)
    volume.request("heal set", "--rate", "4M", check=False)  # so that healing counts a segment before it has moved
    volume.request("brick drain", "1001", "--cancel")
    wait_until(lambda: not on_disks(volume), "the disks are empty")
    assert_clean(volume)
    verify(root, digests)
    wait_for_clean_fsck(volume)


@pytest.mark.long
def test_an_unreadable_segment_is_reported_and_blocks_nothing(url, volumes):
    volume, digests = volumes(), {}
    root = volume.mount("--bricks", "1", "--protection", "None")
    write(root, "lost", 1 << 20, {})
    write(root, "kept", 1 << 20, digests)
    (row,) = volume.request("where", "/lost")["segments"]
    (shard,) = volume.data.glob(f"bricks/*/shards/*/{row['segment']}.0")
    shard.write_bytes(bytes(shard.stat().st_size))
    volume.request("brick add", url)
    wait_until(lambda: "DWFS_MIGRATION_STALLED" in str(volume.request("health", check=False)), "health reports it")
    wait_until(lambda: shards(volume) == {1: 1, 1001: 1}, "the readable segment has moved")
    assert "holds 1 shards" in refusal(volume, "brick remove", "1")
    series = {row["metric"]: row["value"] for row in volume.request("metrics show")["series"]}
    assert series["dwfs_migration_left_bytes"] == 1 << 20
    verify(root, digests)


@pytest.mark.long
def test_no_disk_is_used_during_an_outage(url, volumes):
    volume, digests = volumes(), {}
    volume.announce("1001|bucket")
    root = volume.mount()
    write(root, "f", 1 << 20, digests)
    volume.request("brick add", url)
    wait_until(lambda: not on_disks(volume), "the disks are empty")

    def write_if_possible():
        with suppress(OSError):
            durably(root / "during", os.urandom(1 << 20))

    name, prefix = parse_s3_url(url)
    with closing(S3Bucket(name)) as bucket:
        superblock = bucket.get(prefix + "superblock", 1 << 20)
        bucket.delete([prefix + "superblock"])
        wait_until(lambda: volume.request("brick ls")["bricks"][-1]["state"] != "online", "the bucket is offline")
        writer = threading.Thread(target=write_if_possible)
        writer.start()
        writer.join(2)
        assert not list(volume.data.glob("bricks/*/shards/*/*"))
        bucket.put(prefix + "superblock", superblock)
    writer.join()
    wait_until(lambda: volume.request("brick ls")["bricks"][-1]["state"] == "online", "the bucket is back")
    assert volume.request("brick ls")["bricks"][-1]["standing"] == "active"
    verify(root, digests)


@pytest.mark.long
def test_an_unusable_prefix_is_refused(url, volumes):
    volume, other = volumes(), volumes()
    volume.mount()
    other.mount("--brick", url)
    assert "specify a new prefix" in refusal(volume, "brick add", url)
    assert "no-such-bucket" in refusal(volume, "brick add", "s3://no-such-bucket/prefix")
    assert 1001 not in shards(volume)


@pytest.mark.long
def test_drills_and_upgrade_checks_run(url, volumes):
    volume = volumes()
    write(volume.mount("--brick", url), "f", 1 << 20, {})
    drill = dwd("drill", "run", "brick", "--data", volume.data, "--json", check=False)
    assert "whose redundancy this drill does not test" in drill.stdout, drill
    report = json.loads(drill.stdout)
    assert (report["problems"], report["writes_lost"]) == ([], 0), report
    assert volume.request("upgrade preflight")["state"] == "ready"
    assert (
        json.loads(dwd("drill", "run", "site", "--data", volume.data, "--json", check=False).stdout)["problems"] == []
    )
