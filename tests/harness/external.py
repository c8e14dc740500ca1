"""Helpers for tests of volumes whose data is in a bucket."""

import itertools
import os
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

from dwd.model.buckets import parse_s3_url
from dwd.net.s3 import S3Bucket
from tests.harness.postgres import postgres_server
from tests.harness.s3_server import BUCKET, s3_server

_NUMBERS = itertools.count()


def new_prefix():
    """Return the URL of a prefix that no test has used."""
    return f"s3://{BUCKET}/volumes/{next(_NUMBERS)}"


@contextmanager
def external_options(parent: Path | None = None) -> Iterator[tuple[str, ...]]:
    """Run an S3 server and PostgreSQL, and yield the options of a new volume on them."""
    with (
        tempfile.TemporaryDirectory(prefix="dws3-", dir=parent) as folder,
        s3_server(Path(folder)) as variables,
        postgres_server(parent) as postgres,
        mock.patch.dict(os.environ, variables),
    ):
        yield "--brick", new_prefix(), "--metadata", postgres.url()


def keys_below(url, folder=""):
    """Return the keys below a folder of a prefix, relative to the prefix."""
    name, prefix = parse_s3_url(url)
    with closing(S3Bucket(name)) as bucket:
        return [one.key.removeprefix(prefix) for one in bucket.list(prefix + folder)]
