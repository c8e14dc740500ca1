"""What consensus needs of the world when there are other nodes, and how patient it is. Alone it needs none of it."""

from collections.abc import Collection, Sequence
from typing import Final

import attrs

from dwd.model.checks import InvariantViolated
from dwd.model.errors import Unreachable
from dwd.model.ids import LogIndex, NodeId, Term
from dwd.model.snapshot_policy import SnapshotPolicy
from dwd.ports import Outbox, ReachKeeper, ReplicaCalls, SnapshotShelf, SteadyClock, WalEnd
from dwd.raft.elections import ELECTION_TICKS
from dwd.raft.types import Message

TICK_S: Final = 0.06  # a leader is missed after ten to twenty of these
LEASE_NS: Final = int(ELECTION_TICKS * TICK_S * 1e9)  # what every RaftNode of every group is made with, also when alone
RESTING_NS: Final = 4 * LEASE_NS  # so long before a start no node of a group of one served a read


@attrs.frozen
class Replicas:
    """The other nodes, and this node's clock and snapshots."""

    outbox: Outbox
    calls: ReplicaCalls
    clock: SteadyClock
    shelf: SnapshotShelf | None  # None: nobody will ever need a snapshot of this node
    policy: SnapshotPolicy = attrs.field(factory=SnapshotPolicy)
    tick_s: float = TICK_S
    hash_entries: int = 4096  # of the log: how often replicas compare what they made of it
    reach: ReachKeeper = attrs.field(factory=lambda: NowhereElse())  # noqa: PLW0108 - it stands below
    version: str = ""  # of the program, and of its sources that write rows: only replicas of one compare their rows


class Nobody:
    """No other nodes (ports.Outbox, ports.ReplicaCalls)."""

    def send(self, messages: Sequence[Message]) -> None:
        """Never."""
        raise InvariantViolated(f"S2: a group of one has nobody to write to: {len(messages)} messages")

    async def snapshot_chunk(self, node: NodeId, snapshot: bytes, offset: int) -> bytes:  # noqa: ARG002
        """Never."""
        raise Unreachable(f"there is no node {node}")

    async def state_hash(self, node: NodeId, end: LogIndex) -> bytes | None:  # noqa: ARG002
        """Never."""
        raise Unreachable(f"there is no node {node}")

    async def tell_state_hash(self, node: NodeId, end: LogIndex, digest: bytes, odd: Collection[NodeId]) -> None:  # noqa: ARG002
        """Never."""
        raise Unreachable(f"there is no node {node}")


class NowhereElse:
    """No second place: a damaged log is the end (ports.ReachKeeper)."""

    def want(self, term: Term, *, sole: bool) -> None:
        """Nothing is kept."""

    def begin(self, end: WalEnd) -> None:
        """Nothing is kept."""

    def keep(self, end: WalEnd) -> None:
        """Nothing is kept."""


class StandingClock:
    """The clock of a group without leases (ports.SteadyClock)."""

    def now_ns(self) -> int:
        """Always the same."""
        return 0


NOBODY: Final = Replicas(Nobody(), Nobody(), StandingClock(), None)
