"""A volume that has a backup's metadata, and whose segments are still to be stored (ADR 82)."""

from typing import Final

import msgspec

from dwd.model.ids import NO_BRICK
from dwd.model.segment import Segment

RESTORES: Final = "unfinished restores"  # a kind of document
CURRENT: Final = "current"


class UnfinishedRestore(msgspec.Struct, frozen=True):
    """The backup from which the volume is to be filled."""

    backup: str
    merkle_root: str


def is_unfilled(segment: Segment) -> bool:
    """Return whether a segment is in use, and none of its shards has a brick."""
    return segment.live > 0 and set(segment.bricks) == {NO_BRICK}
