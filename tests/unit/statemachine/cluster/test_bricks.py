"""Bricks as all nodes know them: registered, changed, entombed; and where a segment's shards are."""

import errno

import pytest
from msgspec.structs import replace

from dwd.model.buckets import ONE_OBJECT
from dwd.model.ids import NO_BRICK, BrickId, LogIndex, NodeId, SegmentId
from dwd.model.segment import Segment
from dwd.model.topology import BrickAdminState
from dwd.statemachine.schema.commands import (
    MigrateShards,
    PutBrick,
    RaiseVersion,
    RecordScrub,
    ReencodeSegment,
    SetAttributes,
)
from dwd.statemachine.schema.region_commands import CreateRegionGroup
from tests.unit.statemachine.volume import MIRROR, Volume

ONE, TWO, THREE = BrickId(1), BrickId(2), BrickId(3)


def put(
    number: int, standing: BrickAdminState = BrickAdminState.ACTIVE, weight: float = 1.0, note: str = ""
) -> PutBrick:
    """A brick of node 1."""
    return PutBrick(BrickId(number), bytes([number % 256]) * 16, NodeId(1), weight, standing, f"node {number}", note)


def test_bricks_are_registered(volume: Volume) -> None:
    """Each has its record, in the order of ids, and says since when it stands as it does."""
    volume.do(put(2))
    volume.do(put(1, weight=0.5))
    registered = volume.now
    assert [brick.id for brick in volume.state.bricks()] == [1, 2]
    volume.do(put(1, weight=2.0, note="heavier"))
    brick = volume.state.find_brick(ONE)
    assert brick is not None
    assert (brick.weight, brick.note, brick.node, brick.domain, brick.uuid) == (2.0, "heavier", 1, "node 1", b"\1" * 16)
    assert brick.since == registered
    volume.do(put(1, BrickAdminState.DRAINING))
    brick = volume.state.find_brick(ONE)
    assert brick is not None
    assert (brick.standing, brick.since) == (BrickAdminState.DRAINING, volume.now)
    assert volume.state.find_brick(THREE) is None


def test_removed_brick_stays_removed(volume: Volume) -> None:
    """Its id is never used again: the record is a tombstone, and no command changes it."""
    volume.do(put(1))
    volume.do(put(1, BrickAdminState.REMOVED))
    for standing in BrickAdminState:
        assert volume.refused(put(1, standing)) == errno.EEXIST


def test_one_id_given_by_two_nodes(volume: Volume) -> None:
    """The second is refused; a disk that is carried to another node is the same brick there."""
    volume.do(put(1))
    other = replace(put(1), node=NodeId(2))
    assert volume.refused(replace(other, uuid=b"x" * 16)) == errno.EEXIST
    volume.do(other)
    found = volume.state.find_brick(ONE)
    assert found is not None
    assert found.node == NodeId(2)


@pytest.mark.parametrize("bad", [put(0), put(-1), put(1, weight=-1.0), put(1, weight=float("nan"))])
def test_what_is_no_brick(volume: Volume, bad: PutBrick) -> None:
    """Ids begin at 1, weights at 0."""
    assert volume.refused(bad) == errno.EINVAL


def mirrored(volume: Volume) -> Segment:
    """A segment with shards on bricks 1 and 2."""
    volume.do(put(1))
    volume.do(put(2))
    volume.do(put(3))
    file = volume.make(b"file").number
    segment = volume.segment(b"bytes", MIRROR)
    volume.store_whole(file, segment)
    found = volume.state.find_segment(segment.id)
    assert found is not None
    return found


def test_rehouse(volume: Volume) -> None:
    """A segment's shards are where a repair has put them; nothing else of it changes."""
    segment = mirrored(volume)
    for old, new in (((ONE, TWO), (ONE, THREE)), ((ONE, THREE), (NO_BRICK, NO_BRICK)), ((NO_BRICK,) * 2, (TWO, ONE))):
        volume.do(MigrateShards(segment.id, old, new))
        found = volume.state.find_segment(segment.id)
        assert found is not None
        assert (found.bricks, found.live, found.digest) == (new, segment.live, segment.digest)


