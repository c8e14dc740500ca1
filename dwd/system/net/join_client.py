"""Blocking client for joining a cluster, used by commands that run without a daemon.

No secret is sent until the server has proved that it belongs to the certificate authority (CA) whose fingerprint is in
the token: a first connection fetches the CA certificate, and a second trusts only that CA. The token's addresses are
tried in turn, skipping any that does not respond or cannot admit nodes.
"""

import ssl
from typing import Final, TypeVar

from dwd.codec.join_token import JoinToken
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import BadRequest, CorruptIdentity, NotLeader, NotPermitted, NotTrusted, Overloaded, Unreachable
from dwd.model.ids import NodeId, VolumeId
from dwd.model.units import KIB
from dwd.system.net.blocking_connection import BlockingConnection
from dwd.system.net.peer_dialer import check_welcome
from dwd.system.pki import certificates
from dwd.system.pki.credentials import joining_context
from dwd.wire.failures import revived
from dwd.wire.peer_messages import (
    PEER_PROTOCOL_LEAST,
    PEER_PROTOCOL_MOST,
    AuthorityAnswer,
    AuthorityRequest,
    JoinAccepted,
    JoinRequest,
    PeerFailed,
    PeerHello,
    PeerReply,
    PeerRequest,
    Purpose,
    Renewed,
    RenewExpired,
    decode_peer_reply,
    encode_peer,
)
from dwd.wire.region_messages import JoinRegion, RegionAccepted

_GREET_S_MAX: Final = 10.0
_JOIN_S_MAX: Final = 60.0  # allows for a leader election
_REPLY_BYTES_MAX: Final = 64 * KIB
# errors after which the next address is tried
_TRY_NEXT_ADDRESS: Final = (Unreachable, NotPermitted, NotTrusted, NotLeader, Overloaded)

_ReplyT = TypeVar("_ReplyT", bound=PeerReply)


def request_region_join(token: JoinToken, request: JoinRegion) -> RegionAccepted:
    """Request to join a group of regions, and return the reply.

    The request can be retried with the same token after any failure. Raises as request_join() does.
    """
    return _request_from_any(token, request, RegionAccepted)


def request_join(token: JoinToken, request: JoinRequest) -> JoinAccepted:
    """Request to join a cluster, and return the reply.

    The request can be retried with the same key after any failure.

    Raises:
        NotTrusted: a server does not belong to the token's cluster.
        Unreachable: no address gave a valid reply; the message lists the reasons.
        Refusal, Fault: an error from the cluster, such as BadToken, NameTaken or ProtocolMismatch.
    """
    return _request_from_any(token, request, JoinAccepted)


def request_renewal(address: str, volume: VolumeId, authority: bytes, request: RenewExpired) -> bytes:
    """Obtain a new certificate from a node that the CA `authority` has certified. Raises Refusal, Fault."""
    return _request(address, f"the node at {address}", joining_context(authority), volume, request, Renewed).certificate


def _request_from_any(token: JoinToken, request: JoinRequest | JoinRegion, expected: type[_ReplyT]) -> _ReplyT:
    failures: list[Unreachable | NotPermitted | NotTrusted | NotLeader | Overloaded] = []
    for address in token.addresses:
        try:
            return _join_at(address, token, request, expected)
        except _TRY_NEXT_ADDRESS as failure:
            failures.append(failure)
    trust_errors = [failure for failure in failures if isinstance(failure, NotTrusted)]
    if trust_errors:
        raise trust_errors[0]
    reasons = "; ".join(str(failure) for failure in failures)
    raise Unreachable(
        f"cannot join through any node of the cluster: {reasons}; check that one of them is running, and try again"
    )


def _join_at(address: str, token: JoinToken, request: JoinRequest | JoinRegion, expected: type[_ReplyT]) -> _ReplyT:
    where = f"the node at {address}"
    found = _request(address, where, joining_context(None), token.volume, AuthorityRequest(), AuthorityAnswer)
    try:
        seen = certificates.fingerprint(found.certificate)
    except CorruptIdentity as fault:
        raise NotTrusted(f"{where}: {fault}") from fault
    if seen != token.fingerprint:
        raise NotTrusted(
            f"{where} has a different CA ({seen.hex()[:16]}...) from the one in the token: it belongs to another "
            "cluster, or the CA was rotated (`dwd ca rotate`) after the token was created; create a new token"
        )
    return _request(address, where, joining_context(found.certificate), token.volume, request, expected)


def _request(
    address: str,
    where: str,
    context: ssl.SSLContext,
    volume: VolumeId,
    request: PeerRequest,
    expected: type[_ReplyT],
) -> _ReplyT:
    connection = BlockingConnection(address, where, context, lambda _: None)
    try:
        greeting = PeerHello(PEER_PROTOCOL_LEAST, PEER_PROTOCOL_MOST, volume, NodeId(0), Purpose.JOIN, NEWEST)
        connection.send(encode_peer(greeting), (), _GREET_S_MAX)
        check_welcome(connection.receive(_REPLY_BYTES_MAX, 0)[0])
        connection.send(encode_peer(request), (), _JOIN_S_MAX)
        reply = decode_peer_reply(connection.receive(_REPLY_BYTES_MAX, 0)[0])
    except BadRequest as refusal:
        raise Unreachable(f"{where} does not speak this protocol: {refusal}") from refusal
    finally:
        connection.close()
    if isinstance(reply, PeerFailed):
        raise revived(reply)
    if not isinstance(reply, expected):
        raise Unreachable(f"{where} sent an unexpected reply: {type(reply).__name__}")
    return reply
