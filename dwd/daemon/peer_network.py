"""Wiring of a cluster member: its peer listener, connections, certificate and routing to the leader."""

import hashlib
import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import trio

from dwd.cluster.ca_sync import CaSync
from dwd.cluster.clock_skew import ClockSkewMonitor
from dwd.codec.node_settings import NodeSettings
from dwd.daemon.node_pki import NodePki
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.remote_calls import RemoteNodeCalls, RemoteRegionCalls
from dwd.daemon.set_address import address_update, plan_change
from dwd.geo.io.region_links import RegionLinks
from dwd.model.cluster import Labels, parse_address
from dwd.model.cluster_version import PARTITIONS
from dwd.model.errors import BadRequest, CorruptIdentity, DiskFull, DwError, NotAMember, NotLeader, Unreachable
from dwd.model.ids import InodeNumber, NodeId, VolumeId
from dwd.model.partition_ids import ROOT_GROUP
from dwd.ports import Brick, ByteStream, CertificateIssuer, WallClock
from dwd.servers.peer.bricks import BrickServer
from dwd.servers.peer.calls import CallServices
from dwd.servers.peer.clones import CloneGuard
from dwd.servers.peer.groups import serve_control
from dwd.servers.peer.ports import PeerStream
from dwd.servers.peer.reads import TicketServer
from dwd.servers.peer.server import PeerGateway, PeerServices
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.records import BrickRecord, RegionRecord
from dwd.storage.bricks.io.remote_brick import BrickConnectionPool, RemoteBrick, ask_ticket_key, open_remote_brick
from dwd.storage.maintenance.damage_reports import Shard
from dwd.storage.metadata.forwarding import PeerForwarder, log_forwarded
from dwd.storage.metadata.routing import Router
from dwd.storage.segments.prepared_shards import PreparedShards
from dwd.system.host.data_dir import PEER_SOCKET, group_directory
from dwd.system.net.free_port import free_address, own_name
from dwd.system.net.group_sockets import DATA_GROUP, GROUP_SOCKETS, connect_local, send_connection
from dwd.system.net.join_client import request_renewal
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.net.peer_links import PeerLinks
from dwd.system.net.peer_listener import open_peer_listener
from dwd.system.net.relay import relay
from dwd.system.pki.certificates import split_bundle
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.system.runtime.background import Attempt, run_loop, run_periodic
from dwd.wire.admin.recovery import SetAddressReport, SetAddressRequest
from dwd.wire.brick_messages import TicketKey
from dwd.wire.messages import DataCertificate
from dwd.wire.metric import Reading
from dwd.wire.peer_messages import Purpose, Renewed, RenewExpired, RenewRequest
from dwd.wire.remote_mount import Enrolled

_STORE_RETRY_S: Final = 5.0
_log = logging.getLogger("dwd.daemon")
_REPLY_TIMEOUT_S: Final = 5.0
_RUN_BYTES: Final = 8
_PUBLISH_S: Final = 1.0
_RENEWAL_CHECK_S: Final = 5.0  # a corrected clock can invalidate the certificate at any time


def convert_to_cluster(data: Path, volume: VolumeId, node: NodeId, clock: WallClock, listen: str | None) -> None:
    """Convert a standalone node into the first node of a cluster. Blocks.

    Raises:
        DataBusy, BadConfig: the node cannot listen on that address.
        StoreFailed: the cluster settings cannot be written.
    """
    address, labels = free_address(listen), Labels()
    settings = NodeSettings(own_name(node), address, address, labels.region, labels.zone, labels.rack, witness=False)
    ClusterDirectory(data).begin(volume, node, settings, clock)


