"""One encrypted node, with real mounts."""

import json
import os
import random
import shutil
import threading
from pathlib import Path

import attrs
import pytest

from dwd.codec.blocks import block_checksums
from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header, encode_shard_header
from tests.encryption.plaintext import MARKER, assert_files, fingerprint, holds_marker, leaks, write_marked_files
from tests.mount.volume import durably, dwd, dwfs, wait_until
from tests.mount.warmup import check_warmup

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def refusal(done):
    assert done.returncode, done.stdout
    error = json.loads(done.stdout)["error"]
    return f"[{error['code']}] {error['message']}"


def serve(data, *options):
    return dwd("serve", "--background", "--json", "--data", data, *options, check=False)


def stop(volume):
    volume.unmount()
    volume.stop_daemon()


def test_no_name_or_content_is_stored_in_plaintext(volumes, key, tmp_path):
    volume, cache = volumes(), tmp_path / "cache"
    top = volume.mount("--key-file", key, "--metadata-mirrors", "2", "--cache-dir", cache, "--cache-memory", "0")
    files = write_marked_files(top)
    volume.request("snapshot create", "first")
    volume.request("quota set", top / next(iter(files)).partition("/")[0], "--bytes", "1M")
    volume.request("backup create", tmp_path / "backups")
    volume.request("backup export", tmp_path / "backups", tmp_path / "export")
    assert leaks(volume.data, tmp_path) == []

    volume.wait_for_another_daemon(volume.kill_daemon())
    assert_files(volume.remount(), files)
    (cached,) = cache.iterdir()
    wait_until(lambda: cached.stat().st_blocks * 512 > 5_000_000, "the disk cache is filled")
    assert not holds_marker(cached.read_bytes())
    volume.assert_fsck_clean()
    assert volume.request("key status")["encrypted"]
    stop(volume)
    assert list(volume.data.glob("bricks/*/checkpoints/*"))
    assert list(volume.data.glob("bricks/*/metadata/wal/*"))
    assert leaks(volume.data) == []


@pytest.mark.long
def test_the_search_finds_plaintext_in_an_unencrypted_volume(volumes, key, tmp_path):
    """The same volume refuses a key, and a restore converts it."""
    volume, restored = volumes(), volumes()
    files = write_marked_files(volume.mount())
    volume.request("backup create", tmp_path / "backups")
    assert "not encrypted" in volume.request("key rotate", "--key-file", key, check=False)["error"]["message"]
    assert (
        "not encrypted"
        in dwfs("mount", "--data", volume.data, "--key-file", key, tmp_path / "backups", check=False).stderr
    )
    stop(volume)
    assert "not encrypted" in refusal(serve(volume.data, "--key-file", key))
    assert "without compression" in refusal(serve(volume.data, "--compression", "zstd"))
    locations = {part for path in leaks(volume.data, tmp_path) for part in Path(path).parts}
    assert locations >= {"wal", "store", "shards", "checkpoints", "objects"}

    restored.request("backup restore", tmp_path / "backups", "--key-file", key, "--compression", "zstd")
    assert_files(restored.mount(), files)
    restored.assert_fsck_clean()
    assert leaks(restored.data) == []


def test_a_wrong_key_changes_nothing(volumes, key, other_key, tmp_path):
    volume = volumes()
    files = write_marked_files(volume.mount("--key-command", f"base64 '{key}'"))
    (tmp_path / "second").mkdir()
    second = dwfs("mount", "--data", volume.data, "--key-file", other_key, tmp_path / "second", check=False)
    assert "wrong key" in second.stderr
    stop(volume)
    before = fingerprint(volume.data)
    (tmp_path / "short").write_text("secret\n")
    for options, message in (
        (("--key-file", other_key), "[wrong-key] wrong key: the key file"),
        (("--key-file", tmp_path / "short"), "it has 7 bytes"),
        (("--key-file", tmp_path / "absent"), "No such file"),
        (("--key-command", "echo locked >&2; exit 4"), "exited with status 4: locked"),
        (("--key-command", "yes"), "is not a key"),
        (("--key-file", ""), "must not be empty"),
    ):
        assert message in refusal(serve(volume.data, *options))
    key.rename(tmp_path / "moved")
    for command in ("fsck", "recover --yes"):
        assert "[wrong-key]" in refusal(dwd(*command.split(), "--json", "--data", volume.data, check=False))
    assert fingerprint(volume.data) == before
    assert_files(volume.mount("--key-file", tmp_path / "moved"), files)


@pytest.mark.long
def test_a_bad_key_creates_nothing(tmp_path, key):
    assert "cannot read" in refusal(serve(tmp_path / "data", "--key-file", tmp_path / "absent"))
    shutil.copy(key, tmp_path / "data/dwd.log.1")
    assert "is inside" in refusal(serve(tmp_path / "data", "--key-file", tmp_path / "data/dwd.log.1"))
    assert not (tmp_path / "data/identity").exists()


