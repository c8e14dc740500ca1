"""The S3 interface through boto3, alongside a mount of the same volume."""

import base64
import hashlib
import io
import json
import os
import random
import struct
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
from awscrt import checksums

from tests.gateway.file_names import NAMES
from tests.gateway.harness import self_signed, url_of
from tests.gateway.s3_client import MIB, bucket, code_of, fetch, listed, read, s3, upload_in_parts
from tests.harness.sizes import size
from tests.mount.volume import run_admin_command, wait_until

__all__ = ["bucket", "s3"]

pytestmark = [pytest.mark.mount, pytest.mark.slow]


def test_buckets_are_top_level_directories(site, s3):
    root = site.gateway.s3(site.root)
    assert code_of(s3.create_bucket, Bucket="of-alice") == "AccessDenied"
    assert code_of(root.create_bucket, Bucket="Not_Valid") == "InvalidBucketName"
    root.create_bucket(Bucket="made")
    assert code_of(root.create_bucket, Bucket="made") == "BucketAlreadyOwnedByYou"
    assert "made" in [entry["Name"] for entry in s3.list_buckets()["Buckets"]]
    (site.volume.path / "made/a/empty").mkdir(parents=True)
    (site.volume.path / "made/a/file").touch()
    assert code_of(root.delete_bucket, Bucket="made") == "BucketNotEmpty"
    root.delete_object(Bucket="made", Key="a/file")
    assert (site.volume.path / "made/a").is_dir()
    root.create_multipart_upload(Bucket="made", Key="unfinished")
    root.delete_bucket(Bucket="made")
    assert code_of(root.put_object, Bucket="made", Key="x") == "NoSuchBucket"
    assert not (site.volume.path / "made").exists()


def test_an_object_is_a_file_with_metadata(s3, bucket, home_dir):
    data = random.Random(1).randbytes(3 * MIB)
    stored = s3.put_object(Bucket=bucket, Key="a/b", Body=data, ContentType="text/csv", Metadata={"who": "<a  b>"})
    assert stored["ETag"] == f'"{hashlib.md5(data).hexdigest()}"'
    assert ((home_dir / "a/b").read_bytes(), (home_dir / "a").stat().st_uid) == (data, 1000)
    (home_dir / "a/b").rename(home_dir / "a/c")
    head = s3.head_object(Bucket=bucket, Key="a/c")
    assert (head["ETag"], head["ContentType"], head["Metadata"]) == (stored["ETag"], "text/csv", {"who": "<a  b>"})
    assert read(s3, bucket, "a/c", Range="bytes=10-19") == data[10:20]
    assert code_of(s3.get_object, Bucket=bucket, Key="a/c", IfNoneMatch=stored["ETag"]) == "304"
    assert {code_of(s3.get_object, Bucket=bucket, Key=key) for key in ("a", "a/", "a/b", "a/c/d")} == {"NoSuchKey"}
    s3.delete_object(Bucket=bucket, Key="a/c")
    s3.delete_object(Bucket=bucket, Key="a/c")
    assert not os.listdir(home_dir)


def test_a_change_on_the_mount_invalidates_the_etag_and_checksum(s3, bucket, home_dir):
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"one")["ETag"]
    before = (home_dir / "k").stat()
    (home_dir / "k").write_bytes(b"two")
    os.utime(home_dir / "k", ns=(before.st_atime_ns, before.st_mtime_ns))
    reply = s3.get_object(Bucket=bucket, Key="k")
    assert (reply["Body"].read(), reply["ETag"] == etag, "ChecksumCRC32" in reply) == (b"two", False, False)
    assert s3.list_objects_v2(Bucket=bucket)["Contents"][0]["ETag"] == reply["ETag"]
    for junk in (b"\xff", b'{"headers": {"set-cookie": "a", "content-type": "a\\r\\nb: c"}}'):
        os.setxattr(home_dir / "k", "user.dwfs.s3", junk)
        assert s3.head_object(Bucket=bucket, Key="k")["ContentType"] == "binary/octet-stream"


