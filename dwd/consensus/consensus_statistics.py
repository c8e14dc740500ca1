"""Statistics of a node's Raft log."""

import attrs

from dwd.consensus.durability import Durability
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import DurableStore, Wal
from dwd.raft.node import RaftNode
from dwd.wire.metric import Distribution


@attrs.frozen
class ConsensusStatistics:
    """Log positions and sync counters of one node."""

    term: Term
    role: str
    last: LogIndex
    committed: LogIndex
    applied: LogIndex
    durable: LogIndex  # durable in the state store
    records: int
    synced_records: int
    barriers: int
    syncs: int
    sync_times: Distribution
    pending_rows: int
    leader: NodeId
    begins: LogIndex  # entries after this one are retained for followers
    snapshot: LogIndex  # newest snapshot that this node can serve; 0 if none
    recovering: Term  # the node does not vote until its log has an entry of this term; 0 if not recovering


def statistics_of(node: RaftNode, wal: Wal, store: DurableStore, durability: Durability) -> ConsensusStatistics:
    """Return an immutable snapshot of the log statistics."""
    log = node.log
    return ConsensusStatistics(
        term=node.term,
        role=node.role.value,
        last=log.last_index,
        committed=log.committed,
        applied=store.applied_index,
        durable=store.durable_index,
        records=wal.appended_sequence,
        synced_records=wal.synced_sequence,
        barriers=durability.barriers,
        syncs=durability.syncs,
        sync_times=durability.sync_times.read(),
        pending_rows=store.pending_rows,
        leader=node.leader,
        begins=log.base_index,
        snapshot=log.offered.index if log.offered is not None else LogIndex(0),
        recovering=node.recovering,
    )
