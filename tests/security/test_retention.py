"""Retention and legal holds through real mounts, the gateway, restores and a cluster."""

import errno
import json
import mmap
import os
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from botocore.exceptions import ClientError

from dwd.cli.admin_client import open_admin
from dwd.wire.admin.retention import RETENTION_RELEASE, RETENTION_SET, ReleaseRequest, RetentionSetRequest
from tests.cluster.conftest import clusters, three_nodes  # noqa: F401 - fixtures
from tests.gateway.conftest import gateways  # noqa: F401 - fixture
from tests.gateway.harness import add_user, url_of
from tests.harness.versions import create_baseline_volume
from tests.mount.conftest import _end, _new_volume, volumes  # noqa: F401 - fixture
from tests.mount.volume import dwd, run, wait_until

pytestmark = [pytest.mark.mount, pytest.mark.slow]
MIB = 1 << 20
ACL = bytes.fromhex("0200000001000600ffffffff04000400ffffffff20000600ffffffff")


def assert_refused(call, *arguments):
    with pytest.raises(OSError, match=os.strerror(errno.EPERM)):
        call(*arguments)


def retain(node, path, **options):
    with open_admin(node.data) as connection:
        return connection.call(RETENTION_SET, RetentionSetRequest(path=path, **options), lambda _: None)


def release(node, path, **options):
    with open_admin(node.data) as connection:
        return connection.call(RETENTION_RELEASE, ReleaseRequest(path=path, **options), lambda _: None)


def assert_sealed(file):
    content, other = file.read_bytes(), file.with_name("other")
    other.write_bytes(b"other")
    for flags in (os.O_WRONLY, os.O_RDWR, os.O_WRONLY | os.O_APPEND | os.O_CREAT, os.O_RDONLY | os.O_TRUNC):
        assert_refused(os.open, file, flags)
    for call, *arguments in (
        *((os.truncate, file, 0), (os.chmod, file, 0o600), (os.chown, file, os.getuid(), -1), (os.utime, file)),
        *((os.setxattr, file, "user.a", b"b"), (os.setxattr, file, "system.posix_acl_access", ACL)),
        *((os.link, file, f"{file}2"), (os.unlink, file), (os.rename, file, f"{file}2"), (os.rename, other, file)),
        (os.rename, file.parent, f"{file.parent}2"),
    ):
        assert_refused(call, *arguments)
    other.unlink()
    assert file.read_bytes() == content


def check_open_descriptors(admin, directory):
    file = directory / "open"
    with file.open("w+b", 0) as writer, file.open("ab", 0) as log, (directory / "source").open("w+b", 0) as source:
        source.write(b"s" * MIB)
        writer.write(b"w" * 8192)
        mapping = mmap.mmap(writer.fileno(), 4096)
        admin.request("retention hold", f"/{directory.name}/open")
        assert_refused(writer.write, b"late")
        assert_refused(log.write, b"late")
        assert_refused(writer.truncate, 1)
        assert_refused(os.posix_fallocate, writer.fileno(), 0, MIB)
        assert_refused(os.copy_file_range, source.fileno(), writer.fileno(), MIB, 0, 0)
        mapping[0] = 0
        assert_refused(mapping.flush)
        assert file.read_bytes() == b"w" * 8192
        mapping.close()
    assert file.read_bytes() == b"w" * 8192
    assert (directory / "source").read_bytes() == b"s" * MIB


@pytest.fixture(scope="module")
def node():
    volume = _new_volume()
    volume.mount()
    yield volume
    _end([volume])


@pytest.fixture
def top(node):
    yield Path(tempfile.mkdtemp(dir=node.path))
    node.assert_fsck_clean()


