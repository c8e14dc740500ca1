"""All metadata and data that the gateway returns for a file belong to one version of its contents."""

import gzip
import http.client
import os
import threading

import pytest

from tests.gateway.harness import program, url_of
from tests.gateway.s3_client import MIB, bucket, code_of, read, s3  # noqa: F401  fixtures
from tests.mount.volume import run

# ruff: noqa: F811  the fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]
ABOUT_CONTENTS = ("mtime", "md5chksum", "s3cmd-attrs", "src_last_modified_millis", "sha256", "goog-reserved-file-mtime")
OTHER = {"author": "ann", "shape": "3x4", "study-date": "20260101", "x-amz-key-v2": "wrapped"}


def test_an_edit_drops_the_times_and_digests_that_clients_stored(s3, bucket, home_dir):
    stored = dict.fromkeys(ABOUT_CONTENTS, "1") | OTHER
    s3.put_object(Bucket=bucket, Key="k", Body=b"one", Metadata=stored, ContentType="text/csv")
    (home_dir / "k").chmod(0o640)
    assert s3.head_object(Bucket=bucket, Key="k")["Metadata"] == stored
    before = (home_dir / "k").stat()
    (home_dir / "k").write_bytes(b"two")
    os.utime(home_dir / "k", ns=(before.st_atime_ns, before.st_mtime_ns))
    s3.put_object_tagging(Bucket=bucket, Key="k", Tagging={"TagSet": [{"Key": "a", "Value": "b"}]})
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k")
    for key in ("k", "copy"):
        head = s3.head_object(Bucket=bucket, Key=key)
        assert (head["Metadata"], head["ContentType"]) == (OTHER, "text/csv")


def test_the_encoding_survives_a_touch_but_not_new_contents(s3, bucket, home_dir):
    s3.put_object(Bucket=bucket, Key="k", Body=gzip.compress(b"one"), ContentEncoding="gzip")
    (home_dir / "k").touch()
    assert s3.head_object(Bucket=bucket, Key="k")["ContentEncoding"] == "gzip"
    (home_dir / "k").write_bytes(b"plain")
    assert "ContentEncoding" not in s3.head_object(Bucket=bucket, Key="k")


@pytest.mark.long
def test_rclone_fetches_a_file_that_was_edited_on_a_mount(site, home_dir, tmp_path):
    env = site.gateway.aws_environment(site.alice, tmp_path)
    remote = f":s3,provider=Other,env_auth,endpoint='{site.gateway.s3_url}':{home_dir.name}"
    (tmp_path / "local").mkdir()
    (tmp_path / "local/ledger").write_text("balance=100")
    os.utime(tmp_path / "local/ledger", (1_700_000_000, 1_700_000_000))
    run(program("rclone"), "copy", tmp_path / "local", remote, env=env)
    (home_dir / "ledger").write_text("balance=999")
    run(program("rclone"), "sync", remote, tmp_path / "local", env=env)
    assert (tmp_path / "local/ledger").read_text() == "balance=999"


def overwrite(path):
    with path.open("r+b") as file:
        file.write(b"B" * path.stat().st_size)


def append(path):
    with path.open("ab") as file:
        file.write(b"B" * 100)


CHANGES = {
    "overwritten": (overwrite, False),
    "rewritten larger": (lambda path: path.write_bytes(b"B" * (path.stat().st_size + 1)), False),
    "emptied and extended": (lambda path: (os.truncate(path, 0), os.truncate(path, 40 * MIB)), False),
    "appended to": (append, True),
    "touched": (lambda path: path.touch(), True),
}


@pytest.mark.parametrize(("change", "completes"), CHANGES.values(), ids=CHANGES)
def test_a_download_is_one_version_or_fails(site, home_dir, change, completes):
    data = b"A" * 24 * MIB
    (home_dir / "file").write_bytes(data)
    connection = site.gateway.connect()
    connection.request("GET", url_of(f"{home_dir.name}/file"), headers={"Authorization": f"Bearer {site.alice.token}"})
    response = connection.getresponse()
    change(home_dir / "file")
    try:
        received = response.read()
    except http.client.IncompleteRead as cut_off:
        received = cut_off.partial
    connection.close()
    assert (received == data[: len(received)], len(received) == len(data)) == (True, completes)


@pytest.mark.long
def test_a_copy_is_one_version_or_fails(site, home_dir):
    size, stop = 6 * MIB, threading.Event()
    (home_dir / "file").write_bytes(bytes(size))
    (home_dir / "other").mkdir(0o777)
    site.volume.request("protect", f"/{home_dir.name}/other", "Replica2")  # so that the copy cannot share the data

    def rewrite():
        for value in range(1, 256):
            if not stop.wait(0.05):
                (home_dir / "file").write_bytes(bytes([value]) * size)

    writer = threading.Thread(target=rewrite)
    writer.start()
    try:
        for _ in range(12):
            url = url_of(f"{home_dir.name}/file") + f"?op=copy&to={home_dir.name}/other/copy"
            status = site.gateway.request(site.root, "POST", url).status
            assert status == 503 or len(set((home_dir / "other/copy").read_bytes()[::4096])) <= 1
    finally:
        stop.set()
        writer.join()


@pytest.mark.long
def test_parts_that_were_copied_from_different_versions_are_refused(s3, bucket, home_dir):
    (home_dir / "source").write_bytes(b"A" * 6 * MIB)
    where = {"Bucket": bucket, "Key": "copy"}
    where["UploadId"] = s3.create_multipart_upload(**where)["UploadId"]

    def copy(number):
        span = f"bytes=0-{5 * MIB - 1}" if number == 1 else f"bytes={5 * MIB}-{6 * MIB - 1}"
        copied = s3.upload_part_copy(**where, PartNumber=number, CopySource=f"{bucket}/source", CopySourceRange=span)
        return {"PartNumber": number, "ETag": copied["CopyPartResult"]["ETag"]}

    first = copy(1)
    overwrite(home_dir / "source")
    second = copy(2)
    assert code_of(s3.complete_multipart_upload, **where, MultipartUpload={"Parts": [first, second]}) == "InvalidPart"
    s3.complete_multipart_upload(**where, MultipartUpload={"Parts": [copy(1), second]})
    assert read(s3, bucket, "copy") == b"B" * 6 * MIB
