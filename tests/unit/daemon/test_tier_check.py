"""The cost of the periodic tier check, which runs in the event loop that also sends the Raft heartbeats."""

from types import SimpleNamespace
from unittest.mock import Mock

from dwd.daemon.wiring.tiers import storage_of
from dwd.model.topology import BrickAdminState


def test_the_brick_table_is_not_read_for_each_node():
    nodes = [SimpleNamespace(id=number, is_present=True, witness=False) for number in range(1, 257)]
    bricks = [
        SimpleNamespace(id=1000 * node.id + number, node=node.id, admin_state=BrickAdminState.ACTIVE)
        for node in nodes[1:]
        for number in (1, 2)
    ]
    state = Mock(nodes=lambda: nodes, bricks=Mock(return_value=bricks))
    assert storage_of(state) == (nodes[1:], 510)
    assert state.bricks.call_count <= 2