def test_retention_seals_a_tree_on_an_exclusive_mount(node, top):
    (top / "tree/sub").mkdir(parents=True)
    (top / "elsewhere").mkdir()
    for number in range(300):
        (top / f"tree/sub/{number}").write_text(str(number))
    (top / "tree/symlink").symlink_to("../elsewhere")
    os.link(top / "tree/sub/0", top / "elsewhere/link")
    command, path = ("retention", "set", top / "tree", "--for", "7y", "--data", node.data), f"/{top.name}/tree"
    assert "--yes" in dwd(*command, check=False).stderr
    assert node.request("retention set", path, "--for", "7y", "--dry-run")["files"] == 301
    assert node.request("retention show")["sealed_files"] == 0
    assert node.request("status")["mounts"][0]["exclusive"]
    report = json.loads(dwd(*command, "--yes", "--json").stdout)
    assert (report["files"], report["directories"]) == (301, 2)
    assert_sealed(top / "tree/sub/299")
    assert_sealed(top / "elsewhere/link")
    assert_refused(os.rename, top, f"{top}2")
    assert_refused(os.unlink, top / "tree/symlink")
    assert run("rm", "-rf", top, check=False).returncode
    assert "cannot be shortened" in str(retain(node, path, period="1d"))
    (top / "tree/new").write_text("new")
    assert retain(node, path, period="8y", only_new=True, min_age="1h").files == 0
    assert retain(node, path, period="8y", only_new=True).files == 1
    shown = node.request("retention show", path)
    assert (shown["until"], shown["sealed_files"], shown["unsealed_files"]) == (report["until"], 302, 0)
    assert "sealed files: 302" in str(node.request("top", check=False))
    assert "dwfs_retention_sealed_files" in str(node.request("metrics show"))
    assert "printable" in str(node.request("retention hold", path, "--name", "a\nb", check=False))
    schedule = ("schedule", "add", "seal", "--every", "1h", "--data", node.data, "--", "retention", "set", path)
    assert "--only-new" in dwd(*schedule, "--for", "7y", "--yes", check=False).stderr
    dwd(*schedule, "--for", "7y", "--only-new", "--min-age", "1h", "--yes")


@pytest.mark.long
def test_a_hold_covers_open_descriptors_and_can_be_released(node, top):
    wait_until(lambda: node.request("status")["mounts"][0]["exclusive"], "the mount is exclusive", 30)
    check_open_descriptors(node, top)
    wait_until(lambda: node.request("status")["mounts"][0]["exclusive"], "the mount is exclusive", 30)
    assert_sealed(top / "open")
    assert "not under the legal hold" in str(release(node, f"/{top.name}", name="other"))
    assert release(node, f"/{top.name}").files == 1
    (top / "open").write_text("released")
    top.rename(f"{top}2")


@pytest.mark.long
def test_snapshot_and_backup_restores_respect_holds_and_retention(node, top, volumes, tmp_path):  # noqa: F811
    (top / "file").write_text("old")
    (top / "deleted").write_text("deleted")
    node.request("snapshot create", "before")
    (top / "file").write_text("new")
    (top / "deleted").unlink()
    node.request("retention hold", top, "--name", "case 7", "--reason", "a court order")
    until = retain(node, f"/{top.name}", period="1y").until
    report = node.request("snapshot restore", "before", f"/{top.name}", "--overwrite", "--yes", check=False)
    assert ["legal hold" in problem for problem in report["problems"]] == [True]
    assert {path.name: path.read_text() for path in top.iterdir()} == {"file": "new", "deleted": "deleted"}
    copy = volumes()
    dwd("backup", "create", tmp_path / "backup", "--data", node.data)
    dwd("backup", "restore", tmp_path / "backup", "--data", copy.data)
    assert_sealed(copy.mount() / top.name / "file")
    shown = copy.request("retention show", f"/{top.name}/file")
    assert (shown["until"], shown["holds"][0]["reason"]) == (until, "a court order")
    assert "stay sealed" in release(copy, f"/{top.name}", name="case 7").warnings[0]
    assert_sealed(copy.path / top.name / "file")


def test_the_gateway_refuses_to_change_a_held_object(node, gateways):  # noqa: F811
    gateway, root = gateways(node.data), add_user(node.data, "root", 0, "--role", "admin")
    s3, key = gateway.s3(root), {"Bucket": "records", "Key": "a/sealed"}
    s3.create_bucket(Bucket="records")
    s3.put_object(**key, Body=b"record")
    unfinished = s3.create_multipart_upload(Bucket="records", Key="large")["UploadId"]
    node.request("retention hold", "/records")
    s3.abort_multipart_upload(Bucket="records", Key="large", UploadId=unfinished)
    assert not list((node.path / "records").glob(".dwfs-uploads/*"))
    s3.put_object(Bucket="records", Key="a/new", Body=b"new")

    def multipart(**where):
        upload = s3.create_multipart_upload(**where)["UploadId"]
        etag = s3.upload_part(**where, UploadId=upload, PartNumber=1, Body=b"part")["ETag"]
        s3.complete_multipart_upload(
            **where, UploadId=upload, MultipartUpload={"Parts": [{"PartNumber": 1, "ETag": etag}]}
        )

    for action in (
        lambda: s3.put_object(**key, Body=b"x"),
        lambda: s3.copy_object(**key, CopySource="records/a/new"),
        lambda: s3.copy_object(**key, CopySource="records/a/sealed", MetadataDirective="REPLACE", Metadata={"a": "b"}),
        lambda: s3.delete_object(**key),
        lambda: multipart(**key),
    ):
        with pytest.raises(ClientError, match="AccessDenied"):
            action()
    multipart(Bucket="records", Key="a/parts")
    result = s3.delete_objects(Bucket="records", Delete={"Objects": [{"Key": "a/sealed"}, {"Key": "a/new"}]})
    assert ([error["Code"] for error in result["Errors"]], result["Deleted"]) == (["AccessDenied"], [{"Key": "a/new"}])
    for method, body in (("PUT", b"x"), ("DELETE", None)):
        reply = gateway.request(root, method, url_of(b"records/a/sealed"), body)
        assert (reply.status, "legal hold" in str(reply)) == (403, True)
    assert s3.get_object(**key)["Body"].read() == b"record"


