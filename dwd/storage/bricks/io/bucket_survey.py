"""Direct access to the objects of a bucket brick that no daemon is serving, for offline recovery. Blocks."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cached_property
from itertools import chain, filterfalse

import attrs

from dwd.model.buckets import parse_s3_url
from dwd.model.ids import BrickId, SegmentId
from dwd.storage.bricks.io.bucket import QUARANTINE, SHARDS, shard_key, shard_name, shard_of
from dwd.system.net.s3 import S3Bucket


@attrs.frozen
class BucketSurvey:
    """The segments in a bucket brick, each of which is one object. Methods raise the errors of `S3Bucket`."""

    url: str
    brick: BrickId
    _scratch: sqlite3.Connection  # holds the listing

    def holds(self, segment: SegmentId) -> bool:
        """Return whether a segment is in service, or in the quarantine from which a daemon restores it."""
        return self._listing.execute("SELECT 1 FROM listed WHERE id = ?", (segment.to_bytes(8),)).fetchone() is not None

    def segments(self, also: str) -> Iterator[SegmentId]:
        """Yield all segment IDs, including those in the directory `also`."""
        return chain(self._listed(is_serving=True), self._listed(is_serving=False), self._segments(f"{also}/"))

    def quarantine(self, is_known: Callable[[SegmentId], bool], directory: str, *, dry_run: bool) -> int:
        """Move the objects of unknown segments to a directory, and count them."""
        count, (name, prefix) = 0, parse_s3_url(self.url)
        with closing(S3Bucket(name)) as bucket:
            for segment in filterfalse(is_known, self._listed(is_serving=True)):
                count += 1
                if not dry_run:
                    bucket.move(prefix + shard_key(segment, 0), f"{prefix}{directory}/{shard_name(segment, 0)}")
        return count

    @cached_property
    def _listing(self) -> sqlite3.Connection:
        self._scratch.execute("CREATE TABLE listed (id BLOB PRIMARY KEY, is_serving INTEGER) WITHOUT ROWID")
        for directory in (SHARDS, QUARANTINE):
            rows = ((segment.to_bytes(8), directory == SHARDS) for segment in self._segments(directory))
            self._scratch.executemany("INSERT OR IGNORE INTO listed VALUES (?, ?)", rows)
        return self._scratch

    def _listed(self, *, is_serving: bool) -> Iterator[SegmentId]:
        for (raw,) in self._listing.execute("SELECT id FROM listed WHERE is_serving = ?", (is_serving,)):
            yield SegmentId(int.from_bytes(raw))

    def _segments(self, directory: str) -> Iterator[SegmentId]:
        name, prefix = parse_s3_url(self.url)
        with closing(S3Bucket(name)) as bucket:
            for s3_object in bucket.list(prefix + directory):
                if (shard := shard_of(s3_object.key)) is not None:
                    yield shard[0]
