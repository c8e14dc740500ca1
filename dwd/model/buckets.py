"""Bucket bricks: a prefix in an object store that belongs to no node, and that every node opens directly (ADR 50)."""

import re
from collections.abc import Iterable
from typing import Final

from dwd.model.errors import BadConfig
from dwd.model.ids import BrickId, NodeId
from dwd.model.protection import Protection

BUCKET_BRICKS: Final = range(1001, 2000)  # no node assigns these ids; see brick_range()
FIRST_BUCKET: Final = BrickId(BUCKET_BRICKS.start)
NO_NODE: Final = NodeId(0)  # the node in a bucket brick's record
BUCKET_DOMAIN: Final = "external/external/bucket"
ONE_OBJECT: Final = Protection(1, 0)  # how a bucket stores a segment; the object store provides the redundancy
BUCKET_MODE: Final = "bucket"  # shown in place of a protection mode
BUCKET_CAPACITY: Final = 1 << 50  # the nominal size of the volume; an object store reports none
OUTAGE_WAIT_S: Final = 30.0  # how long operations wait for a bucket or brick that has stopped answering
BUCKET_CALL_S_MAX: Final = 120.0  # per shard, with that wait and a slow link
BUCKET_PROBE_S: Final = 15.0  # every request is billed, so a bucket is probed and listed less often than a disk
BUCKET_LISTING_S: Final = 86_400.0
BUCKET_SCRUB_DAYS: Final = 90  # a scrub downloads everything
CACHE_BLOCK_BYTES: Final = 64 * 1024  # the least that is read from a bucket or its cache
_URL: Final = re.compile(r"\s*[A-Za-z][A-Za-z0-9+.-]*://")
_URL_BYTES_MAX: Final = 900  # an S3 key has at most 1024 bytes


def is_bucket(brick: BrickId) -> bool:
    """Return whether a brick id denotes a bucket brick."""
    return brick in BUCKET_BRICKS


def is_url(text: str) -> bool:
    """Return whether a brick was given as a URL rather than a directory."""
    return _URL.match(text) is not None


def parse_s3_url(url: str) -> tuple[str, str]:
    """Return the bucket and the key prefix, which is empty or ends with a slash. Raises BadConfig."""
    scheme, _, rest = url.partition("://")
    bucket, _, path = rest.partition("/")
    if "@" in bucket or (":" in bucket and "@" in path):  # a secret key can contain a slash
        raise BadConfig("an S3 URL must not contain credentials; set them in the AWS environment or a profile")
    if scheme.lower() != "s3" or not bucket:
        raise BadConfig(f"{scheme}:// URLs must have the form s3://BUCKET/PREFIX; set AWS_ENDPOINT_URL for a server")
    return bucket, "".join(f"{part}/" for part in path.split("/") if part)


def bucket_url(text: str) -> str:
    """Return the canonical form of a bucket brick's URL. Raises BadConfig."""
    bucket, prefix = parse_s3_url(text.strip())
    url = f"s3://{bucket}/{prefix}".removesuffix("/")
    if not url.isprintable() or "?" in url or {".", ".."} & set(prefix.split("/")):
        raise BadConfig("an S3 URL must not contain a query, a control character, or the components . and ..")
    if len(url.encode()) > _URL_BYTES_MAX:
        raise BadConfig(f"an S3 URL must not be longer than {_URL_BYTES_MAX} bytes")
    return url


def split_bricks(texts: Iterable[str]) -> tuple[list[str], str | None]:
    """Separate the directories among a new volume's bricks from its bucket, if it has one. Raises BadConfig."""
    given = list(texts)
    urls = [bucket_url(text) for text in given if is_url(text)]
    if urls and len(given) > 1:
        raise BadConfig("a bucket must be a new volume's only brick; to migrate from disks, use `dwd brick add`")
    return ([], urls[0]) if urls else (given, None)
