"""The server for client-only mounts: enrolls them, and serves each with an ordinary mount connection.

A connection's credential is checked against the current state every second. The connection is closed when the check
fails, and also when it cannot be made, so a node that is cut off from its cluster neither serves a revoked client nor
keeps a valid one from moving to another node.
"""

import logging
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Final

import attrs
import trio

from dwd.cluster.users import Users
from dwd.codec.access_token import access_key_of
from dwd.codec.frame import decode_header
from dwd.model.errors import (
    BadRequest,
    DwError,
    NotPermitted,
    NotTrusted,
    Overloaded,
    ProtocolMismatch,
    Unauthenticated,
    Unreachable,
)
from dwd.model.identity import Identity, Role
from dwd.model.limits import CONNECTIONS_MAX, FRAME_PAYLOAD_BYTES_MAX
from dwd.monitoring.rejections import Rejections
from dwd.security.audit.logins import LoginMonitor, principal_of
from dwd.servers.mount.remote_stream import RemoteStream
from dwd.servers.mount.rpc import MountConnection
from dwd.servers.mount.services import MountServices, Origin
from dwd.servers.mount.uploads import Uploads
from dwd.servers.peer.frames import PeerFrames
from dwd.servers.peer.ports import PeerStream
from dwd.system.native._native import Connection
from dwd.system.native.frames import send_frame
from dwd.system.net.connection_slots import ConnectionSlots
from dwd.wire.admin.users import CredentialRequest
from dwd.wire.metrics_node import Boundary, Rejection
from dwd.wire.remote_mount import (
    HEARTBEAT_S,
    MESSAGE_BYTES_MAX,
    REMOTE_PROTOCOL,
    UPLOAD_KEY_BYTES,
    Attach,
    Attached,
    Challenge,
    Enroll,
    Enrolled,
    OpenRelay,
    Proof,
    RemoteReply,
    RemoteRequest,
    StandbyStatus,
    decode_remote_request,
    encode_remote,
    server_proof,
)

_log = logging.getLogger("dwd.gateways")

_MOUNTING_ROLES: Final = frozenset({Role.MOUNT, Role.ADMIN})
_CHECK_INTERVAL_S: Final = 1.0
_CHECK_S_MAX: Final = 4.0  # outlasts an election
_UPLOAD_S_MAX: Final = 30.0
_REJECTIONS: Final = {
    BadRequest.code: Rejection.MALFORMED,
    NotPermitted.code: Rejection.NOT_PERMITTED,
    NotTrusted.code: Rejection.UNAUTHENTICATED,
    Unauthenticated.code: Rejection.UNAUTHENTICATED,
}


