"""Every request is checked against the current permissions, and reveals nothing beyond them."""

import hashlib

import pytest

from tests.gateway.harness import add_user, url_of
from tests.gateway.s3_client import bucket, code_of, fetch, s3  # noqa: F401  fixtures
from tests.mount.volume import run

# ruff: noqa: F811  the fixtures
pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_a_user_cannot_continue_an_upload_after_losing_access(site, s3, bucket, home_dir):
    home_dir.chmod(0o1777)
    bob, where = site.gateway.s3(site.bob), {"Bucket": bucket, "Key": "k"}
    s3.put_object(Bucket=bucket, Key="source", Body=b"x")
    where["UploadId"] = bob.create_multipart_upload(**where)["UploadId"]
    parts = {"Parts": [{"PartNumber": 1, "ETag": bob.upload_part(**where, PartNumber=1, Body=b"x")["ETag"]}]}
    carol = site.gateway.s3(add_user(site.volume.data, "carol", 1002))
    assert "Uploads" not in carol.list_multipart_uploads(Bucket=bucket)
    assert code_of(carol.abort_multipart_upload, **where) == "AccessDenied"
    home_dir.chmod(0o755)
    refused = [
        code_of(bob.upload_part, **where, PartNumber=2, Body=b"x"),
        code_of(bob.upload_part_copy, **where, PartNumber=2, CopySource=f"{bucket}/source"),
        code_of(bob.list_parts, **where),
        code_of(bob.complete_multipart_upload, **where, MultipartUpload=parts),
        code_of(s3.complete_multipart_upload, **where, MultipartUpload=parts),
    ]
    assert set(refused) == {"AccessDenied"}
    assert [upload["UploadId"] for upload in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == [where["UploadId"]]
    s3.abort_multipart_upload(**where)  # the owner of the bucket frees her space
    assert not (home_dir / ".dwfs-uploads").exists()


def test_the_md5_of_a_file_is_revealed_only_with_read_permission(site, s3, bucket, home_dir):
    home_dir.chmod(0o777)
    for key in ("denied", "granted", "private", "public"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"4711")
    run("setfacl", "-m", "u:1001:w", home_dir / "denied")
    run("setfacl", "-m", "u:1001:r,o:-", home_dir / "granted")
    (home_dir / "private").chmod(0o600)
    bob, md5 = site.gateway.s3(site.bob), f'"{hashlib.md5(b"4711").hexdigest()}"'
    for listing in (
        bob.list_objects_v2(Bucket=bucket)["Contents"],
        bob.list_object_versions(Bucket=bucket)["Versions"],
    ):
        assert [entry["Key"] for entry in listing if entry["ETag"] == md5] == ["granted", "public"]
    guesses = [code_of(call, Bucket=bucket, Key="denied", IfMatch=md5) for call in (bob.put_object, bob.delete_object)]
    assert guesses == ["PreconditionFailed"] * 2


def test_a_snapshot_read_also_checks_the_current_permissions(site, home_dir):
    def status(path, operation="read"):
        url = url_of(f"{home_dir.name}/{path}") + f"?op={operation}&snapshot=before"
        return site.gateway.request(site.bob, "GET", url).status

    for name in ("closed", "recreated", "renamed", "moved", "removed", "open"):
        (home_dir / name / "below").mkdir(parents=True)
        (home_dir / name / "below/file").write_text("x")
    (home_dir / "link").symlink_to("recreated/below/file")
    (home_dir / "open/secret").write_text("x")
    site.volume.request("snapshot create", "before")
    run("rm", "-r", home_dir / "closed/below", home_dir / "recreated", home_dir / "removed", home_dir / "link")
    (home_dir / "recreated").mkdir(0o700)
    (home_dir / "renamed").rename(home_dir / "new name")
    (home_dir / "moved").rename(home_dir / "closed/moved")
    for name in ("closed", "new name", "open/secret"):
        (home_dir / name).chmod(0o700)
    refused = [f"{name}/below/file" for name in ("closed", "recreated", "renamed", "moved")] + ["link", "open/secret"]
    assert [status(path) for path in (*refused, "closed/absent")] == [403] * 7
    assert [status("closed/below", "list"), status("closed/below/file", "stat")] == [403, 403]
    assert [status("removed/below/file"), status("open/below/file"), status("", "list")] == [200] * 3
    form = f"token={site.bob.token}".encode()
    assert (
        site.gateway.request(None, "POST", f"/ui/download/{home_dir.name}/{refused[0]}?snapshot=before", form).status
        == 403
    )


@pytest.mark.long
def test_misuse_of_a_presigned_link_does_not_lock_out_its_issuer(site, s3, bucket, gateways):
    s3.put_object(Bucket=bucket, Key="k", Body=b"x")
    link = s3.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"})
    assert {fetch(site, link, "HEAD").status for _ in range(25)} == {403}
    assert fetch(site, link).body == site.gateway.request(site.alice, "GET", url_of(f"{bucket}/k")).body == b"x"
    limited = gateways(site.volume.data, "--rate-limit", "1").s3(site.alice)
    link = limited.generate_presigned_url("get_object", {"Bucket": bucket, "Key": "k"})
    assert 503 in {fetch(site, link).status for _ in range(10)}
    assert limited.head_object(Bucket=bucket, Key="k")["ContentLength"] == 1
