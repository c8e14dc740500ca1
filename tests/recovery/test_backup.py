"""Backups with real daemons and mounts, checked with rsync and openssl."""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import pytest

from dwd.cli import backup_source
from dwd.daemon.config import ServeOptions
from dwd.daemon.recovery.restore import restore
from dwd.model.errors import CorruptStore, DataBusy, NotTrusted, VolumeMismatch
from dwd.operations.backup.core.objects import Kind
from dwd.operations.backup.io.repository import list_backups, open_repository
from dwd.operations.backup.io.verify import verify
from dwd.system.net.s3 import S3Bucket
from tests.encryption.plaintext import new_key
from tests.harness.s3_server import BUCKET, SECRET, s3_server
from tests.harness.shifted_clock import ShiftedClock
from tests.harness.versions import create_baseline_volume
from tests.mount.volume import Volume, durably, dwd, environment, run, wait_until
from tests.recovery.commands import backup, command
from tests.regions.conftest import sites, two  # noqa: F401 - fixtures

pytestmark = [pytest.mark.mount, pytest.mark.slow]

MIB = 1 << 20

# Runs dwd, and sends it a signal before the given call of a target's method.
INTERRUPTED = """
import itertools, os, sys
from dwd.operations.backup.io import directory_target, s3_target
from dwd.daemon.recovery import restore_progress
from dwd.cli.main import main
restore_progress._SAVE_S = 0
method, prefix, count, number = sys.argv[1:5]
calls = itertools.count(1)
def interrupting(original):
    def call(self, name, *rest):
        if prefix in str(name) and next(calls) == int(count):
            os.kill(os.getpid(), int(number))
        return original(self, name, *rest)
    return call
for kind in (directory_target.DirectoryTarget, s3_target.S3Target):
    setattr(kind, method, interrupting(getattr(kind, method)))
sys.exit(main(sys.argv[5:]))
"""


def interrupted(at, number, data, *arguments):
    return [sys.executable, "-c", INTERRUPTED, *map(str, (*at, int(number), "backup", *arguments, "--data", data))]


def killed(at, data, *arguments, env=None):
    done = run(*interrupted(at, signal.SIGKILL, data, *arguments), check=False, env=env)
    assert done.returncode == -signal.SIGKILL, done


@contextmanager
def paused_backup(data, target, status=0):
    """Stop a backup after its checkpoint and before it reads a segment, and resume it when the block ends."""
    argv = interrupted(("list", "objects", 1), signal.SIGSTOP, data, "create", target)
    with subprocess.Popen(argv, env=environment(), stdout=subprocess.DEVNULL) as process:
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)
    assert process.returncode == status


def assert_same(original, copy):
    assert run("rsync", "-aAXHn", "--checksum", "--delete", "-i", f"{original}/", f"{copy}/").stdout == ""


def restored(volumes, source, *options, env=None) -> Volume:
    new = volumes()
    backup(new.data, "restore", source, *options, env=env)
    new.mount()
    new.assert_fsck_clean()
    return new


def size_of(target):
    return sum(path.stat().st_size for path in target.rglob("*") if path.is_file())


def flip(path, at):
    content = bytearray(path.read_bytes())
    content[at] ^= 1
    path.write_bytes(content)


@pytest.fixture(scope="module")
def source(shared):
    """A volume with every kind of file. Nothing is synced."""
    root = shared.path
    (root / "small/deep").mkdir(parents=True)
    for number in range(200):
        (root / f"small/{number}").write_bytes(os.urandom(20_000))
    (root / "large").write_bytes(os.urandom(18 * MIB))
    (root / os.fsdecode(b"not \xff text\n")).write_bytes(b"text " * 1000)
    with (root / "sparse").open("wb") as file:
        file.seek(5 * MIB)
        file.write(b"end")
    os.link(root / "large", root / "small/deep/link")
    (root / "symlink").symlink_to("nowhere")
    os.mkfifo(root / "fifo")
    os.setxattr(root / "large", "user.note", b"\0binary")
    run("setfacl", "-m", "u:1234:rx,d:g:99:r", root / "small/deep")
    os.utime(root / "sparse", ns=(1, 1_234_567_890_123_456_789))
    return shared