class PeerStack:
    """The peer networking components of a cluster member."""

    def __init__(  # noqa: PLR0913, PLR0917 - connects the components
        self,
        cluster_dir: ClusterDirectory,
        volume: VolumeId,
        clock: WallClock,
        local: LocalServices,
        peer_calls: RemoteNodeCalls,
        regions: RemoteRegionCalls,
        group: int = ROOT_GROUP,
    ) -> None:
        """Load the cluster directory. Raises CorruptIdentity, FormatTooNew or NotTrusted if it is unusable."""
        self._cluster_dir = cluster_dir
        self._group = group
        self._clock = clock
        self._volume = volume
        self._local = local
        self._peer_calls = peer_calls
        self._credentials = cluster_dir.credentials(run=secrets.token_bytes(_RUN_BYTES), histories=local.forks)
        self._node = self._credentials.node
        self._tickets = TicketServer(self._credentials, bytes(cluster_dir.path.parent), local.shard_directories)
        self.clones: Final = CloneGuard(self._credentials.run, self._run_at_address)
        self._issuer = cluster_dir.issuer(volume, clock)
        self._addresses = cluster_dir.addresses()
        self._overrides = cluster_dir.overrides()
        self._recorded: dict[NodeId, str] = {}  # the addresses in the node records
        self._storing = trio.Lock()  # held while the addresses or settings are written
        self._nursery: trio.Nursery | None = None  # set once the node is listening
        self._listener = trio.CancelScope()
        self._brick_pools: dict[NodeId, BrickConnectionPool] = {}
        self._addresses_changed = trio.Event()
        self._renewing = trio.Lock()
        self._gateway: PeerGateway | None = None  # set once the node is listening
        self._links = PeerLinks(
            self._credentials,
            local.consensus.unreachable,
            lambda: local.state.version,
            group,
            is_voter=lambda node: node in local.consensus.members.voters,
        )
        self._region_links = RegionLinks(self._credentials, partial(region_rows.find_region, local.state))
        forwarding = PeerForwarder(peer_calls, local.metadata.early)
        self._router = Router(local.consensus, forwarding, local.metadata.log, local.metadata.recalled)
        self.clock_watch: Final = ClockSkewMonitor(clock, local.has_started)
        self.settings = cluster_dir.settings()
        self.own_authority: Final = NodePki(
            volume,
            clock,
            local.state,
            cluster_dir,
            self._credentials,
            self._issuer,
            self._links,
            lambda: tuple(self._brick_pools.values()),
            lambda: local.consensus.leader,
            self._renew_now,
            local.are_groups_current,
        )
        self.following: Final = CaSync(local.metadata, self.own_authority)
        self.listening = trio.Event()
        peer_calls.links = self._links
        regions.links = self._region_links
        local.metadata.route(self._router)
        local.consensus.on_applied.append(self._router.applied)
        local.consensus.on_applied.append(self.clock_watch.applied)
        local.consensus.on_replaced.append(self._router.send_again)
        self.nodes_changed()
        self.regions_changed()

    async def run(self) -> None:
        """Serve peers until canceled. Raises DataBusy or BadConfig if the node cannot listen."""
        async with trio.open_nursery() as nursery:
            gateway = PeerGateway(self._services())
            await nursery.start(gateway.data.run)
            self._listener = await nursery.start(self._listen, gateway, self.settings.listen)
            self.own_authority.gateway = self._gateway = gateway
            self._nursery = nursery
            nursery.start_soon(run_loop, "address-publish", self._publish_address)
            nursery.start_soon(self._links.run)
            nursery.start_soon(self._region_links.run)
            nursery.start_soon(self._router.run)
            nursery.start_soon(self._local.forks.run)
            nursery.start_soon(self._follow_leader)
            nursery.start_soon(run_loop, "address-book", partial(self._follow_addresses, gateway))
            nursery.start_soon(self._renew)
            nursery.start_soon(self.following.run)
            _log.info("node %d is listening for peers at %s", self._node, self.settings.listen)
            self.listening.set()

    async def _listen(self, gateway: PeerGateway, listen: str, task_status: trio.TaskStatus[trio.CancelScope]) -> None:
        address, divert = parse_address(listen), partial(self._divert, gateway)
        with trio.CancelScope() as scope:
            async with open_peer_listener(address.host, address.port, self._credentials, divert) as listener:
                task_status.started(scope)
                await gateway.serve(listener)

    def _divert(self, gateway: PeerGateway, group: int, descriptor: int) -> None:
        if group == DATA_GROUP:
            gateway.data.accept(descriptor)
        else:
            send_connection(group_directory(self._cluster_dir.path.parent, group) / PEER_SOCKET, descriptor)

    def shared_with_groups(self) -> tuple[tuple[tuple[NodeId, str], ...], bytes]:
        """Return the addresses of the nodes, and a value that changes with this node's certificates."""
        certificates = self._credentials.certificate + self._credentials.authority
        return tuple(sorted(self._addresses.items())), hashlib.sha256(certificates).digest()

    async def dial_group(self, group: int, node: NodeId, purpose: Purpose) -> ByteStream:
        """Connect to a replica on another node. Raises DwError."""
        if node not in self._addresses:
            raise Unreachable(f"node {node} is not a known peer")
        return await dial(PeerEndpoint(node, self._addresses[node], group), self._credentials, purpose, PARTITIONS)

    async def _run_at_address(self, node: NodeId) -> bytes:
        endpoint = PeerEndpoint(node, self._addresses.get(node, ""), self._group)
        stream = await dial(endpoint, self._credentials, Purpose.BRICKS)  # this purpose is never arbitrated
        stream.close()
        return stream.run_id

    async def _serve_for_group(self, purpose: Purpose, stream: PeerStream) -> None:
        if purpose is Purpose.GROUP_CONTROL:
            await serve_control(stream, self._local.replica)
        elif self._group != ROOT_GROUP:
            with suppress(Unreachable):  # it does not serve yet, and the caller sees the connection close
                await relay(
                    stream, connect_local(self._cluster_dir.path.parent / GROUP_SOCKETS[purpose], "this replica")
                )

    async def set_address(self, request: SetAddressRequest) -> SetAddressReport:
        """Change the address of this node or a peer. Raises Refusal or StoreFailed, having changed nothing."""
        await self.listening.wait()
        async with self._storing:
            change = plan_change(request, self._node, self.settings, self._local.state.nodes(), self._addresses)
            with trio.CancelScope(shield=True):
                if change.settings is None:
                    moved = {change.node: change.address}
                    await trio.to_thread.run_sync(self._cluster_dir.put_overrides, self._overrides | moved)
                    self._overrides |= moved
                else:
                    await self._move(change.settings)
                self.nodes_changed()
        return change.report()

    async def _move(self, settings: NodeSettings) -> None:
        """Store new settings, once this node is listening at their address."""
        listener = self._listener
        if settings.listen != self.settings.listen and self._nursery is not None:
            listener = await self._nursery.start(self._listen, self._gateway, settings.listen)
        try:
            await trio.to_thread.run_sync(self._cluster_dir.put_settings, settings)
            self._listener, listener, self.settings = listener, self._listener, settings
        finally:
            if listener is not self._listener:
                listener.cancel()
        _log.info("node %d is listening for peers at %s", self._node, settings.listen)

    async def _publish_address(self) -> None:
        """Update this node's record after it has moved.

        The leader cannot reach the node until then, so the node does not know the leader and asks every member.
        """
        local = self._local
        changed, own = self._addresses_changed, local.state.find_node(self._node)
        if own is None or not own.is_present or own.address == self.settings.address:
            await changed.wait()
            return
        request = address_update(own, self.settings.address)
        for node in list(self._addresses):
            with Attempt("address-update", subject=f"node {node}"):
                if node == self._node:
                    log_forwarded(local.metadata, local.consensus, node, request)
                    local.consensus.pump()
                else:
                    await self._peer_calls.request(node, request, _REPLY_TIMEOUT_S)
        with trio.move_on_after(_PUBLISH_S):
            await changed.wait()

    def _services(self) -> PeerServices:
        local = self._local
        consensus = local.consensus
        return PeerServices(
            volume=self._volume,
            node=self._node,
            is_member=self._is_member,
            is_known=self._is_known,
            appeared=self._links.wake,
            receive_raft=consensus.receive,
            join=local.join,
            join_region=local.join_region,
            regions=local.region_services,
            issuer=self.issuer,
            calls=CallServices(
                forward=lambda node, request: log_forwarded(local.metadata, consensus, node, request),
                end_batch=consensus.pump,
                release_orphans=self._release_orphans,
                found_damaged=self._found_damaged,
                sweep=local.sweep,
                snapshot_chunk=consensus.snapshots.chunk,
                state_hash=lambda end: consensus.hashes.answer(end, consensus.applied),
                on_state_verdict=consensus.hashes.record_verdict,
                admin=local.admin,
                tracing=local.tracing,
                ca_status=self.own_authority.status,
                install_ca=self.own_authority.keep,
                when_written=consensus.own_log.when_written,
                prepare_version=local.prepare_version,
                metadata_free=local.metadata_free,
            ),
            bricks=BrickServer(
                self._volume,
                local.find_brick,
                local.tracing,
                self._tickets.ticket_key,
                PreparedShards(self._volume, local.find_source),
            ),
            version=lambda: local.state.version,
            mounts=local.mount_server,
            renew=self._renew_expired,
            clones=self.clones,
            logins=local.logins,
            groups=self._serve_for_group,
            histories=local.forks,
            credentials=self._credentials,
            tickets=self._tickets,
        )

    @property
    def oldest_s(self) -> float:
        """The age in seconds of this node's oldest operation that has no outcome yet."""
        return self._router.oldest_s

    @property
    def issuer(self) -> CertificateIssuer:
        """The cluster's CA. A witness does not have its key."""
        return self._issuer

    @property
    def authorities(self) -> bytes:
        """The certificates (PEM) of all CAs that this node trusts."""
        return self._credentials.authority

    def enroll_mount(self, access_key: str, csr: bytes) -> Enrolled:
        """Issue a mount certificate. Raises BadRequest."""
        return Enrolled(self._issuer.issue_mount(access_key, csr), self.authorities)

    def data_certificate(self) -> DataCertificate:
        """Issue a certificate to a mount or gateway on this host, unless this is a witness or a group process."""
        if self._group != ROOT_GROUP or not self._issuer.ca_key:
            return DataCertificate()
        return DataCertificate(self.authorities, *self._issuer.issue_reader(self._node))

    def readings(self) -> Iterable[Reading]:
        """Return the metrics of data connections."""
        return () if self._gateway is None else self._gateway.data.readings()

    def regions_changed(self) -> None:
        """Update the trusted CAs and the connections of remote regions after the region table changes."""
        self._region_links.close_removed()
        remote_regions = [
            region for region in region_rows.regions(self._local.state) if region.is_present and region.ca_certificates
        ]
        self._credentials.trust_regions(
            {region.volume: region.ca_certificates for region in remote_regions if _has_valid_ca(region)}
        )
        if self._gateway is not None:
            self._gateway.hang_up_distrusted()

    def _is_member(self, node: NodeId) -> bool:
        """Return whether to accept Raft messages from a node that has a valid certificate.

        A node with no record yet is accepted. Otherwise a node that is far behind would reject a leader that joined
        later, and would never catch up.
        """
        record = self._local.state.find_node(node)
        return record is None or record.is_present

    def _is_known(self, node: NodeId) -> bool:
        """Return whether a node may make calls and access local bricks, which requires its record.

        The record is logged before the node's certificate is issued, so a legitimate node succeeds on a retry. A node
        that stays unknown has a certificate that predates a restore from backup, or one made with a stolen key. Until
        this node has its own record it has only just joined and knows no other nodes, so it rejects none.
        """
        state = self._local.state
        return state.find_node(node) is not None or state.find_node(self._node) is None

    def _release_orphans(self, node: NodeId, numbers: Sequence[InodeNumber]) -> None:
        if not self._local.consensus.leads:
            raise NotLeader(f"node {self._node} is not the leader")
        self._local.reaper.release_orphans(node, numbers)

    def _found_damaged(self, shards: Sequence[Shard]) -> None:
        if not self._local.consensus.leads:
            raise NotLeader(f"node {self._node} is not the leader")
        self._local.damage.heard(shards)

    async def _follow_leader(self) -> None:
        """Resend pending requests and notifications whenever the leader changes."""
        status = self._local.consensus.status
        last = None

        async def step() -> None:
            nonlocal last
            changed, leadership = status.changed, (status.now.leader, status.now.term, status.leads)
            if leadership != last:
                last = leadership
                self._router.wake()
                self._local.orphans.report_again()
            await changed.wait()

        await run_loop("leader-change", step)

    async def _follow_addresses(self, gateway: PeerGateway) -> None:
        changed = self._addresses_changed
        removed = {node.id for node in self._local.state.nodes() if not node.is_present}
        self._addresses = {node: address for node, address in self._addresses.items() if node not in removed}
        self._links.set_addresses(self._addresses)
        for node in removed & gateway.connected:
            gateway.hang_up(node)
        with Attempt("address-save", DiskFull) as attempt:
            async with self._storing:
                await trio.to_thread.run_sync(self._store_addresses, dict(self._addresses), dict(self._overrides))
        with trio.move_on_after(math.inf if attempt.failure is None else _STORE_RETRY_S):
            await changed.wait()

    def _store_addresses(self, addresses: dict[NodeId, str], overrides: dict[NodeId, str]) -> None:
        self._cluster_dir.put_addresses(addresses)
        self._cluster_dir.put_overrides(overrides)

    def nodes_changed(self) -> None:
        """Update the peer addresses after the node table changes. An override ends when its node's address does."""
        before = self._recorded
        self._recorded = {node.id: node.address for node in self._local.state.nodes() if node.is_present}
        for node, address in self._recorded.items():
            if address == self._overrides.get(node) or address != before.get(node, address):
                self._overrides.pop(node, None)
        self._addresses |= self._recorded | self._overrides
        self._addresses_changed.set()
        self._addresses_changed = trio.Event()

    async def _renew(self) -> None:
        """Renew this node's certificate when a third of its lifetime remains."""
        await run_periodic("certificate-renewal", _RENEWAL_CHECK_S, self._renew_if_due, at_once=True, retry_on=DwError)

    async def _renew_if_due(self) -> None:
        if self._credentials.is_renewal_due(self._clock.now_ns()):
            await self._renew_with(self._issue_by_any)

    async def _renew_now(self) -> None:
        """Renew the certificate from the current signing CA, regardless of its expiry. Raises DwError."""
        await self._renew_with(self._issue)

    async def _renew_with(self, issue: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Renew under a lock, so that a certificate from the old CA cannot replace one from the new CA."""
        async with self._renewing:
            request = await trio.to_thread.run_sync(self._cluster_dir.new_request)
            await trio.to_thread.run_sync(self._cluster_dir.renew, await issue(request))
            self._credentials.reload()

    async def _issue_by_any(self, request: bytes) -> bytes:
        """Obtain a certificate even as a witness that the peers refuse, because its own has expired."""
        try:
            return await self._issue(request)
        except DwError as failure:
            problems = [str(failure)]
        renewal = RenewExpired(self._credentials.pem, request)
        for address in [address for node, address in self._addresses.items() if node != self._node]:
            ask = partial(request_renewal, address, self._volume, self._credentials.authority, renewal)
            try:
                return await trio.to_thread.run_sync(ask, abandon_on_cancel=True)
            except DwError as failure:
                problems.append(str(failure))
        raise Unreachable(f"no node has renewed this node's certificate: {'; '.join(problems)}")

    def _renew_expired(self, request: RenewExpired) -> Renewed:
        node = self._credentials.holder_of(request.certificate, request.csr)
        if (record := self._local.state.find_node(node)) is None or not record.is_present:
            raise NotAMember(f"node {node} is not a member of this cluster")
        return Renewed(self._issuer.issue(node, request.csr))

    async def _issue(self, request: bytes) -> bytes:
        if self._issuer.ca_key:
            return self._issuer.issue(self._node, request)
        reply, _ = await self._peer_calls.request(self._local.consensus.leader, RenewRequest(request), _REPLY_TIMEOUT_S)
        if not isinstance(reply, Renewed):
            raise BadRequest(f"expected a certificate in the reply, but got {type(reply).__name__}")
        return reply.certificate

    def open_brick(self, record: BrickRecord) -> Brick:
        """Open a brick on another node. Blocks. Raises BrickFault or a Refusal."""
        return open_remote_brick(self._pool_of(record.node), record.id, record.uuid)

    def ticket_key(self, node: NodeId) -> TicketKey:
        """Return the ticket key of a node's daemon. Blocks. Raises DwError."""
        is_own = node == self._node and self._group == ROOT_GROUP
        return self._tickets.ticket_key() if is_own else ask_ticket_key(self._pool_of(node))

    def presume_brick(self, record: BrickRecord) -> Brick:
        """Return a brick on another node without contacting it."""
        return RemoteBrick(self._pool_of(record.node), record.id, record.uuid)

    @property
    def node_count(self) -> int:
        """The number of nodes whose address is known."""
        return len(self._addresses)

    def keep_links(self, nodes: Collection[NodeId] | None) -> None:
        """Stay connected to these nodes and to no brick, or to all nodes if None."""
        self._links.keep(nodes)
        for pool in () if nodes is None else tuple(self._brick_pools.values()):
            pool.close()

    def _pool_of(self, node: NodeId) -> BrickConnectionPool:
        pool = self._brick_pools.get(node)
        if pool is None:
            created = BrickConnectionPool(self._credentials, node, partial(self._address_of, node))
            pool = self._brick_pools.setdefault(node, created)
        return pool

    def _address_of(self, node: NodeId) -> str | None:
        return self._addresses.get(node)


def _has_valid_ca(region: RegionRecord) -> bool:
    """Return whether a region's CA certificates parse. Bad remote data must not crash this daemon."""
    try:
        split_bundle(region.ca_certificates)
    except CorruptIdentity as fault:
        _log.warning("rejecting region %s because its CA certificate cannot be read: %s", region.name, fault)
        return False
    return True
