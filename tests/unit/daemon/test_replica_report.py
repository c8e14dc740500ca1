"""What a replica tells the nodes that choose among replicas."""

from unittest.mock import MagicMock, Mock

import pytest

from dwd.daemon.wiring.replicas import _report
from tests.unit.statemachine.volume import Volume


@pytest.mark.parametrize(
    ("voters", "is_stalled", "is_serving"), [((1,), True, True), ((1, 2, 3), True, False), ((1, 2, 3), False, True)]
)
def test_a_stalled_replica_serves_only_if_it_is_the_only_one(voters, is_stalled, is_serving):
    consensus = Mock(node_id=1, is_stalled=is_stalled, members=Mock(voters=voters, members=voters))
    assert _report(consensus, MagicMock(metadata=Mock(state=Volume().state)), Mock()).is_serving is is_serving
