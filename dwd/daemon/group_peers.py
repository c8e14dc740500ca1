"""The peer networking of a group process, which uses the port, certificates and addresses of its node's daemon."""

from contextlib import suppress

import trio

from dwd.daemon.peer_network import PeerStack
from dwd.servers.peer.server import PeerGateway
from dwd.system.host.data_dir import PEER_SOCKET
from dwd.system.net.group_sockets import receive_connection
from dwd.system.net.tls_stream import TlsStream
from dwd.system.net.unix_listener import open_listener
from dwd.system.pki.credentials import Credentials
from dwd.system.runtime.background import run_loop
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

    _settings: GroupSettings | None = None

    async def run(self) -> None:
        """Serve peers until canceled."""
        directory = self._cluster_dir.path.parent
        async with open_listener(directory, PEER_SOCKET) as listener, trio.open_nursery() as nursery:
            self._gateway = gateway = PeerGateway(self._services())
            nursery.start_soon(gateway.serve, _HandedOverListener(listener, self._credentials))
            for task in (self._links.run, self._router.run, self._follow_leader, self._follow_members):
                nursery.start_soon(task)
            nursery.start_soon(self._local.forks.run)
            self.listening.set()

    def configure(self, settings: GroupSettings) -> None:
        """Adopt the node's current addresses and certificates. Raises CorruptIdentity, NotTrusted."""
        before, self._settings = self._settings, settings
        if before is not None and before.certificates != settings.certificates:
            self._credentials.reload()
            if self._gateway is not None:
                self._gateway.hang_up_distrusted()
            self._links.renew()
            for connections in self._brick_pools.values():
                connections.renew()
        self.nodes_changed()

    def nodes_changed(self) -> None:
        """Link to the current and future members of the group."""
        if self._settings is not None:
            members = self._local.consensus.members
            wanted = {*self._settings.replicas, *self._local.state.partitions.group.replicas, *members.members}
            self._addresses = dict(self._settings.addresses)
            self._links.set_addresses({node: address for node, address in self._addresses.items() if node in wanted})
        if self._gateway is not None:
            for node in [node for node in self._gateway.connected if not self._is_member(node)]:
                self._gateway.hang_up(node)

    async def _follow_members(self) -> None:
        consensus, known = self._local.consensus, None

        async def step() -> None:
            nonlocal known
            changed = consensus.changed
            if consensus.members != known:
                known = consensus.members
                self.nodes_changed()
            await changed.wait()

        await run_loop("group-members", step)
