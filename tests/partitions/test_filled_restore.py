"""A volume is restored without its data, grows into a cluster, and is then filled from the backup."""

import os
from itertools import count
from pathlib import Path

import pytest

from dwd.cli import backup_fill
from tests.encryption.plaintext import new_key
from tests.mount.volume import durably, dwd, wait_until
from tests.partitions.restoring import wait_for_replicas
from tests.partitions.volumes import digests, fill, partitioned
from tests.recovery.commands import command


def _shards(*directories: Path) -> int:
    return sum(len(list(directory.glob("**/shards/*/*"))) for directory in directories)


def _back_up(old, target, key):
    top, source = partitioned(old, 1, *key, "--compression", "zstd"), old.machines[0]
    source.request("trash set", "--days", "7")
    for name in "ab":
        fill(top / name, 12)
    source.request("partition split", "/t/a")
    source.request("retention hold", "/t/b", "--name", "case", "--reason", "test")
    durably(top / "a/saved", os.urandom(9 << 20))
    source.request("snapshot create", "before")
    durably(top / "a/saved", b"overwritten")
    expected = digests(top)
    durably(top / "a/doomed", os.urandom(300_000))
    (top / "a/f2").unlink()
    source.request("backup create", str(target))
    source.unmount()
    source.stop()
    return expected


def test_an_encrypted_volume_with_groups_fills_three_nodes_despite_interruptions(clusters, tmp_path, monkeypatch):
    old, new, target = clusters(), clusters(), tmp_path / "target"
    key = ("--key-file", str(new_key(tmp_path / "key")))
    expected = _back_up(old, target, key)
    first = new.machine()
    options = ("--data", first.data, "--brick", first.bricks[0], "--protection", "2+1", *key)
    dwd("backup", "restore", target, "--metadata-only", *options)
    first.serve()
    with pytest.raises(OSError, match="Input/output"):
        (first.mount() / "t/b/f2").read_bytes()
    with monkeypatch.context() as patch:
        patch.setattr(backup_fill, "_ATTEMPTS", 2)
        assert "cannot hold 2+1" in command("backup", "fill", target, "--data", first.data)["error"]["message"]
    assert _shards(new.root) == 0
    for machine in (new.machine(), new.machine()):
        machine.join(first.request("token create", "--listen", first.address)["token"], *key)
        machine.serve()
    wait_for_replicas(first, 3)
    for words in ("fsck", "where /t/b/f2", "scrub start --wait", "brick ls", "what-if lose 1", "health detail"):
        assert "error" not in command(*words.split(), "--data", first.data), words

    os.truncate(first.path / "t/a/doomed", 0)  # frees a segment that has no shards
    (first.path / "t/a/doomed").unlink()
    third, largest = new.machines[2], max(target.glob("objects/*/*"), key=lambda path: path.stat().st_size)
    largest.rename(tmp_path / "away")
    store, started = backup_fill._Fill._store, count()

    def store_or_kill_the_leaders(run, objects):
        if next(started) == 6:  # five other calls are in progress
            first.kill()
            first.serve()
        return store(run, objects)

    monkeypatch.setattr(backup_fill._Fill, "_store", store_or_kill_the_leaders)
    partial = command("backup", "fill", target, "--data", third.data)
    assert next(started) > 6
    assert partial["problems"] == [f"{largest.relative_to(target)} is missing"]
    (tmp_path / "away").rename(largest)
    rest = command("backup", "fill", target, "--data", third.data)
    assert (rest["filled_segments"], rest["skipped_segments"], rest["problems"]) == (
        1,
        partial["filled_segments"] + 1,
        [],
    )
    assert command("backup", "fill", target, "--data", third.data)["error"]["code"] == "nothing-to-do"

    first.request("trash restore", "/t/a/f2")
    assert digests(first.path / "t") == expected
    assert {row["code"] for row in first.request("fsck", check=False)["findings"]} <= {"stray-shard"}
    assert all(_shards(*machine.bricks) > partial["filled_segments"] for machine in new.machines)
    wait_until(lambda: "DWFS_SEGMENTS_LOST" not in first.health_codes(), "no segment counts as lost")