def test_conditional_writes_and_deletes_check_their_preconditions(s3, bucket):
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"one", IfNoneMatch="*")["ETag"]
    assert code_of(s3.put_object, Bucket=bucket, Key="k", Body=b"two", IfNoneMatch="*") == "PreconditionFailed"
    s3.put_object(Bucket=bucket, Key="k", Body=b"two", IfMatch=etag)
    assert code_of(s3.put_object, Bucket=bucket, Key="k", Body=b"three", IfMatch=etag) == "PreconditionFailed"
    assert code_of(s3.delete_object, Bucket=bucket, Key="k", IfMatch=etag) == "PreconditionFailed"
    assert read(s3, bucket, "k") == b"two"


@pytest.mark.parametrize("algorithm", ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"])
def test_checksums_are_verified_and_returned(s3, bucket, algorithm):
    name = f"Checksum{algorithm}"
    value = s3.put_object(Bucket=bucket, Key="k", Body=b"data", ChecksumAlgorithm=algorithm)[name]
    assert s3.get_object(Bucket=bucket, Key="k")[name] == value
    assert code_of(s3.put_object, Bucket=bucket, Key="k", Body=b"dada", **{name: value}) == "BadDigest"
    assert read(s3, bucket, "k") == b"data"


@pytest.mark.long
def test_chunked_uploads_with_trailers_over_tls(site, gateways, bucket, home_dir, tmp_path):
    certificate, key = self_signed(tmp_path)
    gateway = gateways(site.volume.data, "--tls-cert", certificate, "--tls-key", key, ca=certificate)
    s3, sent = gateway.s3(site.alice), []
    s3.meta.events.register("before-send.s3.PutObject", lambda request, **_: sent.append(request.headers))
    data = random.Random(2).randbytes(11 * MIB)
    s3.put_object(Bucket=bucket, Key="one", Body=data)
    s3.upload_fileobj(io.BytesIO(data), bucket, "parts")
    assert sent[0]["X-Amz-Content-SHA256"] == b"STREAMING-UNSIGNED-PAYLOAD-TRAILER"
    assert (home_dir / "one").read_bytes() == read(s3, bucket, "parts") == data
    assert "ContentEncoding" not in s3.head_object(Bucket=bucket, Key="one")
    s3.close()


def test_bad_credentials_and_missing_permissions_are_refused(site, s3, bucket, home_dir):
    s3.put_object(Bucket=bucket, Key="private/k", Body=b"secret")
    for field, code in (("secret_key", "SignatureDoesNotMatch"), ("access_key", "InvalidAccessKeyId")):
        wrong = site.gateway.s3(attrs.evolve(site.alice, **{field: "WRONG"}))
        assert code_of(wrong.get_object, Bucket=bucket, Key="private/k") == code
    assert fetch(site, f"{site.gateway.s3_url}/{bucket}/private/k").status == 403
    (home_dir / "private").chmod(0o700)
    (home_dir / "of-bob").mkdir(0o777)
    os.chown(home_dir / "of-bob", 1001, 1001)
    bob, source = site.gateway.s3(site.bob), f"{bucket}/private/k"
    upload = s3.create_multipart_upload(Bucket=bucket, Key="m")["UploadId"]
    refused = [
        code_of(bob.get_object, Bucket=bucket, Key="private/k"),
        code_of(bob.put_object, Bucket=bucket, Key="k"),
        code_of(bob.delete_object, Bucket=bucket, Key="private/k"),
        code_of(bob.copy_object, Bucket=bucket, Key="of-bob/k", CopySource=source),
        code_of(bob.list_objects_v2, Bucket=bucket),
        code_of(bob.create_multipart_upload, Bucket=bucket, Key="k"),
        code_of(bob.upload_part, Bucket=bucket, Key="m", UploadId=upload, PartNumber=1, Body=b""),
        code_of(bob.abort_multipart_upload, Bucket=bucket, Key="m", UploadId=upload),
    ]
    assert set(refused) == {"AccessDenied"}
    assert listed(bob, bucket, Delimiter="/") == ["of-bob/", "private/"]
    assert site.gateway.request(site.alice, "GET", url_of(f"{bucket}/.dwfs-uploads")).status == 403


@pytest.mark.parametrize("version", [None, "s3v4"])
def test_a_presigned_url_allows_only_its_request_until_it_expires(site, bucket, version):
    s3 = site.gateway.s3(site.alice, signature_version=version)
    where = {"Bucket": bucket, "Key": "a b/c+ü"}
    assert fetch(site, s3.generate_presigned_url("put_object", where), "PUT", b"data").status == 200
    url = s3.generate_presigned_url("get_object", where | {"ResponseContentDisposition": "attachment; filename=a b"})
    reply = fetch(site, url)
    assert (reply.body, reply.headers["Content-Disposition"]) == (b"data", "attachment; filename=a b")
    assert fetch(site, url, "DELETE").status == fetch(site, url.replace("a%20b/", "b/")).status == 403
    upload = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "stolen"})
    assert fetch(site, upload, "PUT", b"", {"x-amz-copy-source": f"{bucket}/a%20b/c%2B%C3%BC"}).status == 403
    expiring = s3.generate_presigned_url("get_object", where, ExpiresIn=1)
    time.sleep(1.1)
    assert fetch(site, expiring).status == 403


