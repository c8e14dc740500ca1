"""The change of a cluster's authority in the log: stage by stage, and who may join meanwhile."""

import errno

import pytest

from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import LogIndex, NodeId
from dwd.model.limits import AUTHORITY_BYTES_MAX
from dwd.statemachine.cluster.ca import is_rotating
from dwd.statemachine.schema.commands import AdvanceRotation, BeginRotation, PutNode, PutToken, UseToken
from dwd.statemachine.schema.records import CaRotationRecord
from tests.unit.statemachine.volume import Volume

ONE, TWO = NodeId(1), NodeId(2)
SECRET, NEVER = b"s" * 32, 1 << 62
BOTH = (ONE, TWO)


def node(number: int, standing: NodeAdminState = NodeAdminState.ACTIVE) -> PutNode:
    """A record of a node."""
    return PutNode(NodeId(number), f"n{number}", f"h{number}:1", "eu", "z", "r1", standing, witness=False)


def begin(volume: Volume, nodes: tuple[NodeId, ...] = BOTH, new: bytes = b"new") -> BeginRotation:
    """By somebody who sees how it stands."""
    return BeginRotation(b"old", new, nodes, seen(volume))


def advance(volume: Volume, stage: RotationStage) -> AdvanceRotation:
    """Likewise."""
    return AdvanceRotation(stage, seen(volume))


def seen(volume: Volume) -> LogIndex:
    """When the record was changed last."""
    known = volume.state.authority()
    return LogIndex(0) if known is None else known.changed


def record(volume: Volume) -> CaRotationRecord:
    """How it stands."""
    known = volume.state.authority()
    assert known is not None
    return known


@pytest.fixture
def two(volume: Volume) -> Volume:
    """A volume with two nodes."""
    volume.do(node(1))
    volume.do(node(2))
    return volume


def test_stages_follow_each_other(two: Volume) -> None:
    """None is passed over or repeated, and none goes back; then the next rotation may begin."""
    assert not is_rotating(two.state)
    two.do(begin(two))
    begun = two.now
    assert (record(two).stage, record(two).old, record(two).new) == (RotationStage.TRUST, b"old", b"new")
    assert two.refused(advance(two, RotationStage.SETTLED)) == errno.EINVAL
    assert two.refused(advance(two, RotationStage.TRUST)) == errno.EINVAL
    two.do(advance(two, RotationStage.ISSUE))
    assert is_rotating(two.state)
    two.do(advance(two, RotationStage.SETTLED))
    assert not is_rotating(two.state)
    assert (record(two).begun, record(two).since) == (begun, two.now)
    assert two.refused(advance(two, RotationStage.ISSUE)) == errno.EINVAL
    two.do(begin(two, new=b"newer"))
    assert record(two).stage is RotationStage.TRUST


def test_asked_twice(two: Volume) -> None:
    """One at a time; and a decision about an older record is too late."""
    assert two.refused(AdvanceRotation(RotationStage.ISSUE, LogIndex(0))) == errno.ENOENT
    first = begin(two)
    two.do(first)
    assert two.refused(begin(two)) == errno.EALREADY
    late = advance(two, RotationStage.ISSUE)
    two.do(late)
    assert two.refused(AdvanceRotation(RotationStage.SETTLED, late.seen)) == errno.ESTALE
    two.do(advance(two, RotationStage.SETTLED))
    assert two.refused(first) == errno.ESTALE


def test_every_node_that_is_present_has_the_key(two: Volume) -> None:
    """One that joined since it was handed out makes it void; one that was removed does not count."""
    assert two.refused(begin(two, (ONE,))) == errno.ESTALE
    two.do(node(2, NodeAdminState.LEAVING))
    assert two.refused(begin(two, (ONE,))) == errno.ESTALE
    two.do(node(2, NodeAdminState.REMOVED))
    two.do(begin(two, (ONE,)))


def test_nobody_joins_meanwhile(two: Volume) -> None:
    """Tokens of before are void for good, and none is made; afterwards a new one lets a node in."""
    joining = UseToken(SECRET, "c", "c:1", "eu", "z", "r1", False, b"k" * 32)
    two.do(PutToken(SECRET, NEVER))
    two.do(begin(two))
    for stage in (RotationStage.ISSUE, RotationStage.SETTLED):
        assert list(two.state.tokens()) == []
        assert two.refused(joining) == errno.EKEYREJECTED
        assert two.refused(PutToken(SECRET, NEVER)) == errno.EKEYREJECTED
        two.do(advance(two, stage))
    assert two.refused(joining) == errno.ENOENT
    two.do(PutToken(SECRET, NEVER))
    assert two.do(joining).value == 3


@pytest.mark.parametrize("new", [b"", b"x" * (AUTHORITY_BYTES_MAX + 1)])
def test_what_is_no_certificate(two: Volume, new: bytes) -> None:
    """It would be a row for ever, in every copy of the state."""
    assert two.refused(begin(two, new=new)) == errno.EINVAL
    two.do(begin(two, new=b"x" * AUTHORITY_BYTES_MAX))
