"""Cluster growth: join tokens, admission of new nodes, and each node's own record.

Input from an operator or a joining node is validated before it is logged. A token is shown only once; the state stores
its hash. A node that lost the reply to its join request retries with the same key and gets the same id.
"""

import errno
import secrets
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

import attrs
import msgspec

from dwd.cluster.ports import ClusterListener
from dwd.cluster.token_expiry import TokenExpiry
from dwd.cluster.voter_choice import VOTERS_MAX, WITNESSES_MAX, takes_witness
from dwd.codec.join_token import SECRET_BYTES, JoinToken, TokenKind, encode_token, token_hash
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.codec.wrapped_key import WrappedKey
from dwd.model.cluster import Labels, NodeAdminState, check_node_name, parse_address
from dwd.model.cluster_version import check_supported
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
    WrongKey,
)
from dwd.model.ids import LogIndex, NodeId
from dwd.model.tiers import PlacementSettings
from dwd.model.units import NS_PER_S
from dwd.ports import WallClock
from dwd.statemachine.cluster.ca import is_rotating
from dwd.statemachine.cluster.nodes import node_named, nodes_max
from dwd.statemachine.schema.commands import PutNode, PutToken, UseToken
from dwd.storage.bricks.buckets import Buckets
from dwd.storage.metadata.cas_retry import change_record
from dwd.storage.metadata.metadata import Metadata
from dwd.wire.admin.cluster import TokenReport
from dwd.wire.peer_messages import BucketJoinAccepted, EncodedJoinAccepted, JoinAccepted, JoinRequest, KeyedJoinRequest

TOKEN_S_MAX: Final = 30 * 86_400
_TOKEN_ADDRESSES_MAX: Final = 8
_LIFETIME_ERROR_MAX: Final = 0.1  # fraction by which clock skew may lengthen or shorten a token's lifetime
_JOIN_REFUSED: Final = (
    "this cluster has no such token: it was not created here, has expired, or was invalidated by a CA rotation"
)
_JOINER: Final = "the joining node"
_EXPIRED: Final = "the token has expired"
_ROTATING: Final = "a CA rotation is in progress (`dwd ca status`), and earlier tokens are invalid"


