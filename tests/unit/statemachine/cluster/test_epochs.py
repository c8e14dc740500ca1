"""Epochs: each start of each node has one, and segments of an earlier start are not committed any more."""

import errno

from msgspec.structs import replace

from dwd.model.cluster import FIRST_NODE, NodeAdminState
from dwd.model.ids import Epoch, InodeNumber, NodeId, segment_id
from dwd.statemachine.cluster.epochs import epoch_opener, is_over
from dwd.statemachine.schema import keys
from dwd.statemachine.schema.commands import FileData, OpenEpoch, PutNode, Relocate, StoreData
from tests.unit.statemachine.volume import Volume

ONE, TWO = NodeId(1), NodeId(2)


def test_epochs_know_who_opened_them(volume: Volume) -> None:
    """Whose an epoch is, is known for each; those of before there were nodes are the first node's."""
    volume.do(OpenEpoch())
    for node in (ONE, ONE, TWO, ONE, TWO, TWO):
        volume.do(OpenEpoch(node))
    assert [epoch_opener(volume.state, Epoch(number)) for number in range(1, 8)] == [1, 1, 1, 2, 1, 2, 2]
    assert epoch_opener(volume.state, Epoch(1)) == FIRST_NODE
    assert [volume.state.newest_epoch(node) for node in (ONE, TWO)] == [5, 7]


def test_one_node_has_one_row(volume: Volume) -> None:
    """However often it starts."""
    for _ in range(9):
        volume.do(OpenEpoch(ONE))
    assert len(list(volume.store.range(*keys.table(b"Y")))) == 1


def store(volume: Volume, epoch: int, file: InodeNumber) -> StoreData:
    """A segment that a daemon wrote in its epoch."""
    segment = replace(volume.segment(b"bytes"), id=segment_id(Epoch(epoch), 9))
    return StoreData(segment, (FileData(file, ((0, 5, 0),)),))


def test_segment_of_an_earlier_start(volume: Volume) -> None:
    """A command that comes after its node has started anew is refused: the sweep may have taken its shards."""
    file = volume.make(b"file").number
    for node in (ONE, TWO, ONE):
        volume.do(OpenEpoch(node))
    late = store(volume, 1, file)
    assert volume.refused(late) == errno.ESTALE
    assert late.segment is not None
    assert volume.refused(Relocate(late.segment, ())) == errno.ESTALE
    assert volume.inode(file).size == 0


def test_segment_of_a_node_that_was_removed(volume: Volume) -> None:
    """The leader sweeps what it left, so it comes too late, also where nobody has started since."""
    file = volume.make(b"file").number
    place = ("127.0.0.1:1", "default", "default", "default")
    for node in (ONE, TWO):
        volume.do(PutNode(node, f"n{node}", *place, NodeAdminState.ACTIVE, witness=False))
        volume.do(OpenEpoch(node))
    late = store(volume, 2, file)
    assert not is_over(volume.state, Epoch(2))
    volume.do(PutNode(TWO, "n2", *place, NodeAdminState.REMOVED, witness=False))
    assert is_over(volume.state, Epoch(2))
    assert not is_over(volume.state, Epoch(1))
    assert volume.refused(late) == errno.ESTALE


def test_segments_of_other_nodes_newest_starts(volume: Volume) -> None:
    """That somebody else started since does not matter, nor an epoch that nobody is known to have opened."""
    file = volume.make(b"file").number
    volume.do(OpenEpoch())
    for node in (ONE, TWO):
        volume.do(OpenEpoch(node))
    for epoch in (1, 2, 3):
        op = store(volume, epoch, file)
        assert op.segment is not None
        volume.written[op.segment.id] = b"%d" % epoch * 5
        volume.do(op)
        assert volume.read(file) == b"%d" % epoch * 5
