"""The peer networking of a group process, which uses the port, certificates and addresses of its node's daemon."""

from contextlib import suppress

import trio

from dwd.daemon.peer_wiring import PeerStack
from dwd.gateways.peer.server import PeerGateway
from dwd.host.data_dir import PEER_SOCKET
from dwd.net.group_sockets import receive_connection
from dwd.net.tls_stream import TlsStream
from dwd.net.unix_listener import open_listener
from dwd.security.pki.credentials import Credentials
from dwd.wire.group_messages import GroupSettings


class _HandedOverListener:
    """The `PeerListener` for the connections that the node's daemon passes on."""

    def __init__(self, listener: trio.SocketListener, credentials: Credentials) -> None:
        self._listener = listener
        self._credentials = credentials

    async def accept(self) -> TlsStream:
        while True:
            plain = await receive_connection(self._listener)
            with suppress(OSError):  # the peer has already disconnected
                host, port, *_ = plain.getpeername()
                return TlsStream(plain, self._credentials, f"{host} port {port}", None)
            plain.close()


class GroupPeerStack(PeerStack):
    """A peer stack that links only the replicas of its group, and changes no file of the node."""

    _given: GroupSettings | None = None

    async def run(self) -> None:
        """Serve peers until canceled."""
        folder = self._folder.path.parent
        async with open_listener(folder, PEER_SOCKET) as listener, trio.open_nursery() as nursery:
            self._gateway = gateway = PeerGateway(self._services())
            nursery.start_soon(gateway.serve, _HandedOverListener(listener, self._credentials))
            for task in (self._links.run, self._router.run, self._follow_the_lead, self._follow_members):
                nursery.start_soon(task)
            self.listening.set()

    def configure(self, settings: GroupSettings) -> None:
        """Adopt the node's current addresses and certificates. Raises CorruptIdentity, NotTrusted."""
        before, self._given = self._given, settings
        if before is not None and before.certificates != settings.certificates:
            self._credentials.reload()
            if self._gateway is not None:
                self._gateway.hang_up_distrusted()
            self._links.renew()
            for connections in self._lines.values():
                connections.renew()
        self.nodes_changed()

    def nodes_changed(self) -> None:
        """Link to the current and future members of the group."""
        if self._given is not None:
            members = self._ours.consensus.members
            wanted = {*self._given.replicas, *self._ours.state.partitions.group.replicas, *members.members}
            self._addresses = dict(self._given.addresses)
            self._links.set_addresses({node: at for node, at in self._addresses.items() if node in wanted})
        if self._gateway is not None:
            for node in [one for one in self._gateway.connected if not self._is_member(one)]:
                self._gateway.hang_up(node)

    async def _follow_members(self) -> None:
        consensus, known = self._ours.consensus, None
        while True:
            changed = consensus.changed
            if consensus.members != known:
                known = consensus.members
                self.nodes_changed()
            await changed.wait()