def test_rotation_under_load_retires_the_old_key(volumes, key, other_key, tmp_path):
    volume, restored, backups = volumes(), volumes(), tmp_path / "backups"
    top = volume.mount("--key-file", key)
    files = write_marked_files(top)
    old_backup = volume.request("backup create", backups)["id"]
    assert volume.request("key rotate", check=False)["error"]["code"] == "nothing-to-do"
    unstable = volume.request("key rotate", "--key-command", "head -c 32 /dev/urandom", check=False)
    assert "differs each time" in unstable["error"]["message"]
    shutil.copy(other_key, top / "key")
    assert "dwfs mount" in volume.request("key rotate", "--key-file", top / "key", check=False)["error"]["message"]

    writer = threading.Thread(target=lambda: files.update(write_marked_files(top, 1)))
    writer.start()
    report = volume.request("key rotate", "--key-file", other_key)
    writer.join()
    assert report["changed"]
    assert volume.request("key status")["key_id"] == report["key_id"]
    assert not volume.request("key rotate", "--key-file", other_key)["changed"]
    volume.wait_for_another_daemon(volume.kill_daemon())  # the mount was started with the old key
    assert_files(top, files)
    assert volume.request("backup create", backups)["sent_bytes"] < 12_000_000
    stop(volume)
    old_id = report["previous_key_id"].encode()
    assert [p for p in volume.data.rglob("*") if p.is_file() and p.suffix != ".log" and old_id in p.read_bytes()] == []
    assert "[wrong-key]" in refusal(serve(volume.data, "--key-file", key))

    for name in set(os.listdir(volume.data)) - {"bricks"}:
        path = volume.data / name
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    assert volume.request("recover", "--yes", "--key-file", key, check=False)["error"]["code"] == "wrong-key"
    volume.request("recover", "--yes", "--key-file", other_key)
    volume.options = ()
    assert_files(volume.mount(), files)

    assert restored.request("backup restore", backups, check=False)["error"]["code"] == "wrong-key"
    assert not restored.data.exists()
    restored.request("backup restore", backups, "--backup", old_backup, "--key-file", other_key)
    assert_files(restored.mount(), dict(list(files.items())[:3]))


@pytest.mark.long
def test_a_backup_is_verified_without_the_key_and_drilled_with_it(volumes, key, tmp_path):
    volume, backups = volumes(), tmp_path / "backups"
    write_marked_files(volume.mount("--key-file", key, "--compression", "zstd"))
    volume.request("backup create", backups)
    assert volume.request("backup create", backups)["sent_bytes"] < 32_000  # the new audit records, and an index
    assert volume.request("drill run", "site", "--backup", backups, "--scratch", tmp_path)["validation"]["valid"]
    assert b"scenario" not in (volume.data / "drills/1.json").read_bytes()
    assert [row["scenario"] for row in volume.request("drill ls")["drills"]] == ["site"]
    largest = max(backups.glob("objects/*/*"), key=lambda path: path.stat().st_size)
    largest.write_bytes(b"damaged")
    assert MARKER.decode() in volume.request("backup verify", backups, check=False)["affected_files"][0]
    elsewhere = json.loads(dwd("backup", "verify", backups, "--data", tmp_path / "none", "--json", check=False).stdout)
    assert elsewhere["problems"]
    assert "no key was given" in elsewhere["warnings"][0]


@pytest.mark.long
@pytest.mark.parametrize("encrypted", [False, True])
def test_compressed_data_is_smaller_and_survives_lost_bricks(volumes, key, encrypted):
    volume, rng = volumes(), random.Random(1)
    top = volume.mount("--compression", "zstd", *(("--key-file", key) if encrypted else ()))
    content = b"".join(rng.randbytes(70_000) + b"%d compressible " % part * 60_000 for part in range(20))
    durably(top / "file", content)
    assert sum(path.stat().st_size for path in volume.data.glob("bricks/*/shards/*/*")) < len(content) / 4
    stop(volume)
    for brick in ("1", "4"):
        shutil.rmtree(volume.data / "bricks" / brick / "shards")
    volume.announce("brick")
    with (volume.mount() / "file").open("rb", buffering=0) as file:
        for _ in range(200):
            offset, length = rng.randrange(len(content)), rng.choice((1, 4096, 200_000))
            assert os.pread(file.fileno(), length, offset) == content[offset : offset + length]
        assert file.read() == content


@pytest.mark.long
def test_altered_ciphertext_with_valid_checksums_is_not_returned(volumes, key):
    volume = volumes()
    durably(volume.mount("--key-file", key, "--bricks", "1", "--protection", "None") / "file", os.urandom(200_000))
    stop(volume)
    (shard,) = volume.data.glob("bricks/*/shards/*/*")
    raw = bytearray(shard.read_bytes())
    raw[HEADER_BYTES + 5] ^= 1
    header = decode_shard_header(bytes(raw[:HEADER_BYTES]))
    forged = attrs.evolve(header, checksums=block_checksums(raw[HEADER_BYTES:]))
    shard.write_bytes(encode_shard_header(forged) + raw[HEADER_BYTES:])
    volume.announce("does not authenticate")
    with pytest.raises(OSError, match="Input/output error"):
        (volume.mount() / "file").read_bytes()


@pytest.mark.long
def test_an_encrypted_volume_is_warmed(volumes, key, tmp_path):
    volume = volumes()
    check_warmup(volume.mount("--key-file", key, "--compression", "zstd"), tmp_path, "--data", volume.data)
