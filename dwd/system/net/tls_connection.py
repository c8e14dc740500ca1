"""A TLS connection to a node, for the requests that precede the mount protocol, and the mount's TLS contexts."""

import os
import socket
import ssl
from collections.abc import Callable
from functools import partial
from typing import Final, TypeVar

import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster import Address
from dwd.model.errors import BadRequest, Fault, NotPermitted, NotTrusted, Unauthenticated, UpgradeBlocked
from dwd.wire.remote_mount import (
    MESSAGE_BYTES_MAX,
    Enrolled,
    Rejected,
    RemoteRequest,
    decode_remote_reply,
    encode_remote,
)

_REPLY_TIMEOUT_S: Final = 8.0  # for each of connecting, the TLS handshake and a request
_REFUSALS: Final = {kind.code: kind for kind in (BadRequest, NotPermitted, NotTrusted, Unauthenticated, UpgradeBlocked)}

_T = TypeVar("_T")


def new_key() -> tuple[bytes, bytes]:
    """Return a new private key and a certificate signing request for it (PEM)."""
    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), request.public_bytes(Encoding.PEM)


def enrolling_context() -> ssl.SSLContext:
    """Return a context that accepts any server. The caller must check its proof before sending a secret."""
    context = _context()
    context.verify_mode = ssl.CERT_NONE
    return context


def mounting_context(key: bytes, enrolled: Enrolled) -> ssl.SSLContext:
    """Return a context for mutual TLS. The key is never written to disk. Raises OSError."""
    context = _context()
    context.load_verify_locations(cadata=enrolled.authorities.decode("ascii", "ignore"))
    with open(os.memfd_create("dwfs-key"), "wb", buffering=0) as file:
        file.write(enrolled.certificate + key)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the CA certifies only this cluster's nodes as servers
    return context


async def connect(address: Address, context: ssl.SSLContext) -> ssl.SSLSocket:
    """Return a non-blocking connection whose handshake is complete. Raises OSError, trio.TooSlowError."""
    try:
        with trio.fail_after(_REPLY_TIMEOUT_S):
            stream = await trio.open_tcp_stream(address.host, address.port)  # disables Nagle's algorithm
    except OSError as error:
        cause = error.__cause__
        first = cause.exceptions[0] if isinstance(cause, ExceptionGroup) else cause
        raise (first if isinstance(first, OSError) else error) from None
    with socket.socket(fileno=stream.socket.detach()) as plain:
        plain.setblocking(False)  # noqa: FBT003 - positional-only API
        secured = context.wrap_socket(plain, do_handshake_on_connect=False)
    try:
        with trio.fail_after(_REPLY_TIMEOUT_S):
            await _when_ready(secured, secured.do_handshake)
    except BaseException:
        secured.close()
        raise
    return secured


async def ask(secured: ssl.SSLSocket, request: RemoteRequest, expected: type[_T]) -> _T:
    """Send a request and return the reply. Raises the node's DwError, BadRequest, OSError or trio.TooSlowError."""
    body = encode_remote(request)
    left = memoryview(encode_header(0, len(body), 0) + body)
    reader = FrameReader(body_max=MESSAGE_BYTES_MAX, payload_max=0)
    frames: list[Frame] = []
    with trio.fail_after(_REPLY_TIMEOUT_S):
        while left:
            left = left[await _when_ready(secured, partial(secured.send, left)) :]
        while not frames:
            count = await _when_ready(secured, partial(secured.recv_into, reader.space()))
            if not count:
                raise ConnectionResetError("the node closed the connection")
            frames = reader.received(count)
    reply = decode_remote_reply(frames[0].body)
    if isinstance(reply, Rejected):
        raise _REFUSALS.get(reply.code, Fault)(reply.message)
    if not isinstance(reply, expected):
        raise BadRequest(f"unexpected reply: {type(reply).__name__}")
    return reply


async def _when_ready(secured: ssl.SSLSocket, operation: Callable[[], _T]) -> _T:
    while True:
        try:
            return operation()
        except ssl.SSLWantReadError:
            await trio.lowlevel.wait_readable(secured)
        except ssl.SSLWantWriteError:
            await trio.lowlevel.wait_writable(secured)
