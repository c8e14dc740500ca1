"""The exchange by which a new container obtains a join token with the cluster's shared secret.

The server sends a nonce, and the client its own with an HMAC of both. The reply is encrypted under a key that depends
on both, so neither message can be replayed. It is a token, or empty if the server has no volume either.
"""

import hmac
import logging
import secrets
import socket
from collections.abc import Callable
from typing import Final

import trio
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dwd.model.cluster import Address
from dwd.model.errors import DwError, Unauthenticated, Unreachable
from dwd.system.net.tcp_listener import accept_from, listening_at

_NONCE_BYTES: Final = 32
_IV: Final = bytes(12)  # each key encrypts one message
_REPLY_BYTES_MAX: Final = 16_384
_REQUEST_S: Final = 5.0
_REPLY_S: Final = 40.0
_CLIENTS_MAX: Final = 64

log = logging.getLogger("dwd.container")


def _derive(secret: str, purpose: bytes, nonces: bytes) -> bytes:
    return hmac.digest(secret.encode(errors="surrogateescape"), b"dwfs enrollment " + purpose + nonces, "sha256")


def request_token(peer: Address, secret: str) -> str:
    """Return a join token, or an empty string if the peer has no volume. Raises Unreachable."""
    try:
        with (
            socket.create_connection((peer.host, peer.port + 1), _REQUEST_S) as connection,
            connection.makefile("rb") as file,
        ):
            connection.settimeout(_REPLY_S)
            nonces = file.read(_NONCE_BYTES) + secrets.token_bytes(_NONCE_BYTES)
            connection.sendall(nonces[-_NONCE_BYTES:] + _derive(secret, b"proof", nonces))
            return AESGCM(_derive(secret, b"reply", nonces)).decrypt(_IV, file.read(_REPLY_BYTES_MAX), None).decode()
    except OSError as error:
        raise Unreachable(f"{peer.text}: {error}") from error
    except InvalidTag as error:
        raise Unreachable(f"{peer.text} is not ready, or has another DWFS_CLUSTER_SECRET") from error


async def serve(listen: Address, secret: str, issue: Callable[[], str]) -> None:
    """Answer requests until cancelled. `issue` blocks, and returns the reply or raises DwError."""
    slots = trio.Semaphore(_CLIENTS_MAX)

    async def answer(stream: trio.SocketStream, peer: str) -> None:
        try:
            async with stream:
                await _answer(stream, secret, issue)
        except (DwError, trio.BrokenResourceError, trio.TooSlowError) as error:
            log.warning("gave no join token to %s: %s", peer, error)
        finally:
            slots.release()

    async with listening_at(listen.host, listen.port + 1) as listening, trio.open_nursery() as nursery:
        while True:
            await slots.acquire()
            accepted, peer = await accept_from(listening)
            nursery.start_soon(answer, trio.SocketStream(accepted), peer)


async def _answer(stream: trio.SocketStream, secret: str, issue: Callable[[], str]) -> None:
    nonce, request = secrets.token_bytes(_NONCE_BYTES), b""
    with trio.fail_after(_REQUEST_S):
        await stream.send_all(nonce)
        while (missing := 2 * _NONCE_BYTES - len(request)) and (part := await stream.receive_some(missing)):
            request += part
    nonces = nonce + request[:_NONCE_BYTES]
    if not hmac.compare_digest(request[_NONCE_BYTES:], _derive(secret, b"proof", nonces)):
        raise Unauthenticated("it does not have the cluster's secret")
    token = await trio.to_thread.run_sync(issue)
    with trio.fail_after(_REQUEST_S):
        await stream.send_all(AESGCM(_derive(secret, b"reply", nonces)).encrypt(_IV, token.encode(), None))
