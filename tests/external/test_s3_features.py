"""Object Lock, conditional writes, archives and directory buckets, against a mock server."""

import json
import os
from contextlib import closing

import pytest

from dwd.cli.backup_source import create
from dwd.model.buckets import FIRST_BUCKET
from dwd.model.errors import BadConfig, BrickFault
from dwd.operations.backup.io.repository import list_backups
from dwd.operations.backup.io.verify import verify
from dwd.storage.bricks.io.bucket import BucketOpener
from dwd.storage.bricks.io.bucket_identity import check_prefix_unused, make_bucket_brick, probe_new_brick
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.system.net.s3 import S3Bucket, S3Rejected
from dwd.wire.admin.backup import BackupCreateRequest
from tests.harness.s3_proxy import s3_error
from tests.harness.time_limits import HANG_S
from tests.mount.volume import Mount, durably, dwfs, wait_until
from tests.unit.storage.bricks.io.brick import INDEX, SEGMENT, VOLUME, shards

URL = "s3://bucket/volume"
TARGET = "s3://bucket/target"


def new_brick(traffic):
    make_bucket_brick(URL, VOLUME, FIRST_BUCKET)
    return closing(BucketOpener(VOLUME, traffic)(URL, FIRST_BUCKET))


def findings(volume):
    return {
        finding["code"]: str(finding["evidence"])
        for finding in volume.request("health detail", check=False)["findings"]
    }


def back_up(volume, *, full=False):
    return create(volume.data, TARGET, BackupCreateRequest(target=TARGET, full=full), lambda _: None)


def test_uploads_carry_content_md5_once_the_bucket_requires_it(mock_server, store):
    store.has_object_lock = True
    with closing(S3Bucket("bucket")) as bucket:
        assert bucket.create("a", b"first")
        assert not bucket.create("a", b"second")
        bucket.put("b", b"")
    assert store.objects == {"a": b"first", "b": b""}
    assert mock_server.counts == {"PUT": 4}


@pytest.mark.parametrize(
    ("behavior", "reported"),
    [
        ("enforced", ""),
        ("ignored", "ignores"),
        (s3_error(501, "NotImplemented"), "rejects"),
        (s3_error(400, "InvalidArgument"), "rejects"),
    ],
)
def test_a_shard_is_never_overwritten_with_or_without_if_none_match_support(store, behavior, reported):
    store.if_none_match, image = behavior, shards()[INDEX]
    with new_brick(BucketTraffic()) as brick:
        warning = probe_new_brick(URL)
        assert f"{reported} If-None-Match" in warning if reported else not warning
        brick.write_shard(SEGMENT, INDEX, image)
        brick.write_shard(SEGMENT, INDEX, image)
        with pytest.raises(BrickFault, match="already exists"):
            brick.write_shard(SEGMENT, INDEX, shards(length=64)[INDEX])
        assert brick.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]
        assert brick.missing_protection == warning


def test_a_server_that_rejects_every_upload_is_an_error_and_not_a_warning(mock_server):
    mock_server.fault = lambda _: s3_error(400, "KMS.DisabledException")
    with pytest.raises(S3Rejected, match="DisabledException"):
        probe_new_brick(URL)


@pytest.mark.parametrize("storage_class", ["GLACIER", "DEEP_ARCHIVE", "INTELLIGENT_TIERING"])
def test_an_archived_shard_is_reported_until_it_is_readable_and_is_not_an_outage(store, storage_class):
    traffic = BucketTraffic()
    with new_brick(traffic) as brick:
        brick.write_shard(SEGMENT, INDEX, shards()[INDEX])
        keys = store.archive("/shards/", storage_class)
        assert list(brick.list_shards()) == [(SEGMENT, INDEX)]
        assert traffic.archived.sorted_keys() == ([] if storage_class == "INTELLIGENT_TIERING" else keys)
        with pytest.raises(BrickFault, match="the object is archived"):
            brick.verify_shard(SEGMENT, INDEX)
        list(brick.list_shards())
        assert (traffic.archived.sorted_keys(), traffic.failure()) == (keys, None)
        store.archived.clear()
        brick.verify_shard(SEGMENT, INDEX)
        assert not traffic.archived.sorted_keys()


@pytest.mark.parametrize("name", ["data--usw2-az1--x-s3", "point--usw2-az1--xa-s3"])
@pytest.mark.parametrize("use", [check_prefix_unused, list_backups])
def test_a_directory_bucket_is_refused_without_a_request(mock_server, name, use):
    with pytest.raises(BadConfig, match="S3 Express"):
        use(f"s3://{name}/prefix")
    assert not mock_server.counts


@pytest.mark.long
@pytest.mark.mount
def test_a_new_volume_reports_missing_conditional_writes_and_archived_data(store, volumes):
    store.if_none_match, store.has_object_lock = s3_error(501, "NotImplemented"), True
    volume = volumes()
    volume.data.mkdir(exist_ok=True)
    (volume.data / "dwd.toml").write_text("cache_mib = 0\n")
    (mountpoint := volume.root / "mnt").mkdir()
    done = dwfs("mount", "--json", "--data", volume.data, "--brick", URL, mountpoint)
    volume.mounts.append(Mount(mountpoint, json.loads(done.stdout)["pid"]))
    volume.daemon()
    assert "rejects If-None-Match" in done.stdout
    durably(volume.path / "file", os.urandom(1 << 20))
    wait_until(lambda: "rejects" in findings(volume).get("DWFS_BUCKET_UNPROTECTED", ""), "health reports the server")
    (key,) = store.archive("/shards/")
    assert "the object is archived" in str(volume.request("fsck", check=False))
    wait_until(lambda: key in findings(volume).get("DWFS_BUCKET_ARCHIVED", ""), "health reports the object", HANG_S)
    store.archived.clear()


@pytest.mark.long
@pytest.mark.mount
def test_backups_work_with_object_lock_and_report_archived_objects(store, volumes):
    store.has_object_lock = True
    volume = volumes()
    durably(volume.mount() / "file", os.urandom(1 << 20))
    first = back_up(volume)
    assert (first.warnings, verify(TARGET).verified) == ((), (first.id,))

    data = max(store.objects, key=lambda key: len(store.objects[key]))
    store.objects[unused := "target/objects/00/" + "0" * 64] = b""
    for storage_class in ("GLACIER", "INTELLIGENT_TIERING"):
        store.archived = dict.fromkeys((data, unused), storage_class)
        report = back_up(volume)
        assert report.archived_objects == 1
        assert "archived objects" in report.warnings[0]
    wait_until(lambda: report.id in findings(volume).get("DWFS_BACKUP_ARCHIVED", ""), "health reports it", HANG_S)
    checked = verify(TARGET)
    assert (checked.verified, checked.archived_objects, len(checked.problems)) == ((), 1, 3)
    assert "not damaged" in checked.warnings[0]
    assert not [key for key in store.objects if "/damaged/" in key]
    error = volumes().request("backup restore", TARGET, check=False)["error"]
    assert (error["code"], "credentials" in str(error)) == ("object-archived", False)

    store.archive("target/")
    assert all("is archived" in problem for problem in (*list_backups(TARGET).problems, *verify(TARGET).problems))
    full = back_up(volume, full=True)
    assert (full.archived_objects, verify(TARGET).verified) == (0, (full.id,))
    assert "earlier backups are archived" in full.warnings[0]
    wait_until(lambda: "DWFS_BACKUP_ARCHIVED" not in findings(volume), "the finding ends", HANG_S)

    store.if_none_match = "ignored"
    assert "ignores If-None-Match" in volume.request("brick add", URL)["warning"]