def test_a_presigned_copy_cannot_be_given_another_source(site, s3, bucket):
    for key in ("public", "secret"):
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
    url = s3.generate_presigned_url("copy_object", {"Bucket": bucket, "Key": "copy", "CopySource": f"{bucket}/public"})
    assert fetch(site, f"{url}&X-Amz-Copy-Source={bucket}/secret", "PUT", b"").status == 200
    assert read(s3, bucket, "copy") == b"public"


def test_a_directory_with_settings_outlives_its_last_object(site, s3, bucket, home_dir):
    keys = [f"{name}/deep/object" for name in ("plain", "private", "limited", "tagged")]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    (home_dir / "private").chmod(0o700)
    os.setxattr(home_dir / "tagged", "user.note", b"keep")
    run_admin_command(site.volume.data, "quota set", f"/{bucket}/limited", "--bytes", "1M")
    for key in keys:
        s3.delete_object(Bucket=bucket, Key=key)
    assert sorted(os.listdir(home_dir)) == ["limited", "private", "tagged"]
    assert os.listdir(home_dir / "private") == os.listdir(home_dir / "limited") == []
    assert code_of(s3.put_object, Bucket=bucket, Key=keys[2], Body=bytes(2 * MIB)) == "QuotaExceeded"


def test_a_directory_with_an_inherited_acl_disappears_with_its_last_object(s3, bucket, home_dir):
    entries = ((1, 7, -1), (2, 7, 1001), (4, 5, -1), (16, 7, -1), (32, 0, -1))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    os.setxattr(home_dir, "system.posix_acl_default", acl)
    for key in ("plain/object", "changed/object"):
        s3.put_object(Bucket=bucket, Key=key, Body=b"x")
    os.removexattr(home_dir / "changed", "system.posix_acl_access")
    for key in ("plain/object", "changed/object"):
        s3.delete_object(Bucket=bucket, Key=key)
    assert os.listdir(home_dir) == ["changed"]


def test_deleting_the_key_of_a_directory_in_use_requires_write_permission(site, s3, bucket, home_dir):
    home_dir.chmod(0o777)
    s3.put_object(Bucket=bucket, Key="d/", Metadata={"note": "keep"})
    s3.put_object(Bucket=bucket, Key="d/object", Body=b"x")
    assert code_of(site.gateway.s3(site.bob).delete_object, Bucket=bucket, Key="d/") == "AccessDenied"
    assert s3.head_object(Bucket=bucket, Key="d/")["Metadata"] == {"note": "keep"}