@pytest.fixture(scope="module")
def first_backup(source, tmp_path_factory):
    target = tmp_path_factory.mktemp("backup") / "first target"
    return target, backup(source.data, "create", target)


@pytest.fixture
def target(first_backup, tmp_path):
    return shutil.copytree(first_backup[0], tmp_path / "target")


def test_a_path_is_restored_from_only_the_objects_that_it_needs(source, first_backup, tmp_path):
    def restore_path(path, status=0):
        return backup(tmp_path / "none", "restore", first_backup[0], "--path", path, "--to", tmp_path, status=status)

    assert restore_path("small/9")["read_bytes"] < first_backup[1]["data_bytes"] / 2
    assert (tmp_path / "9").read_bytes() == (source.path / "small/9").read_bytes()
    assert restore_path("/small/9", 3)["error"]["code"] == "name-taken"
    assert restore_path("/small/9/x", 3)["error"]["code"] == "not-found"
    assert_same(source.path, restore_path("/")["restored"])
    assert sorted(os.listdir(tmp_path)) == [first_backup[1]["id"], "9"]


@pytest.mark.long
@pytest.mark.parametrize("is_sealed", [False, True])
def test_a_damaged_file_is_named_and_the_rest_is_saved(volumes, tmp_path, is_sealed):
    volume, new, target, content = volumes(), volumes(), tmp_path / "target", os.urandom(MIB)
    for site in (volume, new):
        site.announce("segment")
    volume.mount()
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_bytes(os.urandom(32))
    key = ("--key-file", tmp_path / "key") if is_sealed else ()
    complete = volume.request("backup create", target, *key)["id"]
    durably(volume.path / "bad", os.urandom(MIB))
    shards = [path for path in volume.data.glob("bricks/*/shards/**/*") if path.is_file()]
    durably(volume.path / "good", content)
    for shard in shards:
        shard.write_bytes(b"")

    report = backup(volume.data, "create", target, *key, status=1)
    assert report["damaged_files"] == ["/bad"]
    wait_until(lambda: "BACKUP_INCOMPLETE" in str(volume.request("health", check=False)), "health reports it")
    assert volume.request("backup prune", target, "--keep-last", "1", "--yes")["kept"] == [complete, report["id"]]
    copied = backup(new.data, "restore", target, *key, "--path", "/", "--to", tmp_path, status=1)
    assert (os.listdir(copied["restored"]), copied["problems"][0][:5]) == (["good"], "/bad:")
    assert backup(new.data, "restore", target, *key, status=1)["damaged_files"] == ["/bad"]
    assert (new.mount() / "good").read_bytes() == content
    with pytest.raises(OSError, match="Input/output"):
        (new.path / "bad").read_bytes()

    (volume.path / "bad").unlink()
    wait_until(
        lambda: not volume.request("backup create", target, *key, check=False)["unreadable_segments"],
        "a backup is complete",
    )
    wait_until(lambda: "BACKUP_INCOMPLETE" not in str(volume.request("health", check=False)), "the finding ends")


@pytest.mark.parametrize("offset", ["+3y", pytest.param("-3y", marks=pytest.mark.long)])
def test_a_backup_with_a_wrong_date_displaces_no_other(source, first_backup, target, tmp_path, offset):
    shifted = environment() | ShiftedClock(tmp_path / "clock", offset).environment
    pruning = ("prune", target, "--keep-within", "30d", "--yes")
    taken = [first_backup[1]["id"], backup(source.data, "create", target, env=shifted)["id"]]
    assert backup(source.data, *pruning, env=shifted)["kept"] == taken
    assert "newest backup" in verify(str(target), max_age_s=86_400).problems[0]

    taken.append(backup(source.data, "create", target)["id"])
    assert backup(source.data, *pruning)["kept"] == taken
    checked = verify(str(target), backup="latest", max_age_s=86_400)
    assert (checked.verified, checked.problems) == ((taken[-1],), ())
    assert backup(source.data, "prune", target, "--keep-last", "1", "--yes")["kept"] == taken[-1:]
    assert not list(target.glob("backups/*.epoch"))