@pytest.mark.long
def test_a_seal_applies_to_a_mount_with_leases_until_it_expires(node, top):
    second = node.mount(at="second") / top.name
    for number in range(40):  # enough to take a write lease
        (second / str(number)).write_text(str(number))
    node.request("retention hold", top / "39")
    assert_sealed(second / "39")
    assert (top / "39").read_text() == "39"
    check_open_descriptors(node, second)
    until = retain(node, f"/{top.name}/0", period="2s").until
    assert_refused(os.unlink, second / "0")
    wait_until(lambda: not node.request("retention show", top / "0")["sealed"], "the retention has ended")
    assert time.time() >= until
    (second / "0").write_text("expired")


def test_a_writer_that_races_with_the_seal_loses_nothing_silently(node, top):
    with (
        (top / "sealed").open("wb", 0) as sealed,
        (top / "other").open("wb", 0) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        holding, accepted = pool.submit(node.request, "retention hold", f"/{top.name}/sealed"), 0
        with pytest.raises(PermissionError):  # noqa: PT012
            while not holding.done() or holding.result():
                other.write(b"o" * 100)
                accepted += sealed.write(b"s" * 100)
        holding.result()
        other.write(b"o" * 100)
        os.fsync(other.fileno())
        try:
            os.fsync(sealed.fileno())
        except PermissionError:
            assert len((top / "sealed").read_bytes()) < accepted
        else:
            assert (top / "sealed").read_bytes() == b"s" * accepted
    writes = -(-accepted // 100)  # the kernel splits a write at the end of a page, so the last one may be short
    assert (top / "other").read_bytes() == b"o" * 100 * (writes + 2)


@pytest.mark.long
def test_retention_requires_a_finalized_upgrade(volumes):  # noqa: F811
    old = volumes()
    create_baseline_volume(old.data)
    old.mount()
    assert "dwd upgrade finalize" in str(old.request("retention hold", "/", check=False))


DAEMON_TEN_YEARS_AHEAD = """
import runpy
from dwd.system.host.wall_clock import FileClock
now = FileClock.now_ns
FileClock.now_ns = lambda self: now(self) + 10 * 366 * 86400 * 10**9
runpy.run_module("dwd", run_name="__main__")
"""


@pytest.mark.long
def test_a_ten_year_clock_jump_does_not_end_retention_early(volumes):  # noqa: F811
    volume = volumes()
    for name in ("long", "short"):
        (volume.path if volume.mounts else volume.mount()).joinpath(name).write_text(name)
    retain(volume, "/long", period="7y")
    retain(volume, "/short", period="4s")
    volume.unmount()
    volume.stop_daemon()
    with subprocess.Popen(
        [sys.executable, "-c", DAEMON_TEN_YEARS_AHEAD, "serve", "--data", str(volume.data)]
    ) as daemon:
        try:
            wait_until(
                lambda: volume.request("retention show", check=False).get("sealed_files") == 1, "/short expires", 30
            )
            assert volume.request("retention show")["clock_lag_s"] > 9 * 365 * 86_400
            assert volume.request("retention show", "/long")["sealed"]
            volume.announce("RETENTION_CLOCK_BEHIND")
            wait_until(lambda: "RETENTION_CLOCK" in str(volume.request("health detail", check=False)), "a finding")
        finally:
            daemon.terminate()


@pytest.mark.long
def test_retention_survives_a_leader_change(three_nodes):  # noqa: F811
    leader = three_nodes.leader()
    first, second = (machine for machine in three_nodes.machines if machine is not leader)
    (first.mount() / "top").mkdir()
    top = second.mount() / "top"
    for name in ("long", "short"):
        (top / name).write_text(name)
    check_open_descriptors(first, top)
    retain(first, "/top/long", period="7y")
    until = retain(first, "/top/short", period="6s").until
    leader.kill()
    assert_sealed(top / "long")
    wait_until(lambda: not second.request("retention show", "/top/short")["sealed"], "the retention has ended", 60)
    assert time.time() >= until
    (top / "short").unlink()
    assert_sealed(first.path / "top/long")