@attrs.define(eq=False)
class Cluster:
    """The join and token service of a node. All changes go through the log."""

    identity: VolumeIdentity
    metadata: Metadata
    clock: WallClock
    listening: ClusterListener
    choices: PlacementSettings
    prepared: Callable[[], int]  # the version that this node is prepared for; it may be ahead
    buckets: Buckets
    wrapped_key: Callable[[], WrappedKey | None]
    lives: TokenExpiry = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        """Start tracking token lifetimes."""
        self.lives = TokenExpiry(self.metadata.state)

    # ---- members ----

    def addresses(self) -> dict[NodeId, str]:
        """Return the address of every node that has not been removed."""
        return {node.id: node.address for node in self.metadata.state.nodes() if node.is_present}

    async def announce(self, settings: NodeSettings) -> None:
        """Update this node's record from its settings. Called at startup and when the node starts listening.

        Raises:
            NameTaken: another node has the same name.
            NotAMember: this node was removed.
        """
        try:
            await change_record(self.metadata, lambda: self._announcement(settings))
        except NamespaceRefusal as refusal:
            if refusal.number == errno.EEXIST and node_named(self.metadata.state, settings.name) is not None:
                raise NameTaken(f"another node of this cluster is already named {settings.name!r}") from refusal
            raise
        await self.metadata.barrier()

    def _announcement(self, settings: NodeSettings) -> PutNode | None:
        """Return the command that updates this node's record, or None. The admin state is left unchanged."""
        own = self.identity.node
        known = self.metadata.state.find_node(own)
        if known is not None and not known.is_present:
            raise NotAMember(f"node {own} ({known.name}) was removed from this cluster")
        location = (settings.name, settings.address, settings.region, settings.zone, settings.rack)
        if known is None:
            return PutNode(own, *location, NodeAdminState.ACTIVE, settings.witness, LogIndex(0))
        if location == (known.name, known.address, known.region, known.zone, known.rack):
            return None
        return PutNode(own, *location, known.admin_state, settings.witness, known.changed)

    # ---- tokens ----

    async def create_token(self, listen: str, expires_s: float) -> TokenReport:
        """Create a token that lets one node join. Start listening for peers if this node does not yet.

        Raises:
            BadConfig: the node cannot listen on the address or already listens on another, or the lifetime is invalid.
            DataBusy: the port is in use.
            Overloaded: there are too many unused tokens, or a CA rotation is in progress.
        """
        if not 0 < expires_s <= TOKEN_S_MAX:
            raise BadConfig(f"a token's lifetime must be 1 to {TOKEN_S_MAX} seconds, not {expires_s:g}")
        if listen:
            parse_address(listen)
        began = self.listening.address is None
        address = await self._listen(listen)
        try:
            secret, expires = await make_token(self.metadata, self.clock, TokenKind.NODE, expires_s)
        except NamespaceRefusal as refusal:
            if refusal.number == errno.EKEYREJECTED:
                raise Overloaded(f"{_ROTATING}: create a token when the rotation has finished") from refusal
            raise Overloaded("too many unused tokens: use them, or wait until some expire") from refusal
        await self.metadata.barrier()
        token = JoinToken(
            self.identity.volume, self.listening.issuer.fingerprint, secret, tuple(self._join_addresses(address))
        )
        return TokenReport(
            token=encode_token(token), expires=expires // NS_PER_S, address=address, began_to_listen=began
        )

    def _join_addresses(self, own: str) -> Iterator[str]:
        """Yield the addresses at which a node can join, this node's first. Witnesses cannot admit nodes."""
        nodes = [node for node in self.metadata.state.nodes() if node.is_present]
        if not any(node.id == self.identity.node and node.witness for node in nodes):
            yield own
        peers = (node.address for node in nodes if node.id != self.identity.node and not node.witness)
        yield from islice(peers, _TOKEN_ADDRESSES_MAX - 1)

    async def _listen(self, listen: str) -> str:
        current = self.listening.address
        if current is None:
            return await self.listening.begin(listen or None)
        if listen and listen != current:
            raise BadConfig(f"this node already listens on {current}, and other nodes use that address")
        return current

    # ---- joining ----

    async def join(self, request: JoinRequest) -> JoinAccepted:
        """Admit a node to the cluster.

        Raises:
            BadToken, NameTaken, BadConfig, BadRequest, Overloaded: the node may not join; nothing was changed.
            ProtocolMismatch: the node does not support the cluster version; it can retry once it is upgraded.
            NotPermitted, Unreachable: the joining node should try another member.
        """
        _check_joiner(request)
        issuer = self.listening.issuer
        if not issuer.ca_key:
            raise NotPermitted("this node is a witness and cannot admit nodes: join through another node")
        hashed, key = token_hash(request.secret), issuer.key_of(request.csr)
        await self._check_token_exists(hashed)
        if self.lives.is_over(hashed):
            raise BadToken(_EXPIRED)
        check_supported(_JOINER, request.supports, max(self.prepared(), self.metadata.state.version))
        wrapped = self.wrapped_key()
        _check_key(request, wrapped)
        if request.witness:
            await self._check_witness_allowed(request.name)
        location = (request.name, request.address, request.region, request.zone, request.rack)
        use = UseToken(hashed, *location, request.witness, key)
        try:
            node = NodeId((await self.metadata.perform(use)).value)
        except NamespaceRefusal as refusal:
            raise _join_error(refusal, request, self.metadata.state.version) from refusal
        await self.metadata.barrier()
        version = self.metadata.state.version
        check_supported(_JOINER, request.supports, version)  # an upgrade may have been finalized meanwhile
        accepted = JoinAccepted(
            node=node,
            volume=self.identity.volume,
            created=self.identity.created,
            protection=self.identity.protection,
            certificate=issuer.issue(node, request.csr),
            authority=issuer.ca,
            authority_key=b"" if request.witness else issuer.ca_key,
            addresses=tuple(sorted(self.addresses().items())),
            choices=self.choices,
            version=version,
        )
        return self._with_storage(accepted, wrapped)

    def _with_storage(self, accepted: JoinAccepted, key: WrappedKey | None) -> JoinAccepted:
        """Add the volume's bucket, encryption and compression to a reply, if it uses them."""
        if (bucket := self.buckets.present) is not None:
            url, in_service = self.buckets.url(bucket.id), bucket.admin_state.takes_new
            accepted = BucketJoinAccepted(**msgspec.structs.asdict(accepted), bucket=url, in_service=in_service)
        if key is None and not self.identity.compresses:
            return accepted
        return EncodedJoinAccepted(**msgspec.structs.asdict(accepted), key=key, compresses=self.identity.compresses)

    async def _check_witness_allowed(self, name: str) -> None:
        """Reject a witness that the group would leave waiting indefinitely. Raises BadConfig, Unreachable."""
        await self.metadata.refresh()
        staying = [node for node in self.metadata.state.nodes() if node.admin_state < NodeAdminState.LEAVING]
        full = sum(not node.witness for node in staying)
        witnesses = sum(node.witness and node.name != name for node in staying)  # the request may be a retry
        if witnesses >= WITNESSES_MAX and full > witnesses + 1:
            raise BadConfig(
                f"a cluster has at most {VOTERS_MAX} voters, of which at most {WITNESSES_MAX} can be witnesses: "
                "join a full node instead, or remove a witness (`dwd node remove`); the token is still valid"
            )
        if not takes_witness(full, witnesses):
            raise BadConfig(
                f"a cluster needs more full nodes than witnesses, and this one would have {full} and {witnesses + 1}: "
                "join a full node first, or remove a lost witness (`dwd node remove`); the token is still valid"
            )

    async def _check_token_exists(self, hashed: bytes) -> None:
        """Check that the token exists, so that guessed secrets never consume space in the log.

        A token created a moment ago may not have reached this node yet. Raises BadToken, Unreachable, Overloaded.
        """
        state = self.metadata.state
        if state.find_token(hashed) is None:
            await self.metadata.refresh()
            if is_rotating(state):
                raise BadToken(f"{_ROTATING}: create a new token when the rotation has finished")
            if state.find_token(hashed) is None:
                raise BadToken(_JOIN_REFUSED)


