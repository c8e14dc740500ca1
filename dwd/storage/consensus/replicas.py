"""Dependencies and timing parameters of consensus in a multi-node group, with single-node stubs."""

from collections.abc import Collection, Sequence
from typing import Final

import attrs

from dwd.model.errors import Unreachable
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.invariants import InvariantViolated
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.ports import HighWaterMarkStore, RaftTransport, ReplicaCalls, SnapshotRepository, SteadyClock, WalEnd
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.types import Message

TICK_S: Final = 0.06  # the election timeout is ten to twenty ticks
LEASE_NS: Final = int(ELECTION_TICKS * TICK_S * 1e9)  # used by every RaftNode, even in a single-node group
RESTING_NS: Final = 4 * LEASE_NS  # a single-node group assumes that no lease was in use for this long before startup


@attrs.frozen
class Replicas:
    """Access to the other nodes, and this node's clock and snapshot storage."""

    outbox: RaftTransport
    calls: ReplicaCalls
    clock: SteadyClock
    repository: SnapshotRepository | None  # None if this node never needs to serve snapshots
    policy: SnapshotPolicy = attrs.field(factory=SnapshotPolicy)
    tick_s: float = TICK_S
    hash_entries: int = 4096  # replicas compare state hashes every this many log entries
    high_water_mark: HighWaterMarkStore = attrs.field(kw_only=True)
    version: str = ""  # identifies the program and its row-writing sources; rows are compared only within one version


class NoPeers:
    """Single-node stub for `ports.RaftTransport` and `ports.ReplicaCalls`."""

    def send(self, messages: Sequence[Message]) -> None:
        """Raise InvariantViolated, because there are no peers."""
        raise InvariantViolated(f"S2: a single-node group has no peers, but tried to send {len(messages)} messages")

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:  # noqa: ARG002
        """Raise Unreachable, because there are no peers."""
        raise Unreachable(f"there is no node {node}")

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:  # noqa: ARG002
        """Raise Unreachable, because there are no peers."""
        raise Unreachable(f"there is no node {node}")

    async def send_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, diverged: Collection[NodeId]) -> None:  # noqa: ARG002
        """Raise Unreachable, because there are no peers."""
        raise Unreachable(f"there is no node {node}")


class NullHighWaterMark:
    """A `ports.HighWaterMarkStore` that stores no high-water mark, so a damaged log cannot be recovered."""

    def want(self, term: Term, *, sole: bool) -> None:
        """Do nothing."""

    def begin(self, end: WalEnd) -> None:
        """Do nothing."""

    def keep(self, end: WalEnd) -> None:
        """Do nothing."""


class ConstantClock:
    """A constant `ports.SteadyClock` for a group that does not use leases."""

    def now_ns(self) -> int:
        """Return 0."""
        return 0


NOBODY: Final = Replicas(NoPeers(), NoPeers(), ConstantClock(), None, high_water_mark=NullHighWaterMark())
