"""The connection interfaces that the peer server needs. Adapters implement them, like those in dwd/ports.py."""

from collections.abc import Callable
from typing import Protocol

from dwd.codec.buffer_pool import Buffer
from dwd.model.data_peer import DataPeer
from dwd.model.ids import NodeId, VolumeId
from dwd.system.native._native import TlsContext


class PeerStream(Protocol):
    """An inbound connection from another daemon, authenticated if the peer presented a certificate."""

    on_drained: Callable[[], None]  # called each time the send backlog is empty again

    @property
    def certified(self) -> NodeId | None:
        """The node named in the peer's certificate, or None if it has none and may therefore only join."""

    @property
    def volume(self) -> VolumeId | None:
        """The volume named in the peer's certificate: this one, or another region's."""

    @property
    def access_key(self) -> str | None:
        """The credential named in the peer's certificate, if that is a mount certificate."""

    @property
    def own_certificate(self) -> bytes:
        """The certificate (DER) that this node presented."""

    @property
    def remote(self) -> str:
        """The peer's address, for use in messages."""

    @property
    def waiting_bytes(self) -> int:
        """The number of bytes queued but not yet sent."""

    @property
    def is_trusted(self) -> bool:
        """Whether the peer's certificate, if any, would still be accepted now."""

    async def secure(self) -> None:
        """Perform the TLS handshake. Must be called first. Raises NotTrusted, Unreachable."""

    async def receive_into(self, space: memoryview) -> int:
        """Receive into `space` and return the byte count, or 0 at EOF. Raises OSError, trio.ClosedResourceError."""

    def put(self, *buffers: Buffer) -> None:
        """Queue buffers for the next flush()."""

    def flush(self) -> None:
        """Send as much as possible without blocking; run() sends the rest. Raises OSError."""

    async def run(self) -> None:
        """Send backlogged data until the connection closes or the peer stops reading for too long."""

    async def drained(self) -> None:
        """Wait until the send backlog is below a few MiB."""

    def close(self) -> None:
        """Close the connection."""


class PeerListener(Protocol):
    """A listener for connections from other daemons."""

    async def accept(self) -> PeerStream:
        """Return the next connection. The caller must call secure() on it."""


class DataCredentials(Protocol):
    """This node's current certificates, as the server of data connections needs them."""

    volume: VolumeId
    data_client: TlsContext
    data_server: TlsContext

    def data_peer(self, der: bytes) -> DataPeer:
        """Return the holder of a verified certificate. Raises NotTrusted."""

    def trusts(self, der: bytes, volume: VolumeId) -> bool:
        """Return whether a certificate's CA is still trusted."""
