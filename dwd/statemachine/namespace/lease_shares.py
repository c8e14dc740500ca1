"""The division of a volume's leases among its mounts. Pure.

No lease is granted beyond the volume's limits, which eight mounts can reach. Shortly before that, the mounts that hold
the most lose their oldest read leases, so that every mount can obtain an equal share.
"""

import heapq
from collections.abc import Callable
from typing import Final

from dwd.model.ids import LeaseId, SessionId
from dwd.model.limits import LEASED_INODES_MAX, LEASES_MAX
from dwd.statemachine.schema.lease_table import LeaseTable
from dwd.statemachine.schema.records import InodeLeaseState, LeaseRecord

_HIGH_WATER: Final = 14 / 16  # of a limit; the rest is granted while the recalls are under way
_LOW_WATER: Final = 13 / 16


def surplus(table: LeaseTable) -> set[LeaseId]:
    """Return the leases to recall. Write leases are spared, because their holders return them when they are idle."""
    if len(table.by_id) > _HIGH_WATER * LEASES_MAX:
        return _above(table, _LOW_WATER * LEASES_MAX, lambda _: 1)
    if table.named > _HIGH_WATER * LEASED_INODES_MAX:
        return _above(table, _LOW_WATER * LEASED_INODES_MAX, lambda record: len(record.numbers))
    return set()


def _above(table: LeaseTable, limit: float, weight: Callable[[LeaseRecord], int]) -> set[LeaseId]:
    held = [record for record in table.by_id.values() if record.state is InodeLeaseState.HELD]
    newest_first: dict[SessionId, list[LeaseRecord]] = {}
    for record in reversed(held):
        if not record.writes:
            newest_first.setdefault(record.session, []).append(record)
    heap = sorted((-sum(map(weight, records)), session) for session, records in newest_first.items())
    total, chosen = sum(map(weight, held)), set[LeaseId]()
    while heap and total > limit:
        negated, session = heapq.heappop(heap)
        record = newest_first[session].pop()
        chosen.add(record.id)
        total -= weight(record)
        if newest_first[session]:
            heapq.heappush(heap, (negated + weight(record), session))
    return chosen
