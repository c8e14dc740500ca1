"""A group in memory for tests of membership: changes count at once, or when the test says so."""

from collections.abc import Sequence

import attrs
import trio

from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster import NodeStanding
from dwd.model.errors import BadConfig, NotLeader
from dwd.model.ids import LogIndex, NodeId, Term, VolumeId
from dwd.model.protection import Protection
from dwd.namespace.commands import PutNode
from dwd.raft.configuration import Configuration, MemberChange
from dwd.services.cluster.cluster_ports import OwnAuthority

VOLUME = VolumeId(b"v" * 16)
IDENTITY = VolumeIdentity(VOLUME, NodeId(1), 5, Protection(4, 2), (), made=True)
ONE, TWO, THREE, FOUR = map(NodeId, (1, 2, 3, 4))
TERM, COMMITTED, APPLIED = Term(3), LogIndex(9), LogIndex(8)


@attrs.define(eq=False)
class FakeGroup:
    """Seen from node 1, which leads."""

    members: Configuration
    lags: dict[NodeId, int] = attrs.Factory(dict)
    away: set[NodeId] = attrs.Factory(set)
    recovering: set[NodeId] = attrs.Factory(set)
    leader: NodeId = ONE
    node_id: NodeId = ONE
    term: Term = TERM
    committed: LogIndex = COMMITTED
    applied: LogIndex = APPLIED
    members_settled: bool = True
    changed: trio.Event = attrs.Factory(trio.Event)
    changes: list[tuple[MemberChange, ...]] = attrs.Factory(list)
    takes_the_lead: bool = True

    @property
    def leads(self) -> bool:
        """Whether it is still us."""
        return self.leader == self.node_id

    def lag(self, node: NodeId) -> int | None:
        """What the test said; a member of which nothing was said has all."""
        return self.lags.get(node, 0) if self.leads and node in self.members.members else None

    def has_caught_up(self, node: NodeId) -> bool:
        """Unless the test said that it has lost its log."""
        return node not in self.recovering

    def change(self, changes: Sequence[MemberChange]) -> None:
        """It counts at once."""
        if not self.leads:
            raise NotLeader("no")
        after = self.members.changed(changes)
        self.members = after.left() if after.is_joint else after
        self.changes.append(tuple(changes))

    def transfer(self, node: NodeId) -> None:
        """It leads at once, or never."""
        if self.takes_the_lead:
            self.leader = node
            changed, self.changed = self.changed, trio.Event()
            changed.set()

    def silence_s(self, node: NodeId) -> float:
        """None, or for ever."""
        return float("inf") if node in self.away else 0.0

    def is_heard(self, node: NodeId) -> bool:
        """As Reach."""
        return node not in self.away


class FakeIssuer:
    """An authority whose certificates say what was asked."""

    ca, fingerprint = b"ca", b"f" * 32

    def __init__(self) -> None:
        self.ca_key = b"ca key"

    def key_of(self, csr: bytes) -> bytes:
        """The request itself."""
        return csr

    def issue(self, node: NodeId, csr: bytes) -> bytes:
        """In words."""
        return b"node %d, %s" % (node, csr)


class FakeListening:
    """A port that is taken or not."""

    def __init__(self, address: str | None = "a:1") -> None:
        self.address = address
        self.issuer = FakeIssuer()
        self.authorities = b"authority"

    @property
    def own_authority(self) -> OwnAuthority:
        """There is none."""
        raise BadConfig("no")

    async def begin(self, listen: str | None) -> str:
        """Listen where it is said."""
        await trio.lowlevel.checkpoint()
        if listen == "taken:1":
            raise BadConfig("taken")
        self.address = listen or "chosen:7420"
        return self.address


def node(number: int, standing: NodeStanding = NodeStanding.ACTIVE, *, witness: bool = False) -> PutNode:
    """A record of a node called n and its number."""
    place = (f"n{number}", f"h{number}:1", "default", "default", "default")
    return PutNode(NodeId(number), *place, standing, witness)