async def make_token(metadata: Metadata, clock: WallClock, kind: TokenKind, life_s: float) -> tuple[bytes, int]:
    """Create a token and return its secret and expiry time.

    The expiry is on the leader's clock, which this node learns once the leader has logged a command.

    Raises:
        NamespaceRefusal: no token can be created now.
    """
    life_ns = round(life_s * NS_PER_S)

    async def put(now: int) -> tuple[bytes, int]:
        secret = secrets.token_bytes(SECRET_BYTES)
        await metadata.perform(PutToken(token_hash(secret, kind), now + life_ns))
        return secret, now + life_ns

    now = clock.now_ns()
    made = await put(now)
    logged = metadata.state.logged
    # The first token is never disclosed if it is replaced.
    return made if abs(logged - now) <= life_ns * _LIFETIME_ERROR_MAX else await put(logged)


def _check_joiner(request: JoinRequest) -> None:
    check_node_name(request.name)
    if parse_address(request.address).is_anywhere:
        raise BadConfig(
            f"address {request.address!r} is a wildcard that other nodes cannot connect to: use this machine's own "
            "address"
        )
    Labels(request.region, request.zone, request.rack).domain(request.name)
    if len(request.secret) != SECRET_BYTES:
        raise BadRequest(f"a token's secret must be {SECRET_BYTES} bytes long")


def _check_key(request: JoinRequest, wrapped: WrappedKey | None) -> None:
    theirs = request.key_id if isinstance(request, KeyedJoinRequest) else None
    if wrapped is None and theirs is not None:
        raise BadConfig("the volume is not encrypted; join without a key. The token is still valid")
    if wrapped is not None and theirs != wrapped.key_id:
        given = "no key was given" if theirs is None else f"wrong key: the joining node has key {theirs[:32]}"
        raise WrongKey(f"{given}; the volume is encrypted with key {wrapped.key_id}. The token is still valid")


def _join_error(refusal: NamespaceRefusal, request: JoinRequest, version: int) -> Refusal:
    """Translate the state machine's errno into a join error."""
    match refusal.number:
        case errno.ENOENT:
            return BadToken(_JOIN_REFUSED)
        case errno.EKEYREJECTED:
            return BadToken(f"{_ROTATING}: create a new token when the rotation has finished")
        case errno.ETIME:
            return BadToken(_EXPIRED)
        case errno.EALREADY:
            return BadToken("the token has already been used: each token admits one node")
        case errno.EEXIST:
            return NameTaken(f"another node of this cluster is already named {request.name!r}")
        case _:
            return Overloaded(
                f"the cluster has reached the maximum number of nodes for its version, {nodes_max(version)}"
            )
