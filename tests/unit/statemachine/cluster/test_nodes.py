"""Nodes and join tokens: ids are never reused, names are unique, and a token admits one key."""

import errno

import pytest
from msgspec.structs import replace

from dwd.model.cluster import NodeAdminState
from dwd.model.cluster_version import LARGE_CLUSTERS
from dwd.model.ids import BrickId, Epoch, LogIndex, NodeId, segment_id
from dwd.model.limits import TOKENS_MAX
from dwd.model.protection import Protection
from dwd.model.segment import Segment
from dwd.model.topology import Domain
from dwd.statemachine.cluster.nodes import node_named
from dwd.statemachine.schema.commands import FileData, OpenEpoch, PutNode, PutToken, RaiseVersion, StoreData, UseToken
from dwd.statemachine.schema.outcomes import Refused
from tests.unit.statemachine.volume import STEP_NS, Volume

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
SECRET, OTHER = b"s" * 32, b"o" * 32
NEVER = 1 << 62
SEGMENT = Segment(LogIndex(0), segment_id(Epoch(1), 1), Protection(1, 0), 10, 0, (BrickId(1),), bytes(32))


def node(number: int, name: str, admin_state: NodeAdminState = NodeAdminState.ACTIVE) -> PutNode:
    """Return a PutNode command."""
    return PutNode(NodeId(number), name, f"{name}:7420", "eu", "z", "r1", admin_state, witness=False)


def use(secret: bytes = SECRET, name: str = "b", key: bytes = b"k" * 32) -> UseToken:
    """Return the UseToken command of a joining node."""
    return UseToken(secret, name, f"{name}:7420", "eu", "z", "r1", False, key)


def bootstrap(volume: Volume) -> Volume:
    """Register the first node and create a join token."""
    volume.do(node(1, "a"))
    volume.do(PutToken(SECRET, NEVER))
    return volume


def test_a_join_assigns_the_next_id_and_records_the_node(volume: Volume) -> None:
    bootstrap(volume)
    assert volume.do(use()).value == TWO
    found = volume.state.find_node(TWO)
    assert found is not None
    assert (found.name, found.address, found.admin_state, found.joined) == (
        "b",
        "b:7420",
        NodeAdminState.ACTIVE,
        volume.now,
    )
    assert found.domain == Domain("eu", "r1", "b", "z")
    assert [each.id for each in volume.state.nodes()] == [ONE, TWO]


def test_token_is_used_once(volume: Volume) -> None:
    """A used token is refused with another key or another name."""
    bootstrap(volume).do(use())
    assert volume.refused(use(name="c", key=b"x" * 32)) == errno.EALREADY
    assert volume.refused(use(key=b"x" * 32)) == errno.EALREADY
    assert volume.refused(use(name="c")) == errno.EALREADY


def test_a_retried_join_is_idempotent(volume: Volume) -> None:
    """The same key gets the same id at any later time and changes nothing, until the node is removed."""
    bootstrap(volume).do(use())
    before = volume.rows()
    assert volume.do(use()).value == TWO
    assert volume.rows() == before
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert volume.refused(use()) == errno.EALREADY


def test_unknown_and_expired_tokens_are_refused(volume: Volume) -> None:
    """Expiry is measured by the command's timestamp."""
    volume.do(node(1, "a"))
    assert volume.refused(use()) == errno.ENOENT
    volume.do(PutToken(SECRET, volume.now + 2 * STEP_NS))
    volume.do(PutToken(OTHER, NEVER))
    assert volume.refused(use()) == errno.ETIME
    assert volume.do(use(OTHER)).value == TWO


def test_expired_tokens_are_forgotten(volume: Volume) -> None:
    """Creating a token deletes the expired ones, which keeps their number bounded."""
    volume.do(PutToken(SECRET, volume.now + STEP_NS))
    volume.do(PutToken(SECRET, NEVER))
    for number in range(TOKENS_MAX - 1):
        volume.do(PutToken(number.to_bytes(32, "big"), volume.now + TOKENS_MAX * 2 * STEP_NS))
    assert volume.refused(PutToken(OTHER, NEVER)) == errno.EOVERFLOW
    for _ in range(TOKENS_MAX * 2):
        volume.refused(use(OTHER))
    volume.do(PutToken(OTHER, NEVER))
    assert len(list(volume.state.tokens())) == 2


def test_names_of_present_nodes_are_unique(volume: Volume) -> None:
    """The name of a removed node can be reused."""
    bootstrap(volume)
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
    """Its record is a tombstone: no command changes it, and its id is never reused."""
    bootstrap(volume).do(use())
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert [volume.refused(node(2, "b", admin_state)) for admin_state in NodeAdminState] == [errno.EEXIST] * 4


def test_a_leaving_node_cannot_become_active_again(volume: Volume) -> None:
    """A stale update cannot undo the removal. The node counts as present until it is removed."""
    bootstrap(volume).do(use())
    volume.do(node(2, "b", NodeAdminState.LEAVING))
    for admin_state in (NodeAdminState.ACTIVE, NodeAdminState.DRAINING):
        assert volume.refused(node(2, "b", admin_state)) == errno.EBUSY
    assert node_named(volume.state, "b") is not None
    volume.do(node(2, "b", NodeAdminState.REMOVED))


@pytest.mark.parametrize("number", [0, -1, 3])
def test_a_new_node_must_use_the_next_id(volume: Volume, number: int) -> None:
    volume.do(node(1, "a"))
    assert isinstance(volume.outcome(node(number, "c")), Refused)


def test_since_tracks_the_admin_state_and_not_the_address(volume: Volume) -> None:
    bootstrap(volume)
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


@pytest.mark.parametrize(("version", "limit"), [(LARGE_CLUSTERS - 1, 64), (LARGE_CLUSTERS, 256)])
def test_nodes_are_bounded(volume: Volume, version: int, limit: int) -> None:
    """The limit is the number of nodes that one leader can serve."""
    volume.do(RaiseVersion(version, ()))
    for number in range(1, limit + 1):
        volume.do(node(number, f"n{number}"))
    volume.do(PutToken(SECRET, NEVER))
    assert volume.refused(use()) == errno.EOVERFLOW
    volume.do(node(7, "n7", NodeAdminState.REMOVED))
    assert volume.do(use()).value == limit + 1


def test_a_node_update_based_on_a_stale_record_is_refused(volume: Volume) -> None:
    """A node that announces itself from an old record does not undo later administrative changes."""
    bootstrap(volume)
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
    assert (found.admin_state, found.address) == (NodeAdminState.DRAINING, "b:7420")
    volume.do(moved := replace(moved, admin_state=NodeAdminState.DRAINING, seen=found.changed))
    assert volume.refused(moved) == errno.ESTALE


def test_a_late_segment_commit_of_a_removed_node_is_refused(volume: Volume) -> None:
    """The leader sweeps the shards that the node left behind."""
    volume.do(node(1, "a"))
    volume.do(node(2, "b"))
    epoch = Epoch(volume.do(OpenEpoch(TWO)).value)
    volume.do(OpenEpoch(ONE))
    file = volume.make(b"file").number
    late = StoreData(replace(SEGMENT, id=segment_id(epoch, 1)), (FileData(file, ((0, 10, 0),)),))
    volume.do(late)
    volume.do(node(2, "b", NodeAdminState.REMOVED))
    assert volume.refused(replace(late, segment=replace(SEGMENT, id=segment_id(epoch, 2)))) == errno.ESTALE