def test_increments_are_small_and_restore_exactly(source, first_backup, target, volumes):
    source.request("snapshot create", "before")
    old = (source.path / "small/7").read_bytes()
    for number in (7, 150):
        (source.path / f"small/{number}").write_bytes(os.urandom(20_000))
    with (source.path / "large").open("r+b") as file:
        file.write(os.urandom(180_000))
    before = size_of(target)
    with (source.path / "unlinked").open("wb"), open(os.open(source.path, os.O_TMPFILE | os.O_WRONLY), "wb"):
        (source.path / "unlinked").unlink()
        second = backup(source.data, "create", f"{target}/")
    assert size_of(target) - before < 0.03 * second["data_bytes"]
    assert [row["id"] for row in backup(source.data, "ls", target)["backups"]] == [first_backup[1]["id"], second["id"]]

    new = volumes()
    shown = dwd("backup", "restore", target, "--data", new.data).stdout
    assert second["signer"] in shown
    assert "not pinned" in shown
    new.mount()
    assert_same(source.path, new.path)
    assert (new.path / "sparse").stat().st_mtime_ns == 1_234_567_890_123_456_789
    assert new.request("volume show")["id"] != source.request("volume show")["id"]
    durably(new.path / "small/7", os.urandom(MIB))
    new.assert_fsck_clean()
    assert (new.mount("-o", "snapshot=before", at="old") / "small/7").read_bytes() == old
    assert backup(new.data, "create", target, status=3)["error"]["code"] == "volume-mismatch"
    assert backup(new.data, "restore", target, status=3)["error"]["code"] == "volume-mismatch"
    source.request("snapshot rm", "before", "--yes")


@pytest.mark.long
def test_a_target_on_the_volume_or_on_an_absent_disk_is_refused(source, tmp_path):
    assert "volume itself" in backup(source.data, "create", source.path / "backups", status=3)["error"]["message"]
    assert "mount its disk" in backup(source.data, "create", tmp_path / "usb/backups", status=3)["error"]["message"]
    assert not (tmp_path / "usb").exists()


def test_the_signer_is_pinned(source, first_backup, target, tmp_path):
    report, key = first_backup[1], tmp_path / "key.pem"
    key.write_text(dwd("backup", "key", "--data", source.data).stdout)
    assert (source.data / "backup.key").stat().st_mode & 0o777 == 0o600
    files = ("-in", target / f"backups/{report['id']}.json", "-sigfile", target / f"backups/{report['id']}.sig")
    run("openssl", "pkeyutl", "-verify", "-pubin", "-inkey", key, "-rawin", *files)
    key.write_bytes(b"\xef\xbb\xbf" + key.read_bytes().replace(b"\n", b"\r\n"))
    assert backup(tmp_path / "none", "verify", target, "--key", key)["pinned"]

    other = tmp_path / "other"
    other.mkdir()
    run("openssl", "genpkey", "-algorithm", "ed25519", "-out", other / "backup.key")
    assert "not a pinned key" in backup(other, "verify", target, status=1)["problems"][0]
    assert backup(other, "verify", target, "--key", report["signer"])["pinned"]
    with pytest.raises(NotTrusted):
        restore(str(target), ServeOptions(tmp_path / "new"), signers=frozenset({"SHA256:" + "0" * 64}))
    assert not (tmp_path / "new").exists()


