"""Connections of a client-only mount: choosing a node, and obtaining and renewing the mount's certificate (ADR 46).

The token is sent only to a server that has proved that it knows the credential. The certificate is obtained again
whenever TLS fails with it, which covers its expiry and CA rotation, and whenever the token file has changed.
"""

import hmac
import logging
import os
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakKeyDictionary

import trio

from dwd.codec.access_token import access_key_of, server_key
from dwd.model.cluster import Address
from dwd.model.errors import BadConfig, BadRequest, DwError, NotPermitted, Unauthenticated, Unreachable
from dwd.system.net import tls_connection
from dwd.system.net.tls_relay import start_relay
from dwd.wire.remote_mount import (
    NONCE_BYTES,
    REMOTE_PROTOCOL,
    Attach,
    Attached,
    Challenge,
    Enroll,
    Enrolled,
    Proof,
    server_proof,
)
from dwfs.client.data_identity import DataIdentity
from dwfs.client.node_choice import NodeChoice, Offer
from dwfs.client.uploads import UploadTarget
from dwfs.config import RemoteOptions, read_token

_STAGGER_S: Final = 0.5  # after this long, the next node is tried in parallel
_COMPARE_S_MAX: Final = 0.5  # how long after the first node the others may answer and still be compared
_RENEWAL_WAIT_S_MAX: Final = 3.0  # for the certificate that another attempt is obtaining
_RETRY_S: Final = 1.0
_TOKEN_FILE_S_MAX: Final = 1.0
_NOT_LISTENING: Final = (
    "check that dwd is running there; a one-node volume has no address until it is given one with "
    "`dwd token create --listen HOST:PORT` or `dwd init --listen HOST:PORT`"
)

log = logging.getLogger("dwfs.client")


class _UnprovenRefusal(Unauthenticated):
    """A server that has not been authenticated rejects the token. It may be an impostor, or of another cluster."""


