"""A stopped 4+2 volume with the metadata of a large one, as a release without the brick index would have left it.

Its segments describe 8 MiB each, in files of up to 1 TiB. Only the first few have real shards; the shard files of the
others are links to empty files. The scrub is therefore recorded as just finished.
"""

import os
import time
from collections.abc import Iterator
from contextlib import closing
from itertools import combinations, islice
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from dwd.codec.stored_names import shard_file_name
from dwd.codec.volume_identity import VolumeIdentity
from dwd.ec.segment_image import build_shards
from dwd.model.bitmaps import RUN_IDS
from dwd.model.ids import ROOT, BrickId, LogIndex, SegmentId, ShardIndex, segment_id
from dwd.model.limits import SEGMENT_BYTES_MAX
from dwd.model.segment import Extent, PackedRange, Segment
from dwd.statemachine.schema import keys, records
from dwd.statemachine.schema.state import State
from dwd.storage.metastore.sqlite_file import SqliteFile
from dwd.storage.metastore.sqlite_store import SqliteStore
from dwd.system.host.data_dir import read_identity
from tests.cluster.machines import Machine

FILE_SEGMENTS: Final = 1 << 17
_BRICKS: Final = 8
_LAYOUTS: Final = list(combinations(map(BrickId, range(1, _BRICKS + 1)), 6))  # used in turn, which balances the bricks
REAL_SEGMENTS: Final = 16
_SAMPLED_SEGMENTS: Final = 64 * RUN_IDS  # the daemon's samples of the bricks get no further during a run
_SEGMENTS_PER_LINK_TARGET: Final = 10_000
_BATCH_ROWS: Final = 100_000


class LargeNode(Machine):
    """A node with eight bricks."""

    @property
    def bricks(self) -> list[Path]:
        """The directories, in the order of their ids."""
        return [self.root / f"brick-{number}" for number in range(1, _BRICKS + 1)]

    @property
    def identity(self) -> VolumeIdentity:
        """The identity of its volume, once that exists."""
        identity = read_identity(self.data)
        assert identity is not None
        return identity


def create(node: LargeNode, segments: int, *, metadata_only: bool) -> None:
    """Create the volume, with files named 0, 1 and so on. With `metadata_only`, most shard files are left out."""
    node.init("--protection", "4+2")
    node.serve()
    mount = node.mount()
    for first in range(0, segments, FILE_SEGMENTS):
        (mount / str(first // FILE_SEGMENTS)).touch()
    node.unmount()
    node.stop()
    volume = node.identity.volume
    file = SqliteFile.open(store_path(node), volume)
    with closing(SqliteStore(file, volume)) as store:
        rows = _rows(node, State(store), file.applied_index, segments, metadata_only=metadata_only)
        while batch := sorted(islice(rows, _BATCH_ROWS)):
            file.write(batch, file.applied_index)


def store_path(node: Machine) -> Path:
    """Return the path of a node's state store."""
    return node.data / "store/namespace.db"


def _rows(
    node: LargeNode, state: State, index: LogIndex, segments: int, *, metadata_only: bool
) -> Iterator[tuple[bytes, bytes]]:
    identity, length = node.identity, SEGMENT_BYTES_MAX
    directories = [f"{brick}/shards/" for brick in node.bricks]
    inode = state.inode(ROOT)
    for position in range(segments):
        name, part = divmod(position, FILE_SEGMENTS)
        if not part:
            inode = state.inode(state.entry(ROOT, b"%d" % name).number)
            size = min(FILE_SEGMENTS, segments - position) * length
            yield keys.inode(inode.number), records.INODE.encode(replace(inode, size=size, allocated=size))
        number, bricks = segment_id(state.volume.epoch, 1 + position), _LAYOUTS[position % len(_LAYOUTS)]
        paths = (directories[brick - 1] + shard_file_name(number, ShardIndex(i)) for i, brick in enumerate(bricks))
        digest = os.urandom(32)
        if position < REAL_SEGMENTS:
            image = build_shards(identity.volume, number, identity.protection, bytearray(os.urandom(length)), length)
            digest = image.digest
            for path, shard in zip(paths, image.shards, strict=True):
                Path(path).write_bytes(b"".join(shard))
        elif not metadata_only or position < _SAMPLED_SEGMENTS or position >= segments - RUN_IDS:
            empty = f"{node.root}/empty-{position // _SEGMENTS_PER_LINK_TARGET}"
            os.close(os.open(empty, os.O_CREAT, 0o600))
            for path in paths:
                os.link(empty, path)
        segment = Segment(index, number, identity.protection, length, length, bricks, digest)
        contents = records.ContentsRecord(index, (PackedRange(inode.number, part * length, length, 0),))
        yield keys.segment(number), records.SEGMENT.encode(segment)
        yield keys.contents(number), records.CONTENTS.encode(contents)
        yield keys.extent(inode.number, part * length), records.EXTENT.encode(Extent(index, length, number))
    state.volume.stored_bytes += segments * length
    yield keys.VOLUME, records.VOLUME.encode(state.volume)
    now = time.time_ns()
    yield keys.SCRUB, records.SCRUB.encode(records.ScrubRecord(index, now, SegmentId(0), now, segments, 0, 0))