def test_a_flipped_byte_is_detected_and_the_next_backup_replaces_the_object(source, target, tmp_path):
    files = sorted((path for path in target.glob("*/**/*") if path.is_file()), key=lambda path: path.stat().st_size)
    for path in files:
        flip(path, path.stat().st_size // 2)
        assert path.name in verify(str(target)).problems[0]
        flip(path, path.stat().st_size // 2)
    shutil.rmtree(target / "damaged")

    flip(files[-1], 1000)
    report = backup(source.data, "verify", target, status=1)
    assert {"/large", "/small/deep/link"} & set(report["affected_files"])
    with pytest.raises(CorruptStore, match=files[-1].name):
        restore(str(target), ServeOptions(tmp_path / "new", brick_paths=(tmp_path / "brick",)))
    assert set(os.listdir(tmp_path / "new")) - {"incomplete-restore.progress"} == {"incomplete-restore", "lock"}
    backup(source.data, "create", target)
    assert len(verify(str(target)).verified) == 2
    assert not os.listdir(target / "damaged")


def used_inodes(mount):
    status = os.statvfs(mount)
    return status.f_files - status.f_ffree


@pytest.mark.long
def test_a_killed_create_prune_or_restore_can_be_repeated(source, tmp_path):
    target, new = tmp_path / "target", tmp_path / "new"
    run("sync", source.path / "large", source.path / "sparse")  # the next file must not share their segment
    durably(source.path / "doomed", os.urandom(MIB))
    killed(("put", "objects/", 9), source.data, "create", target)
    killed(("put", ".json", 1), source.data, "create", target)
    assert not list_backups(str(target)).backups
    assert backup(source.data, "create", target)["sent_bytes"] < MIB
    inodes = used_inodes(source.path)
    (source.path / "doomed").unlink()
    wait_until(lambda: used_inodes(source.path) < inodes, "the file is reaped")
    latest = backup(source.data, "create", target)["id"]

    before, pruning = size_of(target), ("prune", target, "--keep-last", "1")
    assert backup(source.data, *pruning, status=3)["error"]["code"] == "not-confirmed"
    assert len(backup(source.data, *pruning, "--dry-run")["removed"]) == 1
    assert size_of(target) == before
    for step in ("backups/", "objects/"):
        killed(("delete", step, 1), source.data, *pruning, "--yes")
        assert verify(str(target)).clean
    assert backup(source.data, *pruning, "--yes")["freed_bytes"] > MIB
    assert verify(str(target)).verified == (latest,)
    assert len(os.listdir(target / "backups")) == 2

    killed(("get", "objects/", backup(source.data, "verify", target)["objects"]), new, "restore", target)
    assert "incomplete-restore" in dwd("serve", "--background", "--data", new, check=False).stderr
    restore(str(target), ServeOptions(new, bricks=2))
    dwd("fsck", "--data", new)


@pytest.mark.long
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts a tmpfs")
def test_a_full_target_fails_cleanly_and_works_once_it_has_space(source, tmp_path):
    run("mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", tmp_path)
    try:
        assert backup(source.data, "create", tmp_path, status=3)["error"]["code"] == "no-space"
        assert not list_backups(str(tmp_path)).backups
        assert not list(tmp_path.rglob("*.tmp"))
        run("mount", "-o", "remount,size=64m", tmp_path)
        backup(source.data, "create", tmp_path)
        assert verify(str(tmp_path)).clean
    finally:
        run("umount", tmp_path)


@pytest.mark.long
def test_an_export_is_one_stream(source, target, tmp_path):
    stream, program = tmp_path / "backup.tar", f"{sys.executable} -m dwd backup"
    backup(source.data, "export", target, stream)
    pipeline = f'{program} export "$0" - --data "$1" | tee "$2" | {program} restore - --data "$1" --bricks 1'
    run("bash", "-o", "pipefail", "-c", pipeline, target, tmp_path / "new", tmp_path / "piped")
    assert (tmp_path / "piped").read_bytes() == stream.read_bytes()
    assert verify(str(stream)).clean
    run("tar", "-xf", stream, f"--one-top-level={tmp_path / 'extracted'}")
    assert verify(str(tmp_path / "extracted")).clean
    for at in (10, 520, 1000, 1600, 5 * MIB, -1):
        flip(stream, at)
        assert not verify(str(stream)).clean, at
        flip(stream, at)
    os.truncate(stream, stream.stat().st_size - 1)
    with pytest.raises(CorruptStore, match="truncated"):
        restore(str(stream), ServeOptions(tmp_path / "other", bricks=1))
    with pytest.raises(VolumeMismatch):
        restore(str(target), ServeOptions(tmp_path))


@pytest.mark.long
def test_scheduled_verification_raises_a_finding(source, target):
    def schedule(name, *command):
        dwd("schedule", "add", name, "--data", source.data, "--every", "1d", "--", "backup", *command)

    def states():
        return {
            row["name"]: row["state"] for row in source.request("schedule ls")["jobs"] if row["name"] != "checkpoint"
        }

    schedule("nightly", "create", target.with_name("scheduled"))
    schedule("check", "verify", target, "--max-age", "1s")
    wait_until(lambda: states() == {"nightly": "ok", "check": "failed"}, "both jobs have run")
    assert "too old" in source.request("schedule history", "check")["runs"][0]["problem"]
    wait_until(lambda: "BACKUP_FAILED" in str(source.request("health", check=False)), "health reports it")
    for name in states():
        source.request("schedule rm", name)


@pytest.mark.long
def test_backup_prune_restore_and_locking_work_on_s3(source, volumes, tmp_path, monkeypatch):
    url = f"s3://{BUCKET}/some prefix"
    with s3_server(tmp_path) as variables:
        env = environment() | variables  # the daemon does not have them
        killed(("put", "objects/", 3), source.data, "create", url, env=env)
        backup(source.data, "create", url, env=env)
        (source.path / "small/deep/new").write_bytes(b"new")
        latest = backup(source.data, "create", f"{url}/", env=env)
        assert latest["sent_bytes"] < MIB
        assert backup(source.data, "prune", url, "--keep-last", "1", "--yes", env=env)["kept"] == [latest["id"]]
        assert_same(source.path, restored(volumes, url, "--protection", "Replica2", "--bricks", "2", env=env).path)
        refused = backup(source.data, "ls", url, status=3, env=env | {"AWS_SECRET_ACCESS_KEY": f"{SECRET}x"})
        assert refused["error"]["code"] == "not-permitted"
        assert SECRET not in str(refused)

        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        assert verify(url).verified == (latest["id"],)
        with open_repository(url) as repository, open_repository(url) as other, repository.locked(0, exclusive=False):
            with other.locked(0, exclusive=False):
                pass
            with pytest.raises(DataBusy), other.locked(0, exclusive=True):
                pass
        bucket = S3Bucket(BUCKET)
        bucket._client.meta.events.register(
            "provide-client-params.s3.ListObjectsV2", lambda params, **_: params.update(MaxKeys=3)
        )
        assert len(list(bucket.list("some prefix/objects/"))) > latest["objects"]
        assert not list(bucket.list("some prefix/locks/"))
        bucket.close()


@pytest.mark.long
def test_a_backup_on_a_version_1_follower_pauses_garbage_collection(clusters, volumes, tmp_path):
    cluster = clusters()
    first = cluster.machine()
    first.init()
    create_baseline_volume(first.data)
    first.serve()
    cluster.grow()
    follower = cluster.grow()
    cluster.wait_for_voters(3)
    assert cluster.leader() is not follower
    mount, content = first.mount(), os.urandom(3 * MIB)
    (mount / "file").write_bytes(content)

    def collected():
        return cluster.leader().values()["garbage.segments_removed"]

    with paused_backup(follower.data, tmp_path):
        refused = backup(follower.data, "prune", tmp_path, "--yes", "--wait", "1s", status=3)
        assert refused["error"]["code"] == DataBusy.code
        before = collected()
        (mount / "file").unlink()
        wait_until(lambda: first.request("status")["segments"]["live"] == 0, "the file is deleted")
        time.sleep(1.5)  # longer than the collector's period
        assert collected() == before
    wait_until(lambda: collected() > before, "the hold is released")
    new = restored(volumes, tmp_path)
    assert (new.path / "file").read_bytes() == content
    assert new.request("upgrade status")["cluster_version"] == 1

    with paused_backup(new.data, tmp_path / "second", status=5):
        killed_daemon = new.kill_daemon()
    assert not list_backups(str(tmp_path / "second")).backups
    new.wait_for_another_daemon(killed_daemon)
    backup(new.data, "create", tmp_path / "second")


@pytest.mark.long
def test_a_backup_of_an_active_active_region_restores_as_a_standalone_volume(two, volumes, tmp_path):  # noqa: F811
    primary, secondary = two
    primary.request("geo mode", "/", "active-active")
    wait_until(
        lambda: secondary.request("geo ls")["realms"][0]["mode"] == "active-active", "both regions accept changes"
    )
    mount = secondary.mount()
    durably(primary.mount() / "first")
    wait_until((mount / "first").exists, "the region has caught up")
    for site in two:
        site.wire.sever()  # so that the overwritten data is retained for rollback
    for _ in range(2):
        durably(mount / "file", os.urandom(MIB))
    backup(secondary.data, "create", tmp_path)
    new = restored(volumes, tmp_path)
    assert_same(mount, new.path)
    durably(new.path / "file")
    durably(new.path / "another")
    new.assert_fsck_clean()


def test_a_backup_with_more_indexes_than_a_manifest_holds_can_be_read(source, volumes, tmp_path, monkeypatch):
    monkeypatch.setattr("dwd.operations.backup.io.create._INDEXES_MAX", 1)
    monkeypatch.setattr("dwd.operations.backup.core.objects._INDEX_ENTRIES_MAX", 2)
    target, stream = tmp_path / "target", tmp_path / "export"
    created = command("backup", "create", target, "--data", source.data)
    with open_repository(str(target)) as repository:
        manifest = repository.load(created["id"]).manifest
    assert (manifest.format, len(manifest.indexes), manifest.index_levels > 1) == (6, 1, True)
    assert backup(source.data, "prune", target, "--yes")["removed_objects"] == 0
    assert verify(str(target)).objects == created["objects"]
    backup(source.data, "export", target, stream)
    assert_same(source.path, restored(volumes, stream).path)
    monkeypatch.setattr("dwd.operations.backup.io.create.MANIFEST_BYTES_MAX", 100)
    assert "manifest" in command("backup", "create", target, "--data", source.data)["error"]["message"]
    assert len(list_backups(str(target)).backups) == 1


def test_an_encrypted_backup_and_its_restore_continue_after_a_kill(volumes, tmp_path, monkeypatch):
    source, new, target = volumes(), volumes(), tmp_path / "target"
    key = ("--key-file", new_key(tmp_path / "key"))
    source.mount()
    for number in range(80):  # more than are in progress at once
        durably(source.path / str(number), os.urandom(200_000))
    killed(("put", ".sig", 1), source.data, "create", target, *key)
    read, requested = backup_source._SegmentSource.read, []
    monkeypatch.setattr(backup_source._SegmentSource, "read", lambda own, ids: requested.extend(ids) or read(own, ids))
    created = command("backup", "create", target, "--data", source.data, *key)
    assert (requested, list(source.data.glob("store/sealed-*"))) == ([], [])
    backup(source.data, "restore", target, "--path", "7", "--to", tmp_path, *key)
    assert (tmp_path / "7").read_bytes() == (source.path / "7").read_bytes()

    with open_repository(str(target)) as repository:
        objects = [
            entry for entry in repository.entries(repository.load(created["id"]).manifest) if entry.kind is Kind.SEGMENT
        ]
    killed(("get", objects[-1].name, 1), new.data, "restore", target, *key)
    (target / objects[1].name).unlink()  # it is not needed again
    min(new.data.glob("bricks/*/shards/*/*"), key=lambda path: path.name).unlink()  # but the first one is
    assert 0 < backup(new.data, "restore", target, *key)["resumed_segments"] < len(objects)
    assert not list(new.data.glob("incomplete-restore*"))
    assert_same(source.path, new.mount())
    new.assert_fsck_clean()
