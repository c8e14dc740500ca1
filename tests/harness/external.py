"""Helpers for tests of volumes whose data is in a bucket."""

import itertools
from contextlib import closing

from dwd.model.buckets import parse_s3_url
from dwd.net.s3 import S3Bucket
from tests.harness.s3_server import BUCKET

_NUMBERS = itertools.count()


def new_prefix():
    """Return the URL of a prefix that no test has used."""
    return f"s3://{BUCKET}/volumes/{next(_NUMBERS)}"


def keys_below(url, folder=""):
    """Return the keys below a folder of a prefix, relative to the prefix."""
    name, prefix = parse_s3_url(url)
    with closing(S3Bucket(name)) as bucket:
        return [one.key.removeprefix(prefix) for one in bucket.list(prefix + folder)]
