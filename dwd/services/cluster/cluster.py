"""How a cluster grows: tokens, nodes that join with them, and each node's own record.

Rules: what an operator or a joining node sent is checked before it is logged. A token is told once: the state keeps a
hash. A node that lost the answer to its joining asks again with the same key, and gets the same id.
"""

import errno
import secrets
from collections.abc import Iterator
from itertools import islice
from typing import Final

import attrs

from dwd.codec.join_token import SECRET_BYTES, JoinToken, TokenKind, encode_token, token_hash
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster import Labels, NodeStanding, check_node_name, parse_address
from dwd.model.errors import (
    BadConfig,
    BadRequest,
    BadToken,
    NamespaceRefusal,
    NameTaken,
    NotAMember,
    NotPermitted,
    Overloaded,
    Refusal,
)
from dwd.model.ids import LogIndex, NodeId
from dwd.model.tiers import NOTHING_CHOSEN, Choices
from dwd.model.units import NS_PER_S
from dwd.namespace.authority import is_rotating
from dwd.namespace.commands import PutNode, PutToken, UseToken
from dwd.namespace.nodes import node_named
from dwd.ports import WallClock
from dwd.services.cluster.cluster_ports import Listening
from dwd.services.cluster.membership_plan import takes_witness
from dwd.services.cluster.token_lives import TokenLives
from dwd.services.metadata.metadata import Metadata
from dwd.services.metadata.record_changing import change_record
from dwd.wire.peer_messages import JoinAccepted, JoinRequest
from dwd.wire.reports_cluster import TokenReport

TOKEN_S_MAX: Final = 30 * 86_400
_TOKEN_ADDRESSES_MAX: Final = 8
_LIFE_OFF_MAX: Final = 0.1  # the share of a token's life by which clocks may make it longer or shorter
_NEVER_MADE: Final = (
    "this cluster has no such token: it was never made here, has expired, or is void since the authority was changed"
)
_EXPIRED: Final = "the token has expired"
_ROTATING: Final = "the cluster's authority is being changed (`dwd ca status`), and tokens of before are void"


