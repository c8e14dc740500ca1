"""Nodes and tokens: an id is given once, a name has one bearer, a token lets one key in."""

import errno

import pytest
from msgspec.structs import replace

from dwd.model.cluster import NodeAdminState
from dwd.model.ids import BrickId, Epoch, LogIndex, NodeId, segment_id
from dwd.model.limits import NODES_MAX, TOKENS_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.topology import Domain
from dwd.statemachine.cluster.nodes import node_named
from dwd.statemachine.schema.commands import FileData, OpenEpoch, PutNode, PutToken, StoreData, UseToken
from dwd.statemachine.schema.outcomes import Refused
from tests.unit.statemachine.volume import STEP_NS, Volume

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
SECRET, OTHER = b"s" * 32, b"o" * 32
NEVER = 1 << 62
SEGMENT = Segment(LogIndex(0), segment_id(Epoch(1), 1), Protection(1, 0), 10, 0, (BrickId(1),), bytes(32))


def node(number: int, name: str, standing: NodeAdminState = NodeAdminState.ACTIVE) -> PutNode:
    """A record of a node."""
    return PutNode(NodeId(number), name, f"{name}:7420", "eu", "z", "r1", standing, witness=False)


def use(secret: bytes = SECRET, name: str = "b", key: bytes = b"k" * 32) -> UseToken:
    """A node that joins."""
    return UseToken(secret, name, f"{name}:7420", "eu", "z", "r1", False, key)


def founded(volume: Volume) -> Volume:
    """The first node is there, and a token."""
    volume.do(node(1, "a"))
    volume.do(PutToken(SECRET, NEVER))
    return volume


def test_joining(volume: Volume) -> None:
    """The token gives the next id, and the record that all nodes then have."""
    founded(volume)
    assert volume.do(use()).value == TWO
    found = volume.state.find_node(TWO)
    assert found is not None
    assert (found.name, found.address, found.standing, found.joined) == (
        "b",
        "b:7420",
        NodeAdminState.ACTIVE,
        volume.now,
    )
    assert found.domain == Domain("eu", "r1", "b", "z")
    assert [each.id for each in volume.state.nodes()] == [ONE, TWO]


def test_token_is_used_once(volume: Volume) -> None:
    """Another key, or another name, that comes with a used token is refused."""
    founded(volume).do(use())
    assert volume.refused(use(name="c", key=b"x" * 32)) == errno.EALREADY
    assert volume.refused(use(key=b"x" * 32)) == errno.EALREADY
    assert volume.refused(use(name="c")) == errno.EALREADY


def test_joining_that_lost_its_answer(volume: Volume) -> None:
    """The same key gets the same id again, however late; nothing changes. Not once it is removed."""
    founded(volume).do(use())
    before = volume.rows()
    assert volume.do(use()).value == TWO
    assert volume.rows() == before
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert volume.refused(use()) == errno.EALREADY


def test_unknown_and_expired_tokens(volume: Volume) -> None:
    """A token counts up to its time, by the command's clock; one that was never made is unknown."""
    volume.do(node(1, "a"))
    assert volume.refused(use()) == errno.ENOENT
    volume.do(PutToken(SECRET, volume.now + 2 * STEP_NS))
    volume.do(PutToken(OTHER, NEVER))
    assert volume.refused(use()) == errno.ETIME
    assert volume.do(use(OTHER)).value == TWO


def test_expired_tokens_are_forgotten(volume: Volume) -> None:
    """The next token that is made clears those of the past; so their number is bounded."""
    volume.do(PutToken(SECRET, volume.now + STEP_NS))
    volume.do(PutToken(SECRET, NEVER))
    for number in range(TOKENS_MAX - 1):
        volume.do(PutToken(number.to_bytes(32, "big"), volume.now + TOKENS_MAX * 2 * STEP_NS))
    assert volume.refused(PutToken(OTHER, NEVER)) == errno.EOVERFLOW
    for _ in range(TOKENS_MAX * 2):
        volume.refused(use(OTHER))
    volume.do(PutToken(OTHER, NEVER))
    assert len(list(volume.state.tokens())) == 2


