"""The gateway's internal files and directories do not interfere with users."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest

from tests.gateway.s3_client import MIB, bucket, code_of, listed, read, s3, upload_in_parts  # noqa: F401  fixtures
from tests.mount.volume import run

# ruff: noqa: F811  the fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture
def unfinished(site, s3, home_dir):
    """Return a bucket of alice with one file, and unfinished uploads beside it and in a directory with a quota."""
    site.volume.path.chmod(0o1777)
    name = f"{home_dir.name}-own"
    s3.create_bucket(Bucket=name)
    s3.put_object(Bucket=name, Key="limited/a.csv", Body=b"1")
    site.volume.request("quota set", f"/{name}/limited", "--bytes", "1M")
    for key in ("b.csv", "limited/b.csv"):
        upload = s3.create_multipart_upload(Bucket=name, Key=key)["UploadId"]
        s3.upload_part(Bucket=name, Key=key, UploadId=upload, PartNumber=1, Body=b"part")
    return site.volume.path / name


@pytest.mark.long
def test_unfinished_uploads_do_not_stop_the_owner_through_rest(site, unfinished):
    files, path = fsspec.filesystem("dwfs", endpoint=site.gateway.url, token=site.alice.token), f"/{unfinished.name}"
    assert (files.find(path), files.du(path)) == ([f"{path}/limited/a.csv"], 1)
    files.rm(path, recursive=True)
    assert not unfinished.exists()


def test_unfinished_uploads_do_not_stop_the_owner_on_a_mount(unfinished):
    def as_owner(*command):
        return run(*command, user=1000, groups=(), cwd="/").stdout

    assert as_owner("find", unfinished, "-mindepth", "1", "-printf", "%P ").split() == ["limited", "limited/a.csv"]
    as_owner("du", unfinished)
    with pytest.raises(OSError, match=os.strerror(errno.ENOTEMPTY)):
        unfinished.rmdir()
    assert len(os.listdir(unfinished / ".dwfs-uploads")) == 2
    as_owner("rm", "-r", unfinished)
    assert not unfinished.exists()


def test_deleting_the_key_of_a_directory_keeps_the_uploads_below_it(s3, unfinished):
    s3.put_object(Bucket=unfinished.name, Key="limited/")
    for key in ("limited/a.csv", "limited/"):
        s3.delete_object(Bucket=unfinished.name, Key=key)
    for upload in s3.list_multipart_uploads(Bucket=unfinished.name, Prefix="limited/")["Uploads"]:
        assert s3.list_parts(Bucket=unfinished.name, Key=upload["Key"], UploadId=upload["UploadId"])["Parts"]


def test_a_user_cannot_hide_a_directory_under_the_reserved_name(home_dir):
    (home_dir / ".dwfs-uploads").mkdir(0o700)
    assert os.listdir(home_dir) == [".dwfs-uploads"]
    with pytest.raises(OSError, match=os.strerror(errno.ENOTEMPTY)):
        home_dir.rmdir()


@pytest.mark.long
def test_multipart_uploads_count_once_against_a_quota(site, s3, bucket):
    site.volume.request("quota set", f"/{bucket}", "--bytes", "20M")
    bodies = [os.urandom(5 * MIB), os.urandom(MIB + 1000)]
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda key: upload_in_parts(s3, bucket, key, bodies), "abc"))
    assert read(s3, bucket, "c") == b"".join(bodies)
    assert code_of(s3.put_object, Bucket=bucket, Key="d", Body=bytes(3 * MIB)) == "QuotaExceeded"
    upload_in_parts(s3, bucket, "small", [bytes(MIB // 2)])
    upload_in_parts(s3, bucket, "last", [bytes(MIB - 1)])  # too small to be cloned


@pytest.mark.long
def test_a_prefix_that_is_not_listed_does_not_block_a_key(s3, bucket, home_dir):
    keys = ("put/x", "deep/er/x", "parts/x", "private/x", "used/x", "used/below/x")
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key)
    for key in keys[:-1]:
        (home_dir / key).unlink()
    (home_dir / "private").chmod(0o700)
    s3.put_object(Bucket=bucket, Key="put")
    s3.copy_object(Bucket=bucket, Key="deep", CopySource=f"{bucket}/put")
    upload_in_parts(s3, bucket, "parts", [b"x"])
    assert {code_of(s3.put_object, Bucket=bucket, Key=key) for key in ("private", "used")} == {"KeyConflict"}
    assert listed(s3, bucket, Delimiter="/") == ["deep", "parts", "private/", "put", "used/"]


@pytest.mark.long
def test_the_key_of_a_sealed_directory_can_be_stored_again(site, s3, bucket, home_dir):
    s3.put_object(Bucket=bucket, Key="marked/", ContentType="application/x-directory")
    s3.put_object(Bucket=bucket, Key="implicit/file")
    (home_dir / "made").mkdir()
    os.chown(home_dir / "made", 1000, 1000)
    site.volume.request("retention hold", f"/{bucket}")
    for key in ("marked/", "implicit/", "made/"):
        s3.put_object(Bucket=bucket, Key=key, ContentType="application/x-directory")
        s3.head_object(Bucket=bucket, Key=key)
        upload_in_parts(s3, bucket, f"{key}new", [b"x"])
        assert code_of(s3.put_object, Bucket=bucket, Key=key, Metadata={"a": "b"}) == "AccessDenied"
