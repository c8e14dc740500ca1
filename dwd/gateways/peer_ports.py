"""What the port for other daemons needs of its connections. Adapters owe it, as they owe dwd/ports.py."""

from typing import Protocol

from dwd.codec.memory import Buffer
from dwd.model.ids import NodeId, VolumeId


class PeerStream(Protocol):
    """A connection that another daemon has made; who it is is certified, if it showed a certificate."""

    @property
    def certified(self) -> NodeId | None:
        """The node that the other end's certificate names; None: it has none, so it may only join."""

    @property
    def volume(self) -> VolumeId | None:
        """The volume that this certificate is for: ours, or that of another region."""

    @property
    def remote(self) -> str:
        """Its address, for messages."""

    @property
    def waiting_bytes(self) -> int:
        """What is put and not sent yet."""

    @property
    def is_trusted(self) -> bool:
        """Whether the certificate that the other end has shown, if any, would be taken now, too."""

    async def secure(self) -> None:
        """Do TLS's handshake, before all else. Raises NotTrusted, Unreachable."""

    async def receive_into(self, space: memoryview) -> int:
        """Wait for bytes; how many came, 0: the end. Raises OSError, trio.ClosedResourceError."""

    def put(self, *buffers: Buffer) -> None:
        """Queue what the next flush() is to send."""

    def flush(self) -> None:
        """Send what can be sent at once; run() sends the rest. Raises OSError."""

    async def run(self) -> None:
        """Send what had to wait, until the connection is over: also when the other end takes nothing for too long."""

    async def drained(self) -> None:
        """Wait until less than a few MiB wait to be sent."""

    def close(self) -> None:
        """Hang up."""


class PeerListener(Protocol):
    """Where other daemons call."""

    async def accept(self) -> PeerStream:
        """The next connection; to be secured."""