def test_names(volume: Volume) -> None:
    """Two nodes that are present never have one name; that of a removed node is free."""
    founded(volume)
    assert volume.refused(use(name="a")) == errno.EEXIST
    volume.do(use())
    assert volume.refused(node(2, "a")) == errno.EEXIST
    assert volume.refused(node(2, "")) == errno.EINVAL
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert node_named(volume.state, "b") is None
    volume.do(PutToken(OTHER, NEVER))
    assert volume.do(use(OTHER)).value == THREE
    found = node_named(volume.state, "b")
    assert found is not None
    assert found.id == THREE


def test_removed_node_stays_removed(volume: Volume) -> None:
    """Its record is a tombstone: no command changes it, and its id is never given again."""
    founded(volume).do(use())
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert [volume.refused(node(2, "b", standing)) for standing in NodeAdminState] == [errno.EEXIST] * 4


def test_who_leaves_does_not_come_back(volume: Volume) -> None:
    """A record that was read before, and is put late, does not undo the removal; it is present until it is gone."""
    founded(volume).do(use())
    volume.do(node(2, "b", NodeAdminState.LEAVING))
    for standing in (NodeAdminState.ACTIVE, NodeAdminState.DRAINING):
        assert volume.refused(node(2, "b", standing)) == errno.EBUSY
    assert node_named(volume.state, "b") is not None
    volume.do(node(2, "b", NodeAdminState.REMOVED))


@pytest.mark.parametrize("number", [0, -1, 3])
def test_ids_are_given_here(volume: Volume, number: int) -> None:
    """Nobody registers a node under an id that is not the next."""
    volume.do(node(1, "a"))
    assert isinstance(volume.outcome(node(number, "c")), Refused)


def test_since(volume: Volume) -> None:
    """A record says how long the node stands so, not when its address changed."""
    founded(volume)
    joined = volume.state.find_node(ONE)
    assert joined is not None
    volume.do(replace(node(1, "a"), address="elsewhere:1"))
    moved = volume.state.find_node(ONE)
    assert moved is not None
    assert (moved.address, moved.since, moved.joined) == ("elsewhere:1", joined.since, joined.joined)
    volume.do(node(1, "a", NodeAdminState.DRAINING))
    drained = volume.state.find_node(ONE)
    assert drained is not None
    assert (drained.since, drained.joined) == (volume.now, joined.joined)


def test_nodes_are_bounded(volume: Volume) -> None:
    """As many as one leader can serve."""
    for number in range(1, NODES_MAX + 1):
        volume.do(node(number, f"n{number}"))
    volume.do(PutToken(SECRET, NEVER))
    assert volume.refused(use()) == errno.EOVERFLOW
    volume.do(node(7, "n7", NodeAdminState.REMOVED))
    assert volume.do(use()).value == NODES_MAX + 1


def test_what_was_decided_from_an_older_record_is_refused(volume: Volume) -> None:
    """A node that announces itself from what it knew does not take back what was made of it meanwhile."""
    founded(volume)
    assert volume.refused(replace(node(2, "b"), seen=LogIndex(5))) == errno.ESTALE
    volume.do(replace(node(2, "b"), seen=LogIndex(0)))
    seen = volume.state.find_node(TWO)
    assert seen is not None
    volume.do(replace(node(2, "b", NodeAdminState.DRAINING), seen=seen.changed))
    moved = replace(node(2, "b"), address="new:1", seen=seen.changed)
    assert volume.refused(moved) == errno.ESTALE
    assert volume.refused(replace(moved, seen=LogIndex(0))) == errno.ESTALE
    found = volume.state.find_node(TWO)
    assert found is not None
    assert (found.standing, found.address) == (NodeAdminState.DRAINING, "b:7420")
    volume.do(moved := replace(moved, standing=NodeAdminState.DRAINING, seen=found.changed))
    assert volume.refused(moved) == errno.ESTALE


def test_segments_of_a_node_that_was_removed_are_not_named(volume: Volume) -> None:
    """Whoever leads sweeps what it left behind; a command of it that comes late finds that out."""
    volume.do(node(1, "a"))
    volume.do(node(2, "b"))
    epoch = Epoch(volume.do(OpenEpoch(TWO)).value)
    volume.do(OpenEpoch(ONE))
    file = volume.make(b"file").number
    late = StoreData(replace(SEGMENT, id=segment_id(epoch, 1)), (FileData(file, ((0, 10, 0),)),))
    volume.do(late)
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert volume.refused(replace(late, segment=replace(SEGMENT, id=segment_id(epoch, 2)))) == errno.ESTALE