class RemoteDialer:
    """The source of connections to the nodes of one cluster."""

    def __init__(
        self,
        options: RemoteOptions,
        *,
        has_connected: bool = False,
        on_new_token: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._on_new_token = on_new_token
        self._options = options
        self._choice = NodeChoice(options)
        self._token = options.token
        self._context: ssl.SSLContext | None = None
        self._has_connected = has_connected  # perhaps in an earlier worker
        self._enrollments = 0  # in progress
        self._server: Address | None = None  # of the latest connection
        self.identity: DataIdentity | None = None  # the latest certificate, for data connections
        self.upload_targets: Final = WeakKeyDictionary[socket.socket, UploadTarget]()  # for the results of dial()

    async def dial(self) -> socket.socket:
        """Return a socket that leads to a node that admits the mount, chosen by the balancing policy.

        Raises:
            Unauthenticated, NotPermitted: the cluster rejects the credential.
            Unreachable: no node admits the mount at present; the message lists the reasons.
        """
        await self._reread_token()
        choice, attached = self._choice, dict[Address, ssl.SSLSocket]()
        offers: dict[Address, Offer] = {}
        failures: dict[Address, DwError] = {}

        async def attempt(server: Address, answered: trio.Event) -> None:
            """Retry until every server has failed once, so that a silent one does not delay the others."""
            scope = nursery.cancel_scope
            while server not in attached:
                try:
                    attached[server], offers[server] = await self._attach(server)
                    scope.deadline = min(scope.deadline, trio.current_time() + _COMPARE_S_MAX)
                except DwError as failure:
                    failures[server] = failure
                    if _is_final(failure) or len(failures) == len(self._options.servers):
                        scope.cancel()
                if attached and choice.can_decide({*attached, *failures}):
                    scope.cancel()
                answered.set()
                await trio.sleep(_RETRY_S)

        try:
            async with trio.open_nursery() as nursery:
                for server in choice.order():
                    answered = trio.Event()
                    nursery.start_soon(attempt, server, answered)
                    if not choice.compares or self._context is None:  # one enrollment serves all nodes
                        with trio.move_on_after(_STAGGER_S):
                            await answered.wait()
            if not attached:
                raise self._summary(failures)
            best = choice.best(offers)
            return self._use(best, attached.pop(best), offers[best].upload_key)
        finally:
            for unused in attached.values():
                unused.close()

    async def dial_node(self, address: Address) -> socket.socket:
        """Return a socket that leads to one node. Raises DwError, OSError."""
        secured, _ = await self._attach(address)
        return start_relay(secured, address.text)

    async def renew(self) -> None:
        """Obtain a new certificate from the node that serves the mount. Raises DwError."""
        if (server := self._server) is None:
            raise Unreachable("the mount has not connected to a node yet")
        token = self._token
        try:
            context = await self._enroll(server)
        except (OSError, trio.TooSlowError) as error:
            raise Unreachable(f"{server.text} has not renewed the mount's certificate: {error!r}") from error
        if token == self._token:
            self._context = context

    def _use(self, server: Address, secured: ssl.SSLSocket, upload_key: bytes = b"") -> socket.socket:
        try:
            local = start_relay(secured, server.text, partial(self._until_any_serves, server))
        except OSError as error:
            secured.close()
            raise Unreachable(f"cannot use the connection to {server.text}: {error.strerror}") from error
        log.info("connected to %s", server.text)
        self._has_connected, self._server = True, server
        self._choice.used(server)
        if upload_key:
            self.upload_targets[local] = UploadTarget(server, upload_key, self)
        return local

    async def _until_any_serves(self, silent: Address) -> None:
        """Wait until a node would admit the mount. The silent one is asked last: only its connection may be dead."""

        async def probe(server: Address, answered: trio.Event) -> None:
            while not await self._serves(server):
                answered.set()
                await trio.sleep(_RETRY_S)
            nursery.cancel_scope.cancel()

        await self._reread_token()
        async with trio.open_nursery() as nursery:
            for server in sorted(self._choice.order(), key=lambda server: server == silent):
                nursery.start_soon(probe, server, answered := trio.Event())
                with trio.move_on_after(_STAGGER_S):
                    await answered.wait()

    async def _serves(self, server: Address) -> bool:
        try:
            secured, _ = await self._attach(server)
        except DwError as failure:
            log.debug("%s does not admit the mount: %s", server.text, failure)
            return _is_final(failure)  # the node serves, and dial() reports its refusal
        secured.close()
        return True

    def _summary(self, failures: dict[Address, DwError]) -> DwError:
        """Return the error to raise. An unproven refusal must not make a running mount discard buffered data."""
        for server, failure in failures.items():
            if _is_final(failure):
                return type(failure)(f"{server.text}: {failure}")
        reasons = "; ".join(sorted(f"{server.text}: {failure}" for server, failure in failures.items()))
        is_refused = not self._has_connected and any(isinstance(error, _UnprovenRefusal) for error in failures.values())
        return Unauthenticated(reasons) if is_refused else Unreachable(reasons)

    async def _reread_token(self) -> None:
        """Switch to the token that the file now holds. The current one stays in use if the file is unusable."""
        path = self._options.token_file
        if path is None or not self._has_connected:
            return
        with suppress(BadConfig), trio.move_on_after(_TOKEN_FILE_S_MAX):
            token = await trio.to_thread.run_sync(read_token, path, abandon_on_cancel=True)
            if token != self._token:
                log.info("using the new token in %s", path)
                self._token, self._context = token, None
                self._on_new_token(token)

    async def _attach(self, server: Address) -> tuple[ssl.SSLSocket, Offer]:
        try:
            if (context := self._context) is not None:
                with suppress(ssl.SSLError, ConnectionResetError, BrokenPipeError):  # a rejected certificate
                    return await _attach_with(server, context)
                with trio.move_on_after(_RENEWAL_WAIT_S_MAX):  # after a CA rotation, all nodes reject it at once
                    while self._enrollments and self._context is context:  # noqa: ASYNC110 - either may change
                        await trio.sleep(_RENEWAL_WAIT_S_MAX / 100)
            if self._context is None or self._context is context:
                self._enrollments += 1
                try:
                    self._context = await self._enroll(server)
                finally:
                    self._enrollments -= 1
            return await _attach_with(server, self._context)
        except trio.TooSlowError:
            raise Unreachable("timed out") from None
        except ConnectionRefusedError:
            hint = "" if self._has_connected else f" ({_NOT_LISTENING})"
            raise Unreachable(f"connection refused{hint}") from None
        except BadRequest as error:
            raise Unreachable(f"the server does not support remote mounts; upgrade its dwd ({error})") from error
        except ssl.SSLError as error:
            raise Unreachable(f"TLS failed; check the clocks, and that this is a peer address ({error})") from error
        except OSError as error:
            raise Unreachable(error.strerror or str(error)) from error

    async def _enroll(self, server: Address) -> ssl.SSLContext:
        token, nonce = self._token, os.urandom(NONCE_BYTES)
        with await tls_connection.connect(server, tls_connection.enrolling_context()) as secured:
            challenge = Challenge(REMOTE_PROTOCOL, access_key_of(token), nonce)
            try:
                proof = await tls_connection.ask(secured, challenge, Proof)
            except (Unauthenticated, NotPermitted) as refusal:
                raise _UnprovenRefusal(str(refusal)) from refusal
            expected = server_proof(server_key(token), nonce, secured.getpeercert(binary_form=True) or b"")
            if not hmac.compare_digest(proof.digest, expected):
                raise _UnprovenRefusal(
                    "the server could not prove that it knows the token, so the token was not sent; either the token "
                    "is wrong, or the server is not a node of its cluster"
                )
            key, request = tls_connection.new_key()
            enrolled = await tls_connection.ask(secured, Enroll(token, request), Enrolled)
        context = tls_connection.mounting_context(key, enrolled)
        self.identity = DataIdentity.from_pem(enrolled.authorities, enrolled.certificate, key)
        return context


async def _attach_with(server: Address, context: ssl.SSLContext) -> tuple[ssl.SSLSocket, Offer]:
    secured = await tls_connection.connect(server, context)
    began = trio.current_time()
    try:
        attached = await tls_connection.ask(secured, Attach(REMOTE_PROTOCOL), Attached)
    except BaseException:
        secured.close()
        raise
    return secured, Offer(attached.mounts, trio.current_time() - began, attached.upload_key)


def _is_final(failure: DwError) -> bool:
    """Return whether an authenticated node has rejected the credential, as every other node would."""
    return type(failure) in {Unauthenticated, NotPermitted}
