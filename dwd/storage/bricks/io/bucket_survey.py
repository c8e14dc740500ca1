"""Direct access to the objects of a bucket brick that no daemon is serving, for offline recovery. Blocks."""

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cached_property
from itertools import chain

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

    def holds(self, segment: SegmentId) -> bool:
        """Return whether a segment is in service, or in the quarantine from which a daemon restores it."""
        return segment in self._serving or segment in self._quarantined

    def segments(self, also: str) -> Iterator[SegmentId]:
        """Yield all segment IDs, including those in the directory `also`."""
        return chain(self._serving, self._quarantined, self._segments(f"{also}/"))

    def quarantine(self, is_known: Callable[[SegmentId], bool], directory: str, *, dry_run: bool) -> int:
        """Move the objects of unknown segments to a directory, and count them."""
        unknown, (name, prefix) = (
            [segment for segment in self._serving if not is_known(segment)],
            parse_s3_url(self.url),
        )
        with closing(S3Bucket(name)) as bucket:
            for segment in () if dry_run else unknown:
                bucket.move(prefix + shard_key(segment, 0), f"{prefix}{directory}/{shard_name(segment, 0)}")
        return len(unknown)

    @cached_property
    def _serving(self) -> set[SegmentId]:
        return self._segments(SHARDS)

    @cached_property
    def _quarantined(self) -> set[SegmentId]:
        return self._segments(QUARANTINE)

    def _segments(self, directory: str) -> set[SegmentId]:
        name, prefix = parse_s3_url(self.url)
        with closing(S3Bucket(name)) as bucket:
            return {
                shard[0]
                for s3_object in bucket.list(prefix + directory)
                if (shard := shard_of(s3_object.key)) is not None
            }