@attrs.define(eq=False)
class Cluster:
    """On every node; what it changes goes through the log."""

    identity: VolumeIdentity
    metadata: Metadata
    clock: WallClock
    listening: Listening
    choices: Choices = NOTHING_CHOSEN
    lives: TokenLives = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        """No token is measured yet."""
        self.lives = TokenLives(self.metadata.state)

    # ---- who belongs to it ----

    def addresses(self) -> dict[NodeId, str]:
        """Where each node is that was not removed."""
        return {node.id: node.address for node in self.metadata.state.nodes() if node.is_present}

    async def announce(self, settings: NodeSettings) -> None:
        """Have this node's record say what it was told: at the start, and when it begins to listen.

        Raises:
            NameTaken: another node has its name.
            NotAMember: it was removed.
        """
        try:
            await change_record(self.metadata, lambda: self._announcement(settings))
        except NamespaceRefusal as refusal:
            if refusal.number == errno.EEXIST and node_named(self.metadata.state, settings.name) is not None:
                raise NameTaken(f"another node of this cluster is called {settings.name!r}") from refusal
            raise
        await self.metadata.barrier()

    def _announcement(self, settings: NodeSettings) -> PutNode | None:
        """What is new of this node; how it stands is not for it to say."""
        own = self.identity.node
        known = self.metadata.state.find_node(own)
        if known is not None and not known.is_present:
            raise NotAMember(f"node {own} ({known.name}) was removed from this cluster")
        place = (settings.name, settings.address, settings.region, settings.zone, settings.rack)
        if known is None:
            return PutNode(own, *place, NodeStanding.ACTIVE, settings.witness, LogIndex(0))
        if place == (known.name, known.address, known.region, known.zone, known.rack):
            return None
        return PutNode(own, *place, known.standing, settings.witness, known.changed)

    # ---- tokens ----

    async def create_token(self, listen: str, expires_s: float) -> TokenReport:
        """Let one more node join. A node that never listened begins to.

        Raises:
            BadConfig: it cannot listen there, or listens elsewhere; or the time is none.
            DataBusy: the port is taken.
            Overloaded: too many tokens wait to be used.
        """
        if not 0 < expires_s <= TOKEN_S_MAX:
            raise BadConfig(f"a token is good for 1 to {TOKEN_S_MAX} seconds, not {expires_s:g}")
        if listen:
            parse_address(listen)
        began = self.listening.address is None
        address = await self._listen(listen)
        try:
            secret, expires = await make_token(self.metadata, self.clock, TokenKind.NODE, expires_s)
        except NamespaceRefusal as refusal:
            if refusal.number == errno.EKEYREJECTED:
                raise Overloaded(f"{_ROTATING}: make one when that is done") from refusal
            raise Overloaded("too many tokens wait to be used: use them, or wait until some expire") from refusal
        await self.metadata.barrier()
        token = JoinToken(
            self.identity.volume, self.listening.issuer.fingerprint, secret, tuple(self._who_takes_in(address))
        )
        return TokenReport(
            token=encode_token(token), expires=expires // NS_PER_S, address=address, began_to_listen=began
        )

    def _who_takes_in(self, own: str) -> Iterator[str]:
        """Where to ask for admission: here first; a witness admits nobody."""
        nodes = [node for node in self.metadata.state.nodes() if node.is_present]
        if not any(node.id == self.identity.node and node.witness for node in nodes):
            yield own
        others = (node.address for node in nodes if node.id != self.identity.node and not node.witness)
        yield from islice(others, _TOKEN_ADDRESSES_MAX - 1)

    async def _listen(self, listen: str) -> str:
        now = self.listening.address
        if now is None:
            return await self.listening.begin(listen or None)
        if listen and listen != now:
            raise BadConfig(f"this node is at {now} already; others know it there")
        return now

    # ---- joining ----

    async def join(self, request: JoinRequest) -> JoinAccepted:
        """Take a node in.

        Raises:
            BadToken, NameTaken, BadConfig, BadRequest, Overloaded: it may not join; nothing changed.
            NotPermitted, Unreachable: it is to ask another node.
        """
        _check_joiner(request)
        issuer = self.listening.issuer
        if not issuer.ca_key:
            raise NotPermitted("this node is a witness, and takes nobody in: ask another")
        hashed, key = token_hash(request.secret), issuer.key_of(request.csr)
        await self._look_for_token(hashed)
        if self.lives.is_over(hashed):
            raise BadToken(_EXPIRED)
        if request.witness:
            await self._check_use_for_witness(request.name)
        place = (request.name, request.address, request.region, request.zone, request.rack)
        use = UseToken(hashed, *place, request.witness, key)
        try:
            node = NodeId((await self.metadata.perform(use)).value)
        except NamespaceRefusal as refusal:
            raise _declined(refusal, request) from refusal
        await self.metadata.barrier()
        return JoinAccepted(
            node=node,
            volume=self.identity.volume,
            created=self.identity.created,
            protection=self.identity.protection,
            certificate=issuer.issue(node, request.csr),
            authority=issuer.ca,
            authority_key=b"" if request.witness else issuer.ca_key,
            addresses=tuple(sorted(self.addresses().items())),
            choices=self.choices,
        )

    async def _check_use_for_witness(self, name: str) -> None:
        """One that the group would not take in would wait, and nobody would know why. Raises BadConfig, Unreachable."""
        await self.metadata.refresh()
        staying = [node for node in self.metadata.state.nodes() if node.standing < NodeStanding.LEAVING]
        full = sum(not node.witness for node in staying)
        there = sum(node.witness and node.name != name for node in staying)  # it may ask for the second time
        if not takes_witness(full, there):
            raise BadConfig(
                f"a cluster needs more full nodes than witnesses, and this one would have {full} and {there + 1}: join "
                "a full node first, or remove a witness that is lost (`dwd node remove`); the token is still good"
            )

    async def _look_for_token(self, hashed: bytes) -> None:
        """Anybody may guess at secrets: no guess gets into the log, which has room for what members ask.

        A token that was made a moment ago may not be known here yet. Raises BadToken, Unreachable, Overloaded.
        """
        state = self.metadata.state
        if state.find_token(hashed) is None:
            await self.metadata.refresh()
            if is_rotating(state):
                raise BadToken(f"{_ROTATING}: make a new one when that is done")
            if state.find_token(hashed) is None:
                raise BadToken(_NEVER_MADE)


async def make_token(metadata: Metadata, clock: WallClock, kind: TokenKind, life_s: float) -> tuple[bytes, int]:
    """Its secret, and when it expires: by the leader's clock, which is known here once that has logged something.

    Raises:
        NamespaceRefusal: none can be made now.
    """
    life_ns = round(life_s * NS_PER_S)

    async def put(now: int) -> tuple[bytes, int]:
        secret = secrets.token_bytes(SECRET_BYTES)
        await metadata.perform(PutToken(token_hash(secret, kind), now + life_ns))
        return secret, now + life_ns

    now = clock.now_ns()
    made = await put(now)
    logged = metadata.state.logged
    return made if abs(logged - now) <= life_ns * _LIFE_OFF_MAX else await put(logged)  # nobody is told the first


def _check_joiner(request: JoinRequest) -> None:
    check_node_name(request.name)
    if parse_address(request.address).is_anywhere:
        raise BadConfig(f"address {request.address!r}: other nodes must be able to dial it; name the machine's own")
    Labels(request.region, request.zone, request.rack).domain(request.name)
    if len(request.secret) != SECRET_BYTES:
        raise BadRequest(f"the secret of a token has {SECRET_BYTES} bytes")


def _declined(refusal: NamespaceRefusal, request: JoinRequest) -> Refusal:
    """What the namespace's errno means here."""
    match refusal.number:
        case errno.ENOENT:
            return BadToken(_NEVER_MADE)
        case errno.EKEYREJECTED:
            return BadToken(f"{_ROTATING}: make a new one when that is done")
        case errno.ETIME:
            return BadToken(_EXPIRED)
        case errno.EALREADY:
            return BadToken("the token was used before: each lets one node in")
        case errno.EEXIST:
            return NameTaken(f"another node of this cluster is called {request.name!r}")
        case _:
            return Overloaded("the cluster has as many nodes as it can have")