def test_reencoding_keeps_the_intended_protection(volume: Volume) -> None:
    segment, bucket = mirrored(volume), (BrickId(1001),)
    there = ReencodeSegment(segment.id, (ONE, TWO), ONE_OBJECT, bucket)
    assert volume.refused(there) == errno.EOPNOTSUPP
    for version in (2, 3):
        volume.do(RaiseVersion(version))
    volume.do(put(1001))
    assert volume.refused(put(1002)) == errno.EEXIST
    assert volume.refused(CreateRegionGroup(b"g" * 16, "east")) == errno.EOPNOTSUPP
    assert volume.refused(ReencodeSegment(segment.id, (ONE, TWO), MIRROR, (ONE, *bucket))) == errno.EINVAL
    volume.do(there)
    assert volume.refused(there) == errno.ESTALE
    moved = volume.state.find_segment(segment.id)
    assert (moved.protection, moved.wanted, moved.is_fallback) == (ONE_OBJECT, MIRROR, False)
    volume.do(ReencodeSegment(segment.id, bucket, MIRROR, (ONE, TWO)))
    assert replace(volume.state.find_segment(segment.id), changed=segment.changed) == segment


def test_rehouse_that_comes_too_late(volume: Volume) -> None:
    """Another was faster, or nothing lives in it any more: refused, so that the shard that was made can go."""
    segment = mirrored(volume)
    assert volume.refused(MigrateShards(segment.id, (ONE, THREE), (TWO, THREE))) == errno.ESTALE
    assert volume.refused(MigrateShards(SegmentId(5), (ONE, TWO), (TWO, THREE))) == errno.ENOENT
    found = volume.find(b"file")
    assert found is not None
    volume.do(SetAttributes(found.number, size=0))
    assert volume.refused(MigrateShards(segment.id, (ONE, TWO), (TWO, THREE))) == errno.ENOENT


@pytest.mark.parametrize("new", [(ONE,), (ONE, ONE), (ONE, TWO, THREE), ()])
def test_rehouse_to_where_it_cannot_be(volume: Volume, new: tuple[BrickId, ...]) -> None:
    """Every shard has a brick, and no brick has two."""
    assert volume.refused(MigrateShards(mirrored(volume).id, (ONE, TWO), new)) == errno.EINVAL


def test_scrub(volume: Volume) -> None:
    """The last word on it is kept."""
    assert volume.state.scrub() is None
    volume.do(RecordScrub(1, SegmentId(2), 0, 3, 4, 5))
    volume.do(RecordScrub(1, SegmentId(9), 7, 30, 40, 5))
    found = volume.state.scrub()
    assert found is not None
    assert (found.started, found.cursor, found.finished, found.segments, found.bytes, found.damaged) == (
        1,
        9,
        7,
        30,
        40,
        5,
    )


def test_a_record_that_has_changed_is_not_written_over(volume: Volume) -> None:
    """What was decided from an older one, or from there being none, is refused."""
    volume.do(replace(put(1), seen=LogIndex(0)))
    assert volume.refused(replace(put(1), seen=LogIndex(0))) == errno.ESTALE
    seen = volume.state.find_brick(ONE)
    assert seen is not None
    volume.do(replace(put(1, BrickAdminState.DRAINING), seen=seen.changed))
    assert volume.refused(replace(put(1, weight=2.0), seen=seen.changed)) == errno.ESTALE
    found = volume.state.find_brick(ONE)
    assert found is not None
    assert (found.standing, found.weight) == (BrickAdminState.DRAINING, 1.0)


def test_shards_are_not_named_on_a_brick_that_was_removed(volume: Volume) -> None:
    """What is named anew must be there; what was there before may have been given up since."""
    segment = mirrored(volume)
    volume.do(put(3, BrickAdminState.REMOVED))
    assert volume.refused(MigrateShards(segment.id, (ONE, TWO), (ONE, THREE))) == errno.ESTALE
    volume.do(put(4))
    volume.do(put(1, BrickAdminState.REMOVED))
    volume.do(MigrateShards(segment.id, (ONE, TWO), (ONE, BrickId(4))))