def test_a_multipart_upload_validates_and_assembles_its_parts(s3, bucket, home_dir):
    data, where = random.Random(3).randbytes(11 * MIB), {"Bucket": bucket, "Key": "deep/object"}
    s3.put_object(Bucket=bucket, Key="source", Body=data)
    where["UploadId"] = s3.create_multipart_upload(
        **where, Metadata={"a": "b"}, ChecksumAlgorithm="CRC32", ChecksumType="FULL_OBJECT"
    )["UploadId"]
    s3.upload_part(**where, PartNumber=1, Body=b"replaced")
    etags = [s3.upload_part(**where, PartNumber=n + 1, Body=data[n * 5 * MIB :][: 5 * MIB])["ETag"] for n in (0, 2)]
    copied = s3.upload_part_copy(
        **where, PartNumber=2, CopySource=f"{bucket}/source", CopySourceRange=f"bytes={5 * MIB}-{10 * MIB - 1}"
    )
    etags.insert(1, copied["CopyPartResult"]["ETag"])
    parts = [{"PartNumber": number, "ETag": etag} for number, etag in enumerate(etags, 1)]
    assert [part["Size"] for part in s3.list_parts(**where)["Parts"]] == [5 * MIB, 5 * MIB, MIB]
    assert [upload["Key"] for upload in s3.list_multipart_uploads(Bucket=bucket)["Uploads"]] == ["deep/object"]
    assert listed(s3, bucket) == ["source"]
    for wrong, code in ((parts[::-1], "InvalidPartOrder"), ([{"PartNumber": 1, "ETag": etags[2]}], "InvalidPart")):
        assert code_of(s3.complete_multipart_upload, **where, MultipartUpload={"Parts": wrong}) == code
    done = [s3.complete_multipart_upload(**where, MultipartUpload={"Parts": parts}) for _ in range(2)]
    digest = hashlib.md5(b"".join(bytes.fromhex(etag.strip('"')) for etag in etags)).hexdigest()
    assert done[0]["ETag"] == done[1]["ETag"] == f'"{digest}-3"'
    assert base64.b64decode(done[0]["ChecksumCRC32"]) == checksums.crc32(data).to_bytes(4)
    assert (home_dir / "deep/object").read_bytes() == read(s3, bucket, "deep/object") == data
    assert s3.head_object(Bucket=bucket, Key="deep/object")["Metadata"] == {"a": "b"}
    assert not (home_dir / ".dwfs-uploads").exists()
    assert code_of(s3.list_parts, **where) == "NoSuchUpload"


@pytest.mark.long
def test_abandoned_uploads_expire(site, gateways, s3, bucket, home_dir):
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    s3.upload_part(Bucket=bucket, Key="k", UploadId=upload, PartNumber=1, Body=b"data")
    assert (home_dir / ".dwfs-uploads").exists()
    gateways(site.volume.data, "--upload-expiry", "1s")
    wait_until(lambda: not (home_dir / ".dwfs-uploads").exists(), "the upload has been removed")


@pytest.mark.long
def test_an_upload_ages_by_running_time_and_not_by_its_date(site, gateways, s3, bucket, home_dir):
    upload = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    aged = s3.create_multipart_upload(Bucket=bucket, Key="k")["UploadId"]
    for name, fields in ((upload, {"initiated_ns": 1}), (aged, {"initiated_ns": 1 << 62, "age_s": 8 * 86_400})):
        where = (home_dir / ".dwfs-uploads" / name, "user.dwfs.upload")
        os.setxattr(*where, json.dumps(json.loads(os.getxattr(*where)) | fields).encode())
    gateways(site.volume.data)
    wait_until(lambda: os.listdir(home_dir / ".dwfs-uploads") == [upload], "only the aged upload has been removed")
    s3.abort_multipart_upload(Bucket=bucket, Key="k", UploadId=upload)


