"""The S3 client against a mock server that sends bad replies."""

import itertools
import time
import traceback
from contextlib import closing

import pytest

from dwd.model.errors import DwError, Fault, NotFound, NotPermitted
from dwd.system.net import s3
from dwd.system.net.s3 import S3Bucket
from tests.external.s3_operations import OPERATIONS
from tests.harness.s3_proxy import HANG_UP, Reply, s3_error, s3_proxy
from tests.harness.s3_server import SECRET, variables_for

HTML = b"<html><body>Please log in</body></html>"
NAMESPACE = "http://s3.amazonaws.com/doc/2006-03-01/"
BAD = {
    "html": Reply(200, HTML, {"Content-Type": "text/html", "ETag": '"1"'}),
    "empty": Reply(200),
    "cut off": Reply(200, b"<ListBucketResult><IsTruncated>false</IsTruncated><Cont"),
    "wrong root": Reply(200, b"<Other><IsTruncated>false</IsTruncated><ETag>1</ETag></Other>"),
    "error in 200": s3_error(200, "InternalError"),
    "html 404": Reply(404, HTML),
    "empty 404": Reply(404),
    "other 404": s3_error(404, "NoSuchBucket"),
    "html 412": Reply(412, HTML),
    "html 416": Reply(416, HTML),
    "redirect": Reply(302),
    "hang up": HANG_UP,
}


def page(*keys, token=None):
    entry = "<Contents><Key>{}</Key><Size>1</Size><LastModified>2020-01-01T00:00:00Z</LastModified></Contents>"
    more = f"<IsTruncated>true</IsTruncated><NextContinuationToken>{token}</NextContinuationToken>"
    end = "<IsTruncated>false</IsTruncated>" if token is None else more
    body = f'<ListBucketResult xmlns="{NAMESPACE}">{end}{"".join(map(entry.format, keys))}</ListBucketResult>'
    return Reply(200, body.encode())


@pytest.fixture(scope="module")
def connected():
    with s3_proxy() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in variables_for(server.endpoint).items():
            patch.setenv(name, value)
        patch.setattr(s3, "_BACKOFF_S", 0.0)
        with closing(S3Bucket("bucket")) as bucket:
            yield server, bucket


@pytest.fixture
def scripted_client(connected):
    """A function that returns a client whose requests get the given replies, in a cycle."""
    server, bucket = connected

    def script(*replies):
        cycle = itertools.cycle(replies)
        server.fault = lambda _: next(cycle)
        server.counts.clear()
        return bucket

    return script


@pytest.mark.parametrize("reply", BAD)
def test_a_bad_reply_fails_every_operation(connected, scripted_client, reply):
    for name, operation in OPERATIONS.items():
        if (name, reply) != ("delete", "empty"):  # which is how some servers confirm a deletion
            with pytest.raises((Fault, NotFound)):
                operation(scripted_client(BAD[reply]))
            assert name == "delete" or not connected[0].counts["DELETE"]


@pytest.mark.parametrize(
    "replies",
    [
        [page("p/a", token="1"), page("p/b", token="1")],
        [page(token="1"), page(token="2"), page(token="3")],
        [page("p/a", token="1"), page("p/a", token="2"), page()],
        [page("p/a", token="")],
        [page("other/a")],
        [Reply(200, b"<ListBucketResult/>")],
        [Reply(200, page().body.replace(b"false", b"maybe"))],
        [Reply(200, page("p/a").body.replace(b"<Size>1", b"<Size>x"))],
        [Reply(200, page("p/a").body.replace(b"<Key>p/a</Key>", b""))],
        [Reply(200, b'<!DOCTYPE x [<!ENTITY a "b">]>' + page().body)],
    ],
)
def test_a_listing_that_cannot_be_completed_is_an_error(scripted_client, replies):
    with pytest.raises(Fault, match=r"listing|invalid reply"):
        list(scripted_client(*replies).list("p/"))


def test_a_listing_accepts_empty_truncated_pages_and_any_xml_namespace(scripted_client):
    prefixed = page("p/b", token="3").body.replace(b"<", b"<s3:").replace(b"<s3:/", b"</s3:")
    plain = page("p/c").body.replace(f' xmlns="{NAMESPACE}"'.encode(), b"")
    replies = page("p/a", token="1"), page(token="2"), Reply(200, prefixed.replace(b"xmlns", b"xmlns:s3"))
    assert [entry.key for entry in scripted_client(*replies, Reply(200, plain)).list("p/")] == ["p/a", "p/b", "p/c"]


@pytest.mark.parametrize(
    "reply",
    [
        Reply(200, b"0123456789", {"ETag": '"1"'}),
        Reply(206, b"0123", {"Content-Range": "bytes 0-3/10"}),
        Reply(206, b"23", {"Content-Range": "bytes 2-3/10"}),
        Reply(206, b"23", {"Content-Range": "bytes 2-5/10"}),
        Reply(206, b"23", {"Content-Range": "bytes 2-5/10", "Content-Length": "4"}),
    ],
)
def test_only_the_requested_range_is_accepted(scripted_client, reply):
    with pytest.raises(Fault):
        scripted_client(reply).get("p/a", 4, 2)
    assert scripted_client(reply, Reply(206, b"2345", {"Content-Range": "bytes 2-5/10"})).get("p/a", 4, 2) == b"2345"


def test_throttling_backs_off(connected, scripted_client, monkeypatch):
    monkeypatch.setattr(s3, "_BACKOFF_S", 0.02)
    began = time.monotonic()
    assert not list(scripted_client(*[s3_error(503, "SlowDown"), Reply(429)] * 2, page()).list("p/"))
    assert time.monotonic() - began >= 0.01 * (1 + 2 + 4 + 8)
    monkeypatch.setattr(s3, "_BACKOFF_S", 0.0)
    with pytest.raises(Fault, match="SlowDown"):
        scripted_client(s3_error(503, "SlowDown")).put("p/a", b"x")
    assert connected[0].counts == {"PUT": 8}


def test_errors_do_not_quote_credentials(connected, scripted_client, monkeypatch):
    quoting = f"<Error><Code>InvalidToken</Code><Message>{SECRET}</Message></Error>".encode()
    with pytest.raises(NotPermitted) as refused:
        scripted_client(Reply(400, quoting)).get("p/a", 1)
    monkeypatch.setenv("AWS_SESSION_TOKEN", f"{SECRET}\nx")
    monkeypatch.setenv("AWS_ENDPOINT_URL", connected[0].endpoint.replace("//", f"//user:{SECRET}@"))
    with pytest.raises(DwError) as invalid, closing(S3Bucket("bucket")) as bucket:
        bucket.get("p/a", 1)
    assert SECRET not in "".join(traceback.format_exception(refused.value) + traceback.format_exception(invalid.value))
