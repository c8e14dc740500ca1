"""Direct access to the shard files of bricks that no daemon is serving, for offline recovery. Blocks."""

import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

import attrs

from dwd.codec.shard_header import HEADER_BYTES, decode_shard_header
from dwd.model.errors import CorruptShard
from dwd.model.ids import BrickId, Epoch, SegmentId
from dwd.model.partition_ids import epoch_of
from dwd.model.protection import Protection
from dwd.storage.bricks.io.bucket_survey import BucketSurvey
from dwd.storage.bricks.io.faults import brick_errors
from dwd.storage.bricks.io.identity import SHARD_DIRECTORIES, SHARDS, shard_directory
from dwd.system.host.durable_files import make_directories, read_beginning, sync_directory

UNREFERENCED: Final = "unreferenced"  # shards that recovered metadata does not know; never deleted automatically
_QUARANTINE: Final = "strays"
_NAME: Final = re.compile(r"([0-9a-f]{16})\.\d+")


@attrs.frozen
class ShardSurvey:
    """The shard files on a node's available bricks."""

    bricks: Mapping[BrickId, Path]
    bucket: BucketSurvey | None = None

    def holds(self, brick: BrickId, segment: SegmentId, index: int) -> bool:
        """Return whether a brick has a shard, in service or in the quarantine from which a daemon restores it."""
        if self.bucket is not None and brick == self.bucket.brick:
            return self.bucket.holds(segment)
        if brick not in self.bricks:
            return False
        directories = (Path(SHARDS, shard_directory(segment % SHARD_DIRECTORIES)), _QUARANTINE)
        return any(
            os.path.isfile(self.bricks[brick] / directory / f"{segment:016x}.{index}") for directory in directories
        )

    def protection_on_disks(self, segment: SegmentId, digest: bytes) -> Protection | None:
        """Return the mode in which the disks hold a segment with this digest, if they do. Raises BrickFault."""
        for brick in self.bricks.values():
            for path in (brick / SHARDS / shard_directory(segment % SHARD_DIRECTORIES)).glob(f"{segment:016x}.*"):
                with brick_errors(brick, "read a shard header"), suppress(CorruptShard):  # another may be intact
                    if (header := decode_shard_header(read_beginning(path, HEADER_BYTES))).digest == digest:
                        return header.protection
        return None

    def highest_epoch(self) -> Epoch:
        """Return the highest epoch of a segment on any brick, in any group, or 0. Raises BrickFault."""
        found = (segment for brick in self.bricks.values() for segment, _ in _files(brick, _QUARANTINE, UNREFERENCED))
        in_bucket = self.bucket.segments(UNREFERENCED) if self.bucket else ()
        return max(map(epoch_of, chain(found, in_bucket)), default=Epoch(0))

    def quarantine(self, is_known: Callable[[SegmentId], bool], *, dry_run: bool) -> int:
        """Move the shards of unknown segments out of the reach of sweeps, and count them. Raises BrickFault."""
        count = 0 if self.bucket is None else self.bucket.quarantine(is_known, UNREFERENCED, dry_run=dry_run)
        for brick in self.bricks.values():
            before, target = count, brick / UNREFERENCED
            with brick_errors(brick, "set shards aside"):
                for path in (path for segment, path in _files(brick) if not is_known(segment)):
                    count += 1
                    if not dry_run:
                        make_directories(target)
                        path.rename(target / path.name)
                if count > before and not dry_run:
                    sync_directory(target)
        return count


def _files(brick: Path, *also: str) -> Iterator[tuple[SegmentId, Path]]:
    directories = [brick / SHARDS / shard_directory(number) for number in range(SHARD_DIRECTORIES)]
    with brick_errors(brick, "list its shards"):
        for directory in filter(Path.is_dir, (*directories, *(brick / name for name in also))):
            for name in os.listdir(directory):
                if found := _NAME.fullmatch(name):
                    yield SegmentId(int(found[1], 16)), directory / name
