"""The protocol by which a client-only mount reaches a node at its peer address (ADR 46).

A connection has one of three purposes, which its first frame selects:

- Enrollment, without a client certificate: Challenge and Proof, then Enroll and Enrolled.
- Mounting, with the certificate from Enrolled: Attach and Attached. The client then sends the bytes of the mount
  protocol as they are. The node sends them in chunks, each after a CHUNK header; an empty chunk is a heartbeat.
- Relaying, from a standby to the owner of a volume in PostgreSQL: OpenRelay and Proof, then bytes and chunks likewise.

If Attached has an upload key, the mount may send a payload of at least UPLOAD_BYTES_MIN on a data connection to the
same address: a frame with the correlation id of its request, and the key as its body. The node answers with an empty
frame, or disconnects. After the answer, the mount sends the request without a payload.

Any request may be answered with Rejected. Tags and field order are part of the wire format, and the other tags differ
from those of the peer protocol.
"""

import enum
import hashlib
import hmac
import struct
from typing import Annotated, Final, TypeAlias

import msgspec

from dwd.codec.undecodable import UNDECODABLE
from dwd.model.errors import BadRequest
from dwd.model.units import KIB

REMOTE_PROTOCOL: Final = 1
MESSAGE_BYTES_MAX: Final = 16 * KIB
NONCE_BYTES: Final = 32
UPLOAD_KEY_BYTES: Final = 16
UPLOAD_BYTES_MIN: Final = 256 * KIB  # a smaller payload is not worth another round trip
CHUNK: Final = struct.Struct("<I")  # the number of bytes that follow
HEARTBEAT_S: Final = 1.0
SILENCE_S_MAX: Final = 3.0  # the client then tries another node; well below the limits for leases and locks
GIVE_UP_S: Final = 10.0  # if no node admits it, the client keeps a silent connection for this long


class Challenge(msgspec.Struct, frozen=True, array_like=True, tag=200):
    """Ask the node to prove that it knows a credential. Reply: Proof."""

    protocol: int
    access_key: str
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]


class Enroll(msgspec.Struct, frozen=True, array_like=True, tag=201):
    """Request a mount certificate. Sent only after a correct Proof. Reply: Enrolled."""

    token: str
    csr: bytes  # PEM


class Attach(msgspec.Struct, frozen=True, array_like=True, tag=202):
    """Begin the mount protocol. Reply: Attached."""

    protocol: int


class Relayed(enum.IntEnum):
    """The protocol that a standby relays."""

    NOTHING = 0  # the standby sends a frame with its StandbyStatus every HEARTBEAT_S
    MOUNT = 1
    ADMIN = 2


class OpenRelay(msgspec.Struct, frozen=True, array_like=True, tag=203):
    """Authenticate as a standby. Reply: Proof."""

    protocol: int
    relayed: Relayed
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    proof: bytes  # see relay_proofs()
    host: Annotated[str, msgspec.Meta(max_length=255)]
    pid: int  # of the mount on that host


class StandbyStatus(msgspec.Struct, frozen=True, array_like=True, tag=204):
    """A standby's report to the owner. It has no reply."""

    name: str
    problem: str = ""  # why it cannot take over
    is_stopping: bool = False


class Proof(msgspec.Struct, frozen=True, array_like=True, tag=210):
    """The result of server_proof()."""

    digest: bytes


class Enrolled(msgspec.Struct, frozen=True, array_like=True, tag=211):
    """A mount certificate, and the CAs that the cluster trusts (PEM)."""

    certificate: bytes
    authorities: bytes


class Attached(msgspec.Struct, frozen=True, array_like=True, tag=212):
    """The credential is valid. The node sends nothing more until the client does."""

    mounts: Annotated[int, msgspec.Meta(ge=0, le=1 << 16)] | None = None  # its other client-only mounts, if reported
    upload_key: bytes = b""  # names this connection in uploads; empty if the node takes none


class Rejected(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """The peer protocol's PeerFailed, which a node without client-only mounts sends too."""

    code: str
    number: int
    message: str


RemoteRequest: TypeAlias = Challenge | Enroll | Attach | OpenRelay | StandbyStatus
RemoteReply: TypeAlias = Proof | Enrolled | Attached | Rejected

_request_decoder: Final[msgspec.msgpack.Decoder[RemoteRequest]] = msgspec.msgpack.Decoder(RemoteRequest)
_reply_decoder: Final[msgspec.msgpack.Decoder[RemoteReply]] = msgspec.msgpack.Decoder(RemoteReply)


def server_proof(server_key: bytes, nonce: bytes, certificate: bytes) -> bytes:
    """Return the proof for a node's TLS certificate (DER). An intermediary, which has another, cannot reuse it."""
    return hmac.digest(server_key, nonce + hashlib.sha256(certificate).digest(), "sha256")


def relay_proofs(secret: bytes, nonce: bytes, certificate: bytes) -> tuple[bytes, bytes]:
    """Return the standby's proof and the owner's, for the owner's TLS certificate (DER)."""
    return server_proof(secret, b"standby" + nonce, certificate), server_proof(secret, b"owner" + nonce, certificate)


def remote_label(host: str, mountpoint: str) -> str:
    """Return the session label of a client-only mount."""
    return f"{host}:{mountpoint}"


def is_remote_label(label: str) -> bool:
    """Return whether a session label is that of a client-only mount."""
    return label.partition("/")[0].endswith(":")


def encode_remote(message: RemoteRequest | RemoteReply) -> bytes:
    """Encode a message as a frame body."""
    return msgspec.msgpack.encode(message)


def decode_remote_request(body: bytes) -> RemoteRequest:
    """Decode a client's request. Raises BadRequest if it is malformed."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed request from a remote mount: {error}") from error


def decode_remote_reply(body: bytes) -> RemoteReply:
    """Decode a node's reply. Raises BadRequest if it is malformed."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed reply to a remote mount: {error}") from error
