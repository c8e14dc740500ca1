"""Direct access to the objects of a bucket brick that no daemon is serving, for offline recovery. Blocks."""

from collections.abc import Callable
from contextlib import closing
from functools import cached_property

import attrs

from dwd.bricks.io.bucket import SHARDS, STRAYS, shard_key, shard_name, shard_of
from dwd.model.buckets import parse_s3_url
from dwd.model.ids import BrickId, SegmentId
from dwd.net.s3 import S3Bucket


@attrs.frozen
class BucketSurvey:
    """The segments in a bucket brick, each of which is one object. Methods raise the errors of `S3Bucket`."""

    url: str
    brick: BrickId

    def holds(self, segment: SegmentId) -> bool:
        """Return whether a segment is in service, or in the quarantine from which a daemon restores it."""
        return segment in self._serving or segment in self._quarantined

    def highest_segment(self, also: str) -> int:
        """Return the highest segment ID, counting the folder `also`, or 0."""
        return max((*self._serving, *self._quarantined, *self._segments(f"{also}/")), default=0)

    def set_aside(self, is_known: Callable[[SegmentId], bool], folder: str, *, dry_run: bool) -> int:
        """Move the objects of unknown segments to a folder, and count them."""
        unknown, (name, prefix) = [one for one in self._serving if not is_known(one)], parse_s3_url(self.url)
        with closing(S3Bucket(name)) as bucket:
            for segment in () if dry_run else unknown:
                bucket.move(prefix + shard_key(segment, 0), f"{prefix}{folder}/{shard_name(segment, 0)}")
        return len(unknown)

    @cached_property
    def _serving(self) -> set[SegmentId]:
        return self._segments(SHARDS)

    @cached_property
    def _quarantined(self) -> set[SegmentId]:
        return self._segments(STRAYS)

    def _segments(self, folder: str) -> set[SegmentId]:
        name, prefix = parse_s3_url(self.url)
        with closing(S3Bucket(name)) as bucket:
            return {shard[0] for one in bucket.list(prefix + folder) if (shard := shard_of(one.key)) is not None}