@attrs.define(eq=False)
class RemoteMountServer:
    """The client-only mounts of one node."""

    _users: Users
    _services: MountServices
    _rejections: Rejections
    _issue: Callable[[str, bytes], Enrolled]  # takes an access key and a CSR
    _logins: LoginMonitor
    _slots: ConnectionSlots = attrs.field(factory=lambda: ConnectionSlots(CONNECTIONS_MAX))
    _uploads: dict[tuple[str | None, bytes], Uploads] = attrs.Factory(dict)  # by access key and upload key

    @property
    def connected(self) -> int:
        """The number of connected mounts."""
        return len(self._slots.served)

    async def greet(self, frames: PeerFrames, request: RemoteRequest) -> Identity | None:
        """Answer the first request of a connection. Return the user if serve() should follow. Raises DwError."""
        try:
            if isinstance(request, Enroll):
                raise BadRequest("enrollment must begin with a challenge")
            if isinstance(request, OpenRelay | StandbyStatus):
                raise BadRequest("this node belongs to a cluster, which has no standbys")
            check_protocol(request.protocol)
            source = frames.stream.remote.partition(" port ")[0]
            if isinstance(request, Attach):  # a certificate cannot be guessed, so this is never throttled
                with self._logins.attempt("mount", principal_of(frames.stream.access_key), source):
                    return await self._admit(frames.stream)
            self._logins.admit("mount-enrollment", principal_of(request.access_key), source)
            with self._logins.attempt("mount-enrollment", principal_of(request.access_key), source):
                await self._enroll(frames, request)
        except DwError as failure:
            self._rejected(frames.stream, failure)
            raise
        return None

    def _rejected(self, stream: PeerStream, failure: DwError) -> None:
        """Log and count a failure if the client caused it."""
        if failure.code in _REJECTIONS:
            description = f"a remote mount from {stream.remote.partition(' port ')[0]}"
            self._rejections.note(Boundary.REMOTE_MOUNT, _REJECTIONS[failure.code], description)

    async def _enroll(self, frames: PeerFrames, challenge: Challenge) -> None:
        credential = await self._users.current(challenge.access_key)
        frames.expect(MESSAGE_BYTES_MAX)
        send_reply(frames, Proof(server_proof(credential.server_key, challenge.nonce, frames.stream.own_certificate)))
        received = await frames.receive()
        if not received:
            raise Unauthenticated("the client did not accept the proof, so its token is wrong")
        request = decode_remote_request(received[0].body)
        if not isinstance(request, Enroll):
            raise BadRequest("a challenge must be followed by a request for a certificate")
        if access_key_of(request.token) != challenge.access_key:
            raise Unauthenticated("the token does not belong to the access key of the challenge")
        user = _check_role((await self._users.lookup(CredentialRequest(token=request.token))).identity)
        send_reply(frames, self._issue(access_key_of(request.token), request.csr))
        _log.info("issued a mount certificate to user %s at %s", user.name, frames.stream.remote)

    async def _admit(self, stream: PeerStream) -> Identity:
        if stream.access_key is None or not stream.is_trusted:
            raise NotTrusted("mounting requires a mount certificate from this cluster's CA")
        identity = await self.check(stream.access_key)
        if self.connected >= CONNECTIONS_MAX:
            raise Overloaded(f"this node has {CONNECTIONS_MAX} remote mounts, which is the limit; use another node")
        return identity

    async def check(self, access_key: str) -> Identity:
        """Return the user of a credential that may mount now. Raises DwError, also if that cannot be checked."""
        with trio.move_on_after(_CHECK_S_MAX):
            return _check_role((await self._users.lookup(CredentialRequest(access_key=access_key))).identity)
        raise Unreachable("this node cannot reach its cluster's leader; see `dwd node ls`")

    async def admit_data(self, access_key: str, source: str) -> None:
        """Check the credential of a data connection, and record a refusal. Raises DwError."""
        with self._logins.refusals("mount", principal_of(access_key), source):
            await self.check(access_key)

    def receive_upload(self, access_key: str, connection: Connection, header: bytes) -> None:
        """Serve the frame with this header, in the thread of a data connection. Raises DwError, OSError."""
        deadline = monotonic() + _UPLOAD_S_MAX
        correlation, key_length, length = decode_header(header, UPLOAD_KEY_BYTES, FRAME_PAYLOAD_BYTES_MAX)
        uploads = self._uploads.get((access_key, connection.receive(key_length, deadline)))
        if uploads is None:
            raise NotPermitted("the upload names no mount connection of its credential")
        uploads.receive(correlation, length, lambda space: connection.receive_into(space, deadline))
        send_frame(connection, correlation, b"", (), deadline)

    async def serve(self, frames: PeerFrames, user: Identity, *, takes_uploads: bool = False) -> None:
        """Serve an admitted mount until either side closes the connection or the credential check fails."""
        stored, scope = self._users.owner_of(frames.stream.access_key or ""), trio.CancelScope()
        if stored is None:  # revoked a moment ago
            return
        slot = self._slots.take(scope.cancel)
        if slot is None:
            return

        secured = frames.stream

        async def check() -> None:
            try:
                await self.check(secured.access_key or "")
            except DwError as failure:
                _log.warning("disconnecting the mount of user %s from %s: %s", user.name, secured.remote, failure)
                raise

        log_start = partial(_log.info, "user %s has connected a mount from %s", user.name, secured.remote)
        stream = RemoteStream(secured, log_start)
        upload_key = secrets.token_bytes(UPLOAD_KEY_BYTES) if takes_uploads else b""
        if upload_key:
            stream.uploads = self._uploads[secured.access_key, upload_key] = Uploads()
        origin = Origin(user=user, scope=stored.scope or None, address=secured.remote.partition(" port ")[0])
        try:
            with scope:
                send_reply(frames, Attached(self.connected, upload_key))
                await serve_while(
                    stream,
                    MountConnection(stream, self._services, slot, origin).run,
                    check,
                )
        finally:
            self._uploads.pop((secured.access_key, upload_key), None)
            slot.leave()


async def serve_while(
    stream: RemoteStream, serve: Callable[[], Awaitable[None]], check: Callable[[], Awaitable[None]]
) -> None:
    """Run `serve` and send heartbeats, until it returns, the connection fails, or `check` raises DwError."""

    async def send_heartbeat() -> None:
        stream.send_heartbeat()

    async def repeat(action: Callable[[], Awaitable[None]], interval_s: float) -> None:
        with suppress(DwError, OSError):
            while True:
                await trio.sleep(interval_s)
                await action()
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(repeat, check, _CHECK_INTERVAL_S)
        nursery.start_soon(repeat, send_heartbeat, HEARTBEAT_S)  # also while a check waits for a new leader
        with suppress(OSError, trio.ClosedResourceError):
            await serve()
        nursery.cancel_scope.cancel()


def check_protocol(protocol: int) -> None:
    """Raise ProtocolMismatch unless the client uses this version of the protocol."""
    if protocol != REMOTE_PROTOCOL:
        raise ProtocolMismatch(f"the mount uses remote protocol {protocol}, but this node uses {REMOTE_PROTOCOL}")


def _check_role(user: Identity) -> Identity:
    if user.role not in _MOUNTING_ROLES:
        raise NotPermitted(
            f"user {user.name!r} has the role '{user.role}', but a mount requires the "
            "role 'mount' or 'admin'; create such a user with `dwd user add NAME --uid N --role mount`"
        )
    return user


def send_reply(frames: PeerFrames, reply: RemoteReply) -> None:
    """Send a reply that precedes the mount protocol."""
    frames.put(0, encode_remote(reply))
    frames.flush(lambda: None)  # the next receive detects a broken connection