@pytest.mark.long
def test_parts_count_against_the_quota_of_their_key(site, s3, bucket, home_dir):
    s3.put_object(Bucket=bucket, Key="small/")
    site.volume.request("quota set", f"/{bucket}/small", "--bytes", "20M")
    s3.upload_fileobj(io.BytesIO(bytes(9 * MIB)), bucket, "small/fits")
    assert sorted(os.listdir(home_dir / "small")) == ["fits"]
    where = {"Bucket": bucket, "Key": "small/large"}
    where["UploadId"] = s3.create_multipart_upload(**where)["UploadId"]
    assert code_of(s3.upload_part, **where, PartNumber=1, Body=bytes(30 * MIB)) == "QuotaExceeded"
    s3.abort_multipart_upload(**where)
    assert not any((directory / ".dwfs-uploads").exists() for directory in (home_dir, home_dir / "small"))


def test_a_copy_is_independent_of_its_source_and_checks_preconditions(s3, bucket, home_dir):
    data = random.Random(4).randbytes(2 * MIB)
    (home_dir / "from mount").write_bytes(data)
    source = {"Bucket": bucket, "Key": "from mount"}
    result = s3.copy_object(Bucket=bucket, Key="a", CopySource=source, MetadataDirective="REPLACE", Metadata={"k": "v"})
    assert result["CopyObjectResult"]["ETag"] == f'"{hashlib.md5(data).hexdigest()}"'
    s3.copy_object(Bucket=bucket, Key="b", CopySource=f"{bucket}/a")
    (home_dir / "a").write_bytes(b"changed")
    assert (read(s3, bucket, "b"), s3.head_object(Bucket=bucket, Key="b")["Metadata"]) == (data, {"k": "v"})
    refused = code_of(s3.copy_object, Bucket=bucket, Key="c", CopySource=source, CopySourceIfMatch='"other"')
    assert refused == "PreconditionFailed"


def test_listings_agree_with_a_model(s3, bucket, home_dir):
    generator, keys = random.Random(5), set()
    for _ in range(size(40, 150)):
        names = [
            "".join(generator.choices("ab-.0é", k=generator.randint(1, 2))) for _ in range(generator.randint(1, 3))
        ]
        key = "/".join(f"x{name}" for name in names) + generator.choice(["", "", "", "/"])
        bare = key.rstrip("/")
        if not any(key.startswith(f"{k}/") or (k.startswith(f"{bare}/") and key == bare) for k in keys):
            s3.put_object(Bucket=bucket, Key=key)
            keys.add(key)
    ordered = sorted(keys, key=str.encode)
    for _ in range(size(12, 60)):
        prefix = generator.choice(ordered)[: generator.randint(0, 5)]
        delimiter, after = generator.choice(["", "/", "/", "-", "/x"]), generator.choice(["", *ordered[::20]])
        expected = {}
        for key in (key for key in ordered if key.startswith(prefix)):
            at = key.find(delimiter, len(prefix)) if delimiter else -1
            expected[key if at < 0 else key[: at + len(delimiter)]] = None
        wanted = [name for name in expected if name.encode() > after.encode()]
        query = {"Prefix": prefix, "Delimiter": delimiter, "size": generator.choice([3, 17, 1000])}
        assert listed(s3, bucket, "list_objects_v2", StartAfter=after, **query) == wanted, (query, after)
        assert listed(s3, bucket, "list_objects", Marker=after, **query) == wanted, (query, after)
    deleted = s3.delete_objects(Bucket=bucket, Delete={"Objects": [{"Key": key} for key in keys]})
    assert (len(deleted["Deleted"]), os.listdir(home_dir)) == (len(keys), [])


@pytest.mark.long
def test_uploads_survive_the_removal_of_their_directory_by_other_deletes(s3, bucket):
    def cycle(number):
        s3.put_object(Bucket=bucket, Key=f"a/b/c/{number}", Body=b"data")
        assert read(s3, bucket, f"a/b/c/{number}") == b"data"
        s3.delete_object(Bucket=bucket, Key=f"a/b/c/{number}")

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(cycle, range(120)))
    assert listed(s3, bucket, Delimiter="/") == []


