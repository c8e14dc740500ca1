"""The clients and endpoints of a node, each admitted by a policy that may later change."""

from collections.abc import Callable
from typing import Final

from dwd.model.errors import NotPermitted
from dwd.wire.clients import Client, ClientKind

_GATEWAYS: Final = frozenset({ClientKind.GATEWAY, ClientKind.PLAINTEXT_GATEWAY, ClientKind.OLD_GATEWAY})


class ClientGate:
    """The admitted clients, by the function that disconnects each. Their servers limit their number."""

    def __init__(self, *, check: Callable[[Client], None], admitted: Callable[[Client], None]) -> None:
        self.check: Final = check  # raises NotPermitted
        self.admitted: Final = admitted
        self._clients: dict[Callable[[], None], Client] = {}

    def enter(self, client: Client, disconnect: Callable[[], None]) -> None:
        """Admit a client until leave() is called. Raises NotPermitted."""
        self.check(client)
        self._clients[disconnect] = client
        self.admitted(client)

    def leave(self, disconnect: Callable[[], None]) -> None:
        """Forget a client, if it was admitted."""
        self._clients.pop(disconnect, None)

    def clients(self) -> list[Client]:
        """Return the admitted clients."""
        return list(self._clients.values())

    def snapshot_reader(self, name: str, pid: int, host: str = "") -> Client:
        """Classify a snapshot's connection. It is a gateway's if the same process has a gateway session."""
        owners = (client for client in self._clients.values() if pid and (client.pid, client.host) == (pid, host))
        gateway = next((client for client in owners if client.kind in _GATEWAYS), None)
        return gateway or Client(ClientKind.SNAPSHOT_MOUNT, name, pid, host)

    def enforce(self) -> None:
        """Disconnect the clients that the policy no longer admits."""
        for disconnect, client in list(self._clients.items()):
            try:
                self.check(client)
            except NotPermitted:
                self.leave(disconnect)
                disconnect()
