"""A standby's connections to the owner of its volume, whose address and token it reads in the database."""

import hmac
import os
import socket
import ssl
from typing import Final

import attrs
import trio

from dwd.daemon.ownership import Ownership
from dwd.model.cluster import parse_address
from dwd.model.errors import DwError, NotTrusted, Unreachable, UpgradeBlocked
from dwd.system.net import tls_connection
from dwd.system.net.tls_relay import start_relay
from dwd.wire.remote_mount import NONCE_BYTES, REMOTE_PROTOCOL, OpenRelay, Proof, Relayed, relay_proofs

_WAIT_S_MAX: Final = 20.0  # longer than a takeover, and shorter than a mount's default timeout
_RETRY_S: Final = 0.5


@attrs.frozen
class OwnerDialer:
    """The source of authenticated connections."""

    _ownership: Ownership

    async def open(self, relayed: Relayed) -> trio.SocketStream:
        """Return a stream that leads to the owner. Raises as dial() does, and OSError."""
        local = start_relay(await self.dial(relayed), self._ownership.owner())
        return trio.SocketStream(trio.socket.from_stdlib_socket(local))

    async def dial(self, relayed: Relayed, pid: int = 0) -> ssl.SSLSocket:
        """Connect to the owner, waiting through a takeover. Raises Unreachable, UpgradeBlocked."""
        problem = "the connection timed out"
        with trio.move_on_after(_WAIT_S_MAX):
            while True:
                with self._ownership.until_owner_changes():
                    try:
                        return await self._attempt(relayed, pid)
                    except UpgradeBlocked:
                        raise
                    except (DwError, OSError, trio.TooSlowError) as error:
                        problem = str(error) or "the connection timed out"
                    await trio.sleep(_RETRY_S)
        at = f" at {self._ownership.address}" if self._ownership.address else ""
        raise Unreachable(
            f"cannot reach the volume's owner, {self._ownership.owner()}{at}: {problem}; check the firewall, and "
            "`listen` and `advertise` in the owner's dwd.toml"
        )

    async def _attempt(self, relayed: Relayed, pid: int) -> ssl.SSLSocket:
        if not (address := self._ownership.address):
            raise Unreachable("it has published no address, and may run an earlier release")
        secured = await tls_connection.connect(parse_address(address), tls_connection.enrolling_context())
        try:
            await self._authenticate(secured, relayed, pid)
        except BaseException:
            secured.close()
            raise
        return secured

    async def _authenticate(self, secured: ssl.SSLSocket, relayed: Relayed, pid: int) -> None:
        nonce = os.urandom(NONCE_BYTES)
        ours, theirs = relay_proofs(self._ownership.secret(), nonce, secured.getpeercert(binary_form=True) or b"")
        request = OpenRelay(REMOTE_PROTOCOL, relayed, nonce, ours, socket.gethostname(), pid)
        if not hmac.compare_digest((await tls_connection.ask(secured, request, Proof)).digest, theirs):
            raise NotTrusted("the server could not prove that it owns the volume")
