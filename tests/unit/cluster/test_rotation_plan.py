"""What the leader and each node do next in a change of the authority: as tables."""

import pytest
from msgspec.structs import replace

from dwd.cluster.rotation_plan import CaStatusResult, Rotation, RotationStep, find_lacking, plan_following
from dwd.model.ca import RotationStage
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import LogIndex, NodeId
from dwd.statemachine.schema.records import NodeRecord
from dwd.wire.peer_messages import CaStatusReply

OLD, NEW = b"old", b"new"
TRUST, ISSUE, SETTLED = RotationStage
BEFORE = CaStatusReply((OLD,), OLD, (OLD,), current=True)
HANDED = replace(BEFORE, holds=(OLD, NEW))
BOTH = replace(HANDED, trusted=(OLD, NEW))
SIGNING = replace(BOTH, trusted=(NEW, OLD), holds=(NEW,))
SHOWING = replace(SIGNING, shows=NEW, current=False)
FRESH = replace(SHOWING, current=True)
DONE = replace(FRESH, trusted=(NEW,))
IN_ORDER = (BEFORE, HANDED, BOTH, SIGNING, SHOWING, FRESH, DONE)


def node(number: int, standing: NodeAdminState = NodeAdminState.ACTIVE, *, witness: bool = False) -> NodeRecord:
    """A record."""
    place = ("h:1", "eu", "z", "r")
    return NodeRecord(LogIndex(1), NodeId(number), f"n{number}", *place, standing, witness, 1, 1)


def lacking(stage: RotationStage, answer: CaStatusResult, *, witness: bool = False) -> list[tuple[str, bool]]:
    """Why a node holds a stage up."""
    found = find_lacking(Rotation(stage, OLD, NEW), [node(1, witness=witness)], {NodeId(1): answer})
    return [(one.why, one.wants_key) for one in found]


@pytest.mark.parametrize(
    ("stage", "first_done"),
    [(TRUST, BOTH), (ISSUE, FRESH), (SETTLED, DONE)],
)
def test_a_stage_is_over_when_its_work_is_done(stage: RotationStage, first_done: CaStatusReply) -> None:
    """Not before; and whoever is further than that has done it, as far as that stage can be gone beyond."""
    beyond = {TRUST: FRESH, ISSUE: DONE, SETTLED: DONE}[stage]
    at, end = IN_ORDER.index(first_done), IN_ORDER.index(beyond)
    for place, answer in enumerate(IN_ORDER[: end + 1]):
        assert bool(lacking(stage, answer)) == (place < at), answer


def test_why_it_is_not_over() -> None:
    """Each reason is said; who lacks the key is to be given it."""
    assert lacking(TRUST, BEFORE) == [("does not have the new CA key yet", True)]
    assert lacking(TRUST, HANDED) == [("does not trust both CAs yet", False)]
    assert lacking(ISSUE, BOTH) == [("does not present a certificate from the new CA yet", False)]
    assert lacking(ISSUE, replace(BOTH, holds=(OLD,))) == [("does not present a certificate from the new CA yet", True)]
    assert lacking(ISSUE, SHOWING) == [("has connections that still use its old certificate", False)]
    assert lacking(SETTLED, FRESH) == [("still trusts the old CA", False)]
    assert lacking(TRUST, "it is away") == [("cannot be queried: it is away", False)]
    assert lacking(TRUST, replace(BOTH, holds=()), witness=True) == []


def test_who_counts() -> None:
    """Whoever is present, asked or not; who was removed does not."""
    nodes = [node(1), node(2), node(3, NodeAdminState.LEAVING), node(4, NodeAdminState.REMOVED)]
    found = find_lacking(Rotation(TRUST, OLD, NEW), nodes, {NodeId(1): BOTH})
    assert [(one.node, one.why) for one in found] == [(2, "has not been queried yet"), (3, "has not been queried yet")]


@pytest.mark.parametrize(
    ("stage", "own", "step"),
    [
        (TRUST, BEFORE, RotationStep.TAKE_BOTH),
        (TRUST, BOTH, None),
        (ISSUE, HANDED, RotationStep.TAKE_BOTH),
        (ISSUE, BOTH, RotationStep.SIGN_WITH_NEW),
        (ISSUE, SIGNING, RotationStep.SHOW_NEW),
        (ISSUE, SHOWING, None),
        (SETTLED, BOTH, RotationStep.SIGN_WITH_NEW),
        (SETTLED, SIGNING, RotationStep.SHOW_NEW),
        (SETTLED, FRESH, RotationStep.TAKE_NEW_ONLY),
        (SETTLED, DONE, None),
        (TRUST, SIGNING, None),
        (TRUST, FRESH, None),
        (ISSUE, FRESH, None),
        (ISSUE, DONE, None),
    ],
)
def test_what_a_node_does(stage: RotationStage, own: CaStatusReply, step: RotationStep | None) -> None:
    """The next thing; nothing is taken back by who has an older record than what it has done."""
    assert plan_following(Rotation(stage, OLD, NEW), own) is step
