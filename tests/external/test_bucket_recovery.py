"""`dwd recover` from the checkpoints in a bucket."""

import os
import shutil
import signal
import time
from contextlib import closing

import pytest

from dwd.model.buckets import parse_s3_url
from dwd.system.net.s3 import S3Bucket
from tests.encryption.plaintext import new_key
from tests.external.buckets import checkpoint, seals
from tests.external.databases import kill_and_unmount, save
from tests.harness.external import keys_below
from tests.harness.large_stores import enlarge
from tests.mount.volume import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_an_empty_machine_recovers_the_volume_as_of_its_checkpoint(url, volumes):
    lost, new = volumes(), volumes()
    files = {"small": b"inline", "large": os.urandom(9 << 20), "deleted later": os.urandom(9 << 20)}
    lost.mount("--brick", url)
    for name, data in files.items():
        save(lost.path / name, data)
    checkpoint(lost, url)
    taken = time.time()
    (lost.path / "deleted later").unlink()
    save(lost.path / "too late", os.urandom(1 << 20))
    time.sleep(3)  # garbage collection would have deleted its objects by now
    os.kill(lost.pid, signal.SIGSTOP)
    lost.kill_daemon()
    kill_and_unmount(lost)
    shutil.rmtree(lost.data)

    assert "dwd recover" in new.request("serve", "--brick", url, check=False)["error"]["message"]
    before = keys_below(url)
    assert new.request("recover", "--brick", url, "--dry-run")["shards_set_aside"] == 1
    assert (keys_below(url), new.data.exists()) == (before, False)
    report = new.request("recover", "--brick", url, "--yes")
    assert (report["outcome"], report["damaged_files_total"]) == ("recovered", 0)
    assert url in report["source"]
    assert taken - 30 < report["state_time"] <= taken
    assert 2 <= report["age_s"] <= time.time() - report["state_time"] + 1
    assert len(keys_below(url, "unreferenced/")) == 1
    assert {path.name: path.read_bytes() for path in new.mount().iterdir()} == files
    save(new.path / "after", os.urandom(1 << 20))
    new.assert_fsck_clean()


@pytest.mark.long
def test_garbage_is_collected_once_no_checkpoint_needs_it(url, volumes):
    volume = volumes()
    save(volume.mount("--brick", url) / "f", os.urandom(1 << 20))
    checkpoint(volume, url)
    (volume.path / "f").unlink()

    def is_empty():
        volume.request("schedule run", "checkpoint")
        return not keys_below(url, "shards/")

    wait_until(is_empty, "the objects are deleted")


@pytest.mark.long
def test_recovery_skips_a_damaged_checkpoint_and_fences_the_old_daemon(url, volumes):
    old, new = volumes(), volumes()
    old.announce("brick|taken over|checkpoint|bucket")
    save(old.mount("--brick", url) / "first", os.urandom(1 << 20))
    checkpoint(old, url)
    save(old.path / "second", b"2")
    checkpoint(old, url)
    old.unmount()
    os.kill(paused := old.daemon(), signal.SIGSTOP)
    try:
        name, prefix = parse_s3_url(url)
        with closing(S3Bucket(name)) as bucket:
            bucket.put(prefix + seals(url)[-1].replace("seal", "00000000"), b"damaged")
        report = new.request("recover", "--brick", url, "--yes")
        assert any("damaged" in warning for warning in report["warnings"])
        save(new.mount() / "third", data := os.urandom(1 << 20))
    finally:
        os.kill(paused, signal.SIGCONT)
    wait_until(lambda: old.request("brick ls")["bricks"][0]["state"] == "other-volume", "the old daemon is fenced", 90)
    assert (new.remount() / "third").read_bytes() == data
    assert (new.path / "first").stat().st_size == 1 << 20
    new.assert_fsck_clean()


def lose_metadata(volume):
    """Kill the daemon, and delete everything in its data directory but the bricks."""
    os.kill(volume.pid, signal.SIGSTOP)
    volume.kill_daemon()
    kill_and_unmount(volume)
    for path in (volume.data / "wal", volume.data / "store"):
        shutil.rmtree(path)


def shards_by_brick(volume):
    return {row["id"]: row["shards"] for row in volume.request("brick ls")["bricks"] if row["shards"]}


@pytest.mark.long
def test_recovery_finds_data_that_has_migrated_since_the_checkpoint(url, volumes):
    volume, data = volumes(), os.urandom(20 << 20)
    save(volume.mount() / "f", data)
    for command, bricks in ((("brick add", url), {1001}), (("brick drain", 1001), set(range(1, 7)))):
        volume.request("heal set", "--rate", "8M", check=False)
        volume.request(*command)
        before = sorted(volume.data.glob("bricks/*/checkpoints/*.checkpoint"))
        volume.request("schedule run", "checkpoint")
        wait_until(
            lambda old=before: sorted(volume.data.glob("bricks/*/checkpoints/*.checkpoint")) != old,
            "a checkpoint is taken",
        )
        assert shards_by_brick(volume).keys() != bricks
        wait_until(lambda goal=bricks: shards_by_brick(volume).keys() == goal, "the data has moved", 60)
        wait_until(lambda: bool(keys_below(url, "shards/")) != any(volume.data.glob("bricks/*/shards/*/*")), "one copy")
        lose_metadata(volume)
        assert volume.request("recover", "--yes")["damaged_files_total"] == 0
        assert (volume.mount() / "f").read_bytes() == data
        assert shards_by_brick(volume).keys() == bricks


def test_a_large_store_is_uploaded_and_recovered_as_increments(url, volumes):
    lost, new = volumes(), volumes()
    lost.mount("--brick", url)
    lost.unmount()
    lost.stop_daemon()
    enlarge(lost.data)
    lost.mount()
    for name in "abcde":
        save(lost.path / name, name.encode())
        checkpoint(lost, url)
    lost.unmount()
    lost.stop_daemon()
    name, prefix = parse_s3_url(url)
    with closing(S3Bucket(name)) as bucket:
        sizes = [sum(found.size for found in bucket.list(prefix + seal.removesuffix("seal"))) for seal in seals(url)]
    assert (len(sizes), max(sizes) < 50_000) == (2, True)
    assert new.request("recover", "--brick", url, "--yes")["outcome"] == "recovered"
    assert sorted(path.read_text() for path in new.mount().iterdir()) == list("abcde")


def test_a_bucket_is_filled_from_an_encrypted_backup_in_another_prefix(url, volumes, tmp_path):
    old, new, data, target = volumes(), volumes(), os.urandom(9 << 20), f"{url}-backups"
    key = ("--key-file", str(new_key(tmp_path / "key")))
    save(old.mount() / "file", data)
    old.request("backup create", target, *key)
    refused = new.request("backup restore", target, "--metadata-only", "--compression", "zstd", *key, check=False)
    assert "omit --compression" in refused["error"]["message"]
    new.request("backup restore", target, "--metadata-only", *key)
    new.announce("segment")
    new.mount()
    new.request("brick add", url)
    assert new.request("backup fill", target, check=False)["error"]["code"] == "wrong-key"
    assert new.request("backup fill", target, *key)["filled_segments"] == len(keys_below(url, "shards/")) > 0
    assert not list(new.data.glob("bricks/*/shards/*/*"))
    assert (new.path / "file").read_bytes() == data
    new.assert_fsck_clean()
