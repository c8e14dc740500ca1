"""What the services of a cluster's membership need of consensus, of links, and of the node that they run in."""

from collections.abc import Sequence
from typing import Protocol

import trio

from dwd.model.ids import LogIndex, NodeId, Term
from dwd.ports import CertificateIssuer
from dwd.raft.configuration import Configuration, MemberChange
from dwd.services.cluster.rotation_plan import Step
from dwd.wire.peer_messages import AuthorityStanding


class RaftGroup(Protocol):
    """The group, as dwd.services.consensus.consensus has it."""

    @property
    def node_id(self) -> NodeId:
        """This node."""

    @property
    def term(self) -> Term:
        """The latest that it knows."""

    @property
    def leader(self) -> NodeId:
        """Who leads; 0: nobody that it knows."""

    @property
    def leads(self) -> bool:
        """Whether it does itself, and its state is current."""

    @property
    def members(self) -> Configuration:
        """By the last word in its log."""

    @property
    def members_settled(self) -> bool:
        """Whether that is committed, and no change is under way."""

    @property
    def committed(self) -> LogIndex:
        """Up to here everything counts, as far as it knows."""

    @property
    def applied(self) -> LogIndex:
        """Up to here its state has everything."""

    @property
    def changed(self) -> trio.Event:
        """Set, and replaced, when any of these changes."""

    def lag(self, node: NodeId) -> int | None:
        """Entries that a member lacks; None: this node does not lead, or it is no member."""

    def has_caught_up(self, node: NodeId) -> bool:
        """Whether a member is known to have an entry of this leader's term; one that has not may have no vote."""

    def silence_s(self, node: NodeId) -> float:
        """How long nothing was heard of a member. A leader hears from all of them all the time."""

    def change(self, changes: Sequence[MemberChange]) -> object:
        """Begin a change of members. Raises NotLeader, Overloaded, BadRequest, NotSafe."""

    def transfer(self, node: NodeId) -> None:
        """Begin to hand the lead over. Raises NotLeader, BadRequest."""


class Reach(Protocol):
    """Who can be talked to at the moment."""

    def is_heard(self, node: NodeId) -> bool:
        """Whether a link to it stands; of this node itself: yes. One that hangs may keep its links."""


class OwnAuthority(Protocol):
    """What of this node has to do with the cluster's authority. An authority is known by its fingerprint."""

    def fingerprint(self, certificate: bytes) -> bytes:
        """Of an authority's certificate (PEM). Raises CorruptIdentity."""

    async def standing(self) -> AuthorityStanding:
        """Which authorities this node takes, shows and holds. Raises CorruptIdentity."""

    async def make(self) -> tuple[bytes, bytes]:
        """A new authority, kept here, durably: certificate and key (PEM). Raises StoreFailed."""

    async def key_of(self, certificate: bytes) -> bytes:
        """The key (PEM) of an authority, if it is here; else nothing. Raises CorruptIdentity."""

    async def do(self, step: Step, certificate: bytes) -> None:
        """What comes next in the change to an authority (PEM). Raises DwError: it cannot be done now."""


class Listening(Protocol):
    """The port on which this node waits for the others."""

    @property
    def address(self) -> str | None:
        """Where the others find it; None: it does not listen."""

    @property
    def issuer(self) -> CertificateIssuer:
        """The cluster's authority. Only of a node that listens."""

    @property
    def authorities(self) -> bytes:
        """The certificates (PEM) of all authorities that count here: two, while one takes the other's place."""

    @property
    def own_authority(self) -> OwnAuthority:
        """What of this node has to do with it. Only of a node that listens."""

    async def begin(self, listen: str | None) -> str:
        """Make this node one that others can join, for good; returns its address. None: choose a free port.

        Raises:
            BadConfig, DataBusy: it cannot listen there.
        """
