"""The S3 client and the bucket brick against each real S3 server."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import pytest

from dwd.codec.shard_header import HEADER_BYTES
from dwd.model.buckets import FIRST_BUCKET, parse_s3_url
from dwd.model.errors import BrickFault, CorruptShard, NotFound, NotPermitted, ShardMissing, VolumeMismatch
from dwd.storage.bricks.io.bucket import BucketOpener, shard_key
from dwd.storage.bricks.io.bucket_identity import check_prefix_unused, make_bucket_brick
from dwd.storage.bricks.io.bucket_traffic import BucketTraffic
from dwd.system.net.s3 import S3Bucket
from tests.contract import brick_rules
from tests.harness.external import keys_below, new_prefix
from tests.harness.s3_server import BUCKET, SERVERS, s3_server
from tests.harness.sizes import sampled
from tests.unit.storage.bricks.io.brick import INDEX, OTHER, SEGMENT, VOLUME, shards

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=sampled(SERVERS, len(SERVERS)))
def bucket(request, tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("s3"), request.param) as variables, pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        with closing(S3Bucket(BUCKET)) as client:
            yield client


@pytest.fixture
def subject(bucket):
    url, traffic = new_prefix(), BucketTraffic()
    make_bucket_brick(url, VOLUME, FIRST_BUCKET)
    with closing(BucketOpener(VOLUME, traffic)(url, FIRST_BUCKET)) as brick:
        prefix = parse_s3_url(url)[1]
        yield SimpleNamespace(
            brick=brick, url=url, prefix=prefix, key=prefix + shard_key(SEGMENT, INDEX), traffic=traffic
        )


def test_a_bucket_brick_meets_the_brick_contract(subject, monkeypatch):
    for check in (
        brick_rules.test_a_nonblocking_read_returns_the_data_or_none,
        brick_rules.test_a_whole_body_is_read_into_a_buffer,
        brick_rules.test_a_shard_of_the_maximum_segment_size_is_stored,
        brick_rules.test_a_removed_shard_is_gone,
        brick_rules.test_a_range_outside_the_body_is_corrupt,
        lambda bucket_subject: brick_rules.test_a_quarantined_shard_is_restored_only_with_a_matching_digest(
            bucket_subject, monkeypatch
        ),
        brick_rules.test_concurrent_threads_read_back_their_own_shards,
    ):
        for shard in list(subject.brick.list_shards()):
            subject.brick.remove_shard(*shard)
        check(subject)


def test_ranges_cost_one_request_once_the_header_is_known(bucket, subject):
    page, body = shards(length=4_000_000)[INDEX]
    bucket.put(subject.key, page + body)
    ranges = [(500_000, 10), (700_001, 40_000), (0, 1), (5, len(body) - 5), (len(body) - 1, 1)]
    before = subject.traffic.requests()["get", "ok"]
    for start, length in ranges:
        assert subject.brick.read(SEGMENT, INDEX, start, length, wait=True) == body[start : start + length]
    assert subject.traffic.requests()["get", "ok"] - before == len(ranges) + 1


def test_a_shard_is_never_overwritten(subject):
    image = shards(length=8_000_000)[INDEX]
    subject.brick.write_shard(SEGMENT, INDEX, image)
    subject.brick.write_shard(SEGMENT, INDEX, image)  # as after a lost reply
    with pytest.raises(BrickFault, match="already exists"):
        subject.brick.write_shard(SEGMENT, INDEX, shards(length=64)[INDEX])
    assert subject.brick.read(SEGMENT, INDEX, 0, len(image[1]), wait=True) == image[1]


def test_the_server_enforces_conditional_writes(subject):
    assert subject.brick.probe_protection() == ""


def test_damaged_and_missing_objects_are_detected(bucket, subject):
    page, body = shards()[INDEX]
    flipped = page + bytes([body[0] ^ 1]) + body[1:]
    for content in (flipped, page + body[:100], page[: HEADER_BYTES // 2], b"", b"".join(shards(volume=OTHER)[INDEX])):
        bucket.put(subject.key, content)
        for read in brick_rules.read_operations(subject.brick, len(body)):
            with pytest.raises(CorruptShard):
                read()
    bucket.delete([subject.key])
    for read in brick_rules.read_operations(subject.brick, len(body)):
        with pytest.raises(ShardMissing):
            read()


def test_objects_are_created_read_moved_and_listed(bucket):
    data = os.urandom(1000)
    assert bucket.get("objects/a", 10) is None
    assert bucket.create("objects/a", data)
    assert not bucket.create("objects/a", b"other")
    spans = [(5000, 0), (10, 0), (10, 995), (10, 1000)]
    assert [bucket.get("objects/a", *span) for span in spans] == [data, data[:10], data[995:], b""]
    assert bucket.move("objects/a", "objects/b c+d")
    assert not bucket.move("objects/a", "objects/b c+d")
    assert [entry[:2] for entry in bucket.list("objects/")] == [("objects/b c+d", 1000)]


def test_a_listing_has_many_pages(bucket):
    keys = sorted(f"pages/{number % 7}/{number}" for number in range(40))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda key: bucket.put(key, b"x"), keys))
    with closing(S3Bucket(BUCKET)) as paging:
        event = "provide-client-params.s3.ListObjectsV2"
        paging._client.meta.events.register(event, lambda params, **_: params.update(MaxKeys=3))
        assert sorted(entry.key for entry in paging.list("pages/")) == keys
    bucket.delete([*keys, "pages/absent"])
    assert not list(bucket.list("pages/"))


def test_wrong_settings_are_refused(bucket, subject, monkeypatch):
    with pytest.raises(NotFound, match="does not exist"):
        make_bucket_brick("s3://absent/prefix", VOLUME, FIRST_BUCKET)
    with pytest.raises(VolumeMismatch):
        make_bucket_brick(subject.url, OTHER, FIRST_BUCKET)
    assert keys_below(subject.url) == ["superblock"]
    bucket.delete([subject.prefix + "superblock"])
    with pytest.raises(BrickFault, match="no superblock"):
        subject.brick.probe()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong")
    with pytest.raises(NotPermitted, match="credentials"):
        check_prefix_unused(new_prefix())