def test_unusual_keys_round_trip_or_are_refused(s3, bucket, home_dir):
    keys = [name.decode() for name in NAMES if name not in {b"caf\xe9", b"\xff\xfe"}]
    for key in keys:
        s3.put_object(Bucket=bucket, Key=key, Body=key.encode())
        assert read(s3, bucket, key) == (home_dir / key).read_bytes() == key.encode()
    assert listed(s3, bucket, size=3) == sorted(keys, key=str.encode)
    for key in ("a//b", "/a", "a/../../x", "..", "a\0", ".dwfs-uploads/x"):
        assert code_of(s3.put_object, Bucket=bucket, Key=key) == "InvalidArgument", key
    assert code_of(s3.put_object, Bucket=bucket, Key="-rf/below") == "KeyConflict"
    assert len(os.listdir(home_dir)) == len(keys)


def test_an_object_can_be_read_by_part_number(s3, bucket, home_dir):
    bodies = [b"a" * 5 * MIB, b"b" * 5 * MIB, b"c" * (5 * MIB + 1), b"end"]
    upload_in_parts(s3, bucket, "k", bodies, ChecksumAlgorithm="CRC32")
    assert [read(s3, bucket, "k", PartNumber=number) for number in range(1, 5)] == bodies
    head = s3.head_object(Bucket=bucket, Key="k", PartNumber=4)
    assert (head["PartsCount"], head["ContentRange"]) == (4, f"bytes {15 * MIB + 1}-{15 * MIB + 3}/{15 * MIB + 4}")
    assert code_of(s3.get_object, Bucket=bucket, Key="k", PartNumber=5) == "InvalidPart"
    assert code_of(s3.get_object, Bucket=bucket, Key="k", PartNumber=1, Range="bytes=0-1") == "InvalidRequest"
    (home_dir / "k").write_bytes(b"edited")
    assert read(s3, bucket, "k", PartNumber=1) == b"edited"
    (home_dir / "k").write_bytes(b"")
    assert read(s3, bucket, "k", PartNumber=1) == b""


def test_tags_are_stored_copied_and_replaced(site, s3, bucket, home_dir):
    def tags_of(key):
        return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(Bucket=bucket, Key=key)["TagSet"]}

    tags = {"a b": "<ü&>", "empty": ""}
    etag = s3.put_object(Bucket=bucket, Key="k", Body=b"x", Tagging=urllib.parse.urlencode(tags))["ETag"]
    s3.copy_object(Bucket=bucket, Key="copy", CopySource=f"{bucket}/k")
    s3.copy_object(Bucket=bucket, Key="new", CopySource=f"{bucket}/k", TaggingDirective="REPLACE", Tagging="n=1")
    upload_in_parts(s3, bucket, "parts", [b"x"], Tagging="p=2")
    assert [tags_of(key) for key in ("k", "copy", "new", "parts")] == [tags, tags, {"n": "1"}, {"p": "2"}]
    at = {"Bucket": bucket, "Key": "k"}
    s3.put_object_tagging(**at, Tagging={"TagSet": [{"Key": "only", "Value": "one"}]})
    reply = s3.get_object(**at)
    assert (reply["Body"].read(), reply["ETag"], reply["TagCount"]) == (b"x", etag, 1)
    for wrong in ([("k", "1"), ("k", "2")], [("k" * 129, "")], [(str(number), "") for number in range(11)]):
        tag_set = [{"Key": key, "Value": value} for key, value in wrong]
        assert code_of(s3.put_object_tagging, **at, Tagging={"TagSet": tag_set}) == "InvalidTag"
    assert code_of(site.gateway.s3(site.bob).delete_object_tagging, **at) == "AccessDenied"
    (home_dir / "k").write_bytes(b"edited")
    assert tags_of("k") == {"only": "one"}
    s3.delete_object_tagging(**at)
    assert tags_of("k") == {}


