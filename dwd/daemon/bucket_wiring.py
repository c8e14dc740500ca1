"""Wiring of bucket bricks."""

from dwd.bricks.buckets import OpenBucket
from dwd.bricks.io.bucket import BucketBrick
from dwd.daemon.config import ServeOptions
from dwd.model.ids import VolumeId


def opener(options: ServeOptions, volume: VolumeId) -> OpenBucket:  # noqa: ARG001
    """Return the function with which a node opens its volume's bucket bricks."""
    return lambda url, brick: BucketBrick(url, volume, brick)
