"""The division of leases among 64 mounts, at the real limits."""

import itertools

import pytest

from dwd.model.limits import LEASED_INODES_MAX, LEASES_MAX
from dwd.statemachine.namespace.lease_shares import surplus
from dwd.statemachine.schema.lease_table import LeaseTable
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord


@pytest.mark.slow
@pytest.mark.parametrize("inodes", [1, 64])
def test_late_mounts_obtain_an_equal_share(inodes):
    capacity = min(LEASES_MAX, LEASED_INODES_MAX // inodes)
    table, ids = LeaseTable([LeaseRecord(1, 1, b"\0", True, InodeLeaseState.HELD, (1,))]), itertools.count(2)
    sessions = [bytes([number]) for number in range(64)]
    for session in sessions:
        for lease in itertools.islice(ids, capacity // (8 if session[0] < 8 else 64)):
            for recalled in surplus(table):
                table.remove(recalled)
            assert len(table.by_id) < capacity
            numbers = tuple(range(lease * inodes, (lease + 1) * inodes))
            table.put(LeaseRecord(lease, lease, session, False, InodeLeaseState.HELD, numbers))
    assert min(len(table.held_by(session)) for session in sessions) >= 0.75 * capacity / 64
    assert table.by_id[1].writes