def test_cross_origin_requests_follow_the_cors_rules_of_the_bucket(site, s3, bucket):
    def preflight(origin, method, headers=""):
        announced = {"Origin": origin, "Access-Control-Request-Method": method}
        return fetch(site, url, "OPTIONS", headers=announced | {"Access-Control-Request-Headers": headers})

    url, app = s3.generate_presigned_url("put_object", {"Bucket": bucket, "Key": "k"}), "https://app.example.com"
    assert preflight(app, "PUT").status == 403
    assert code_of(s3.get_bucket_cors, Bucket=bucket) == "NoSuchCORSConfiguration"
    rule = {"AllowedOrigins": ["https://*.example.com"], "AllowedMethods": ["PUT"], "AllowedHeaders": ["x-amz-*"]}
    rules = {"CORSRules": [rule | {"ExposeHeaders": ["ETag"], "MaxAgeSeconds": 60}]}
    assert code_of(site.gateway.s3(site.bob).put_bucket_cors, Bucket=bucket, CORSConfiguration=rules) == "AccessDenied"
    s3.put_bucket_cors(Bucket=bucket, CORSConfiguration=rules)
    assert s3.get_bucket_cors(Bucket=bucket)["CORSRules"] == rules["CORSRules"]
    allowed = preflight(app, "PUT", "X-Amz-Meta-A")
    granted = [allowed.headers[f"Access-Control-{name}"] for name in ("Allow-Origin", "Allow-Headers", "Max-Age")]
    assert (allowed.status, granted) == (200, [app, "x-amz-meta-a", "60"])
    refused = [preflight(app, "DELETE"), preflight(app + ".evil", "PUT"), preflight(app, "PUT", "x-other")]
    assert {(reply.status, reply.headers["Access-Control-Allow-Origin"]) for reply in refused} == {(403, None)}
    stored, unsigned = (fetch(site, target, "PUT", b"x", {"Origin": app}) for target in (url, url.partition("?")[0]))
    assert (stored.status, stored.headers["Access-Control-Expose-Headers"]) == (200, "ETag")
    assert (unsigned.status, unsigned.headers["Access-Control-Allow-Origin"]) == (403, app)
    s3.delete_bucket_cors(Bucket=bucket)
    assert preflight(app, "PUT").status == 403


def test_unsupported_calls_return_not_implemented(s3, bucket):
    s3.put_object(Bucket=bucket, Key="k", Body=b"data")
    at = {"Bucket": bucket, "Key": "k"}
    refused = [
        code_of(s3.put_bucket_versioning, Bucket=bucket, VersioningConfiguration={"Status": "Enabled"}),
        code_of(s3.put_bucket_policy, Bucket=bucket, Policy="{}"),
        code_of(s3.get_bucket_tagging, Bucket=bucket),
        code_of(s3.get_bucket_lifecycle_configuration, Bucket=bucket),
        code_of(s3.put_object_acl, **at, ACL="private"),
        code_of(s3.delete_object, **at, VersionId="1"),
        code_of(s3.put_object, **at, ACL="public-read"),
        code_of(s3.put_object, **at, ServerSideEncryption="AES256"),
    ]
    assert set(refused) == {"NotImplemented"}
    assert read(s3, bucket, "k") == b"data"


def test_an_upload_over_a_file_keeps_its_protection_mode(site, s3, bucket):
    data, where, path = os.urandom(MIB), {"Bucket": bucket, "Key": "k"}, f"/{bucket}/k"
    s3.put_object(**where, Body=b"old")
    s3.put_object(Bucket=bucket, Key="source", Body=data)
    site.volume.request("protect", path, "Replica3")

    assert site.gateway.request(site.alice, "PUT", f"/v1/fs{path}", data).status < 300
    s3.put_object(**where, Body=data)
    s3.copy_object(**where, CopySource=f"{bucket}/source")
    where["UploadId"] = s3.create_multipart_upload(**where)["UploadId"]
    part = {"PartNumber": 1, "ETag": s3.upload_part(**where, PartNumber=1, Body=data)["ETag"]}
    s3.complete_multipart_upload(**where, MultipartUpload={"Parts": [part]})

    query = f"SELECT protection FROM files WHERE path = '{path}'"
    assert site.volume.request("sql", query, "--fresh")["rows"] == [["Replica3"]]
    assert read(s3, bucket, "k") == data
