"""A node's interface to its peers, whether or not it has any.

A standalone node does not use it until another node is to join. It then starts listening, permanently. The code for
that (dwd.daemon.peer_network and the cryptography library) is imported only at that point.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import trio

from dwd.cluster.ports import LocalCa
from dwd.codec.join_token import JoinToken
from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.remote_calls import RemoteNodeCalls, RemoteRegionCalls
from dwd.model.cluster import Area
from dwd.model.combinations import Combination
from dwd.model.errors import BadConfig, BadRequest, BrickFault, DwError, NotAMember, NotLeader, Unreachable
from dwd.model.ids import InodeNumber, NodeId, SegmentId, ShardIndex
from dwd.ports import Brick, ByteStream, CertificateIssuer, WallClock
from dwd.servers.peer.remote_mounts import RemoteMountServer
from dwd.statemachine.schema.records import BrickRecord
from dwd.storage.consensus.consensus import Consensus
from dwd.system.runtime.stall_timeout import STALLED_S
from dwd.wire import health, metrics_node
from dwd.wire.admin.recovery import SetAddressReport, SetAddressRequest
from dwd.wire.brick_messages import TicketKey
from dwd.wire.group_messages import GroupSettings
from dwd.wire.health import HealthCode, Symptom
from dwd.wire.messages import DataCertificate
from dwd.wire.metric import Reading
from dwd.wire.peer_messages import FoundDamaged, FoundUnreferenced, Purpose, ReleaseOrphans, SweepBrick
from dwd.wire.region_messages import JoinRegion, RegionAccepted
from dwd.wire.remote_mount import Enrolled

if TYPE_CHECKING:
    from dwd.daemon.group_peers import GroupPeerStack
    from dwd.daemon.peer_network import PeerStack

_DIRECTORY: Final = "cluster"
_NOTIFY_TIMEOUT_S: Final = 5.0
_ELECTION_S_MAX: Final = 3.0


class Peering:
    """The peer interface of one node."""

    def __init__(self, data: Path, identity: VolumeIdentity, clock: WallClock) -> None:
        """Create the interface for the node whose data directory is `data`."""
        self._data = data
        self._has_database = identity.database
        self._volume = identity.volume
        self._node = identity.node
        self._group = identity.group
        self._clock = clock
        self._local: LocalServices | None = None
        self._bound_at = 0.0  # trio's clock
        self._stack: PeerStack | None = None
        self._beginning = trio.Lock()
        self._begun = trio.Event()
        self.others = RemoteNodeCalls()
        self.regions = RemoteRegionCalls()
        self._remote_mounts: RemoteMountServer | None = None  # set once the node serves files

    @property
    def is_member(self) -> bool:
        """Whether this node belongs to a cluster, even a single-node one."""
        return self._stack is not None or (self._data / _DIRECTORY).is_dir()

    def is_in_area(self, area: Area) -> bool:
        """Return whether this node is in `area`; a standalone node always is.

        Raises CorruptIdentity, FormatTooNew.
        """
        settings = self._read_settings()
        return settings is None or area.holds(settings.region, settings.zone, settings.rack)

    @property
    def is_witness(self) -> bool:
        """Whether this node joined as a witness. Raises CorruptIdentity, FormatTooNew."""
        settings = self.settings or self._read_settings()
        return settings is not None and settings.witness

    def _read_settings(self) -> NodeSettings | None:
        if not self.is_member:
            return None
        from dwd.system.pki.cluster_dir import ClusterDirectory  # noqa: PLC0415 - see above

        return ClusterDirectory(self._data).settings()

    def bind(self, local: LocalServices) -> None:
        """Register the local services that peers use. A cluster member can reach its peers afterward.

        Raises:
            CorruptIdentity, FormatTooNew, NotTrusted: the cluster directory is unusable.
        """
        self._local = local
        self._bound_at = trio.current_time()
        if self.is_member:
            self._open(local)

    def _open(self, local: LocalServices) -> "PeerStack":
        from dwd.daemon.group_peers import GroupPeerStack  # noqa: PLC0415
        from dwd.daemon.peer_network import PeerStack  # noqa: PLC0415
        from dwd.system.pki.cluster_dir import ClusterDirectory  # noqa: PLC0415 - see above

        stack_class, cluster_dir = GroupPeerStack if self._group else PeerStack, ClusterDirectory(self._data)
        self._stack = stack_class(cluster_dir, self._volume, self._clock, local, self.others, self.regions, self._group)
        self._begun.set()
        return self._stack

    async def run(self) -> None:
        """Wait until this node is a cluster member, then serve peers until canceled."""
        await self._begun.wait()
        if self._stack is not None:
            await self._stack.run()

    # -- The ClusterListener port --

    @property
    def settings(self) -> NodeSettings | None:
        """This node's name, addresses and location, or None if it is standalone."""
        return None if self._stack is None else self._stack.settings

    @property
    def address(self) -> str | None:
        """The address advertised to peers, or None if this node is not listening."""
        return None if self._stack is None else self._stack.settings.address

    @property
    def issuer(self) -> CertificateIssuer:
        """The cluster's CA. Raises BadRequest if this node is not in a cluster."""
        if self._stack is None:
            raise BadRequest(f"node {self._node} is not a cluster member")
        return self._stack.issuer

    @property
    def authorities(self) -> bytes:
        """The certificates (PEM) of the trusted CAs; empty if this node is not in a cluster."""
        return b"" if self._stack is None else self._stack.authorities

    @property
    def own_authority(self) -> LocalCa:
        """This node's CA rotation interface. Raises BadRequest if this node is not in a cluster."""
        if self._stack is None:
            raise BadRequest(f"node {self._node} is not a cluster member")
        return self._stack.own_authority

    async def begin(self, listen: str | None) -> str:
        """Start listening for peers, permanently, so that other nodes can join. Return the advertised address.

        Raises:
            BadConfig, DataBusy: the node cannot listen on that address.
            StoreFailed: the cluster settings cannot be written.
        """
        if self._has_database:
            raise BadConfig(Combination.POSTGRESQL_PEERS.message)
        async with self._beginning:
            if self._stack is None and self._local is not None:
                from dwd.daemon.peer_network import convert_to_cluster  # noqa: PLC0415 - see above

                await trio.to_thread.run_sync(
                    convert_to_cluster, self._data, self._volume, self._node, self._clock, listen
                )
                await self._open(self._local).listening.wait()
                await self._local.begun()
            return self.address or ""

    async def set_address(self, request: SetAddressRequest) -> SetAddressReport:
        """Change the address of this node or a peer. Raises Refusal, StoreFailed."""
        if self._stack is None:
            raise BadRequest(f"node {self._node} is not a cluster member, so it has no addresses")
        return await self._stack.set_address(request)

    # -- Groups --

    def shared_with_groups(self) -> tuple[tuple[tuple[NodeId, str], ...], bytes]:
        """Return the addresses of the nodes, and a value that changes with this node's certificates."""
        return ((), b"") if self._stack is None else self._stack.shared_with_groups()

    def certificates_in_use(self) -> bytes:
        """Return the value for the certificates, or an empty one while a connection still has older ones."""
        is_current = self._stack is not None and self._stack.own_authority.are_links_current
        return self.shared_with_groups()[1] if is_current else b""

    def configure_group(self, settings: GroupSettings) -> None:
        """In a group process, adopt the settings from the node's daemon. Raises CorruptIdentity, NotTrusted."""
        if self._stack is not None:
            cast("GroupPeerStack", self._stack).configure(settings)

    async def dial_group(self, group: int, node: NodeId, purpose: Purpose) -> ByteStream:
        """Connect to a replica on another node. Raises DwError."""
        if self._stack is None:
            raise Unreachable(f"node {node}: this node has no peer connections")
        return await self._stack.dial_group(group, node, purpose)

    # -- Client-only mounts --

    def accept_mounts(self, server: RemoteMountServer) -> None:
        """Stop refusing client-only mounts, once the node serves files."""
        self._remote_mounts = server

    def mount_server(self) -> RemoteMountServer:
        """Return the server for client-only mounts. Raises BadConfig or Unreachable if there is none."""
        if self.is_witness:
            raise BadConfig("this node is a witness and does not serve mounts; use a node that has bricks")
        if self._remote_mounts is None:
            raise Unreachable("this node is not serving files yet")
        return self._remote_mounts

    def enroll_mount(self, access_key: str, csr: bytes) -> Enrolled:
        """Issue a mount certificate. Raises BadRequest."""
        if self._stack is None:
            raise BadRequest(f"node {self._node} is not a cluster member")
        return self._stack.enroll_mount(access_key, csr)

    # -- Data connections --

    def data_certificate(self) -> DataCertificate:
        """Issue a certificate to a mount or gateway on this host. It is empty if this node is standalone."""
        return DataCertificate() if self._stack is None else self._stack.data_certificate()

    def ticket_key(self, node: NodeId) -> TicketKey:
        """Return the ticket key of a node. Blocks. Raises DwError."""
        if self._stack is None:
            raise Unreachable(f"node {node} has no data connections")
        return self._stack.ticket_key(node)

    def readings(self) -> Iterable[Reading]:
        """Return the metrics of data connections. They have no samples while the node does not listen."""
        readings = [] if self._stack is None else list(self._stack.readings())
        return readings or [Reading(metric, {}) for metric in metrics_node.DATA_SERVER_METRICS]

    # -- Calls to peers --

    def is_connected(self, node: NodeId) -> bool:
        """Return whether a node is connected. Always true for this node."""
        return node == self._node or (self.others.links is not None and self.others.links.is_connected(node))

    def _leader(self) -> NodeId:
        """Return the leader's id. Raises NotLeader if the leader is unknown or is this node."""
        leader = 0 if self._local is None else self._local.consensus.leader
        if leader in {0, self._node}:
            raise NotLeader("the cluster currently has no known leader; see `dwd node ls`")
        return NodeId(leader)

    async def release_orphans(self, numbers: Sequence[InodeNumber]) -> None:
        """Notify the leader that no mount on this node has these inodes open. Raises DwError."""
        if self._local is not None and self._local.consensus.leads:
            self._local.reaper.release_orphans(self._node, numbers)
        else:
            await self.others.request(self._leader(), ReleaseOrphans(tuple(numbers)), _NOTIFY_TIMEOUT_S)

    async def report_damage(self, shards: Sequence[tuple[SegmentId, ShardIndex]]) -> None:
        """Report unreadable shards to the leader. Raises DwError."""
        await self.others.request(self._leader(), FoundDamaged(tuple(shards)), _NOTIFY_TIMEOUT_S)

    async def send_for_sweep(self, node: NodeId, request: SweepBrick | FoundUnreferenced) -> None:
        """Send a request to a node, or to the leader if that is 0. Raises DwError."""
        await self.others.request(node or self._leader(), request, _NOTIFY_TIMEOUT_S)

    async def request(self, command: str, arguments: bytes) -> bytes:
        """Forward an admin command to the leader and return the encoded report.

        Raises DwError, including NotLeader if leadership changes before the reply.
        """
        leader = self._leader()
        replies: list[bytes] = []
        failures: list[DwError] = []
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._on_leader_change, leader, nursery.cancel_scope.cancel)
            try:
                replies.append(await self.others.run_on_node(leader, command, arguments))
            except DwError as failure:
                failures.append(failure)
            nursery.cancel_scope.cancel()
        if failures:
            raise failures[0]
        if not replies:
            raise NotLeader(f"node {leader} lost leadership before it replied")
        return replies[0]

    async def _on_leader_change(self, leader: NodeId, callback: Callable[[], None]) -> None:
        """Call `callback` once another node is leader. A hung leader keeps its connections until they time out."""
        if self._local is not None:
            consensus = self._local.consensus
            await consensus.status.until(lambda: consensus.leader not in {NodeId(0), leader})
            callback()

    async def request_admission(self, token: JoinToken, request: JoinRegion) -> RegionAccepted:
        """Ask the region that issued a token to admit this region to its group."""
        from dwd.system.net.join_client import request_region_join  # noqa: PLC0415 - see above

        return await trio.to_thread.run_sync(request_region_join, token, request)

    def open_brick(self, record: BrickRecord) -> Brick:
        """Open a brick on another node. Blocks. Raises BrickFault or a Refusal."""
        if self._stack is None:
            raise BrickFault(f"brick {record.id} is on node {record.node}, but this node has no peer connections")
        return self._stack.open_brick(record)

    def presume_brick(self, record: BrickRecord) -> Brick:
        """Return a brick on another node of the cluster without contacting it."""
        return cast("PeerStack", self._stack).presume_brick(record)

    @property
    def node_count(self) -> int:
        """The number of known nodes, including those that a new node has only been told about."""
        return 1 if self._stack is None else self._stack.node_count

    def keep_links(self, nodes: Collection[NodeId] | None) -> None:
        """Stay connected to these nodes and to no brick, or to all nodes if None."""
        if self._stack is not None:
            self._stack.keep_links(nodes)

    @property
    def are_links_tried(self) -> bool:
        """Whether every link is either connected or known to have failed."""
        links = self.others.links
        return links is None or all(state.connected or state.problem for state in links.states().values())

    def nodes_changed(self) -> None:
        """Handle a change to the node table."""
        if self._stack is not None:
            self._stack.nodes_changed()

    def regions_changed(self) -> None:
        """Handle a change to the region table."""
        if self._stack is not None:
            self._stack.regions_changed()

    def authority_changed(self) -> None:
        """Handle a change to the cluster's CA record."""
        if self._stack is not None:
            self._stack.following.changed()

    def stalled(self) -> str:
        """Return why the node is making no progress, or "" if it is making progress or is idle."""
        if self._local is not None and self._local.consensus.disk_problem:
            return self._local.consensus.disk_problem
        if self._local is None or self._stack is None or self._local.consensus.alone:
            return ""
        consensus = self._local.consensus
        silent_s, oldest_s = consensus.status.leaderless_s, self._stack.oldest_s
        if max(silent_s, oldest_s) < STALLED_S:
            return ""
        if silent_s < STALLED_S:
            cause = f"a request to the leader, node {consensus.leader}, has been pending for {oldest_s:.0f} s"
        else:
            duration = "since this node started" if silent_s == float("inf") else f"for {silent_s:.0f} s"
            cause = f"the cluster has had no leader {duration}, so no change can be committed"
        links = self.others.links
        states = () if links is None else links.states().values()
        link_problems = [state.problem for state in states if state.problem]
        recovery_problems = self._recovering(consensus)
        return "; ".join(
            (cause, *link_problems, *recovery_problems, "bring the offline nodes back online (see `dwd node ls`)")
        )

    def symptoms(self) -> Sequence[Symptom]:
        """Return the current cluster health problems."""
        if self._local is None or self._local.consensus.alone:
            return ()
        consensus, links = self._local.consensus, self.others.links
        link_states = () if links is None else links.states().items()
        if any(isinstance(state.refusal, NotAMember) for _, state in link_states):
            text = "this node was removed from the cluster and no longer serves requests; see `dwd join`"
            return (Symptom(health.NODE_REMOVED, f"node {self._node}", text),)
        no_leader = (
            "no known leader: a majority of nodes are down, unreachable or have lost part of their logs "
            f"({health.NODE_RECOVERING.name}); changes are blocked"
        )
        return (
            *((Symptom(health.NO_LEADER, "cluster", no_leader),) if self._lacks_leader(consensus) else ()),
            *self._local_symptoms(health.NODE_RECOVERING, self._recovering(consensus)),
            *(self._unreachable(node, state.problem) for node, state in link_states if state.problem),
            *self._local_symptoms(health.CLOCK_SKEW, () if self._stack is None else self._stack.clock_watch.problems()),
            *(() if self._stack is None else self._stack.clones.symptoms()),
            *self._local_symptoms(health.REPLICAS_DIFFER, consensus.hashes.problems),
            *self._local_symptoms(health.SNAPSHOT_FAILED, consensus.snapshots.problems),
        )

    def _lacks_leader(self, consensus: Consensus) -> bool:
        """Return whether there has been no leader for longer than an election takes, counting from startup."""
        up_s = trio.current_time() - self._bound_at
        return not consensus.leader and min(up_s, consensus.status.leaderless_s) > _ELECTION_S_MAX

    def _unreachable(self, node: NodeId, problem: str) -> Symptom:
        """Build the symptom for an unreachable node. `problem` starts with the node's id and address."""
        record = None if self._local is None else self._local.state.find_node(node)
        name = "" if record is None else f" ({record.name})"
        why = problem.removeprefix(f"node {node} ")
        return Symptom(health.NODE_UNREACHABLE, f"node {node}", f"node {node}{name} is unreachable: {why}")

    def _recovering(self, consensus: Consensus) -> Iterator[str]:
        if consensus.is_outdated and not consensus.recovering:
            yield (
                f"the data directory of node {self._node} is older than its bricks, and waits for a node with the "
                "current log; if no node has it, stop all nodes and run `dwd recover --force-new-cluster` on one"
            )
        if not consensus.recovering:
            return
        lost = (
            f"the log of node {self._node} was damaged and may have lost entries that other nodes rely on: it will "
            "not vote"
        )
        if consensus.leader:
            yield f"{lost} until it has recovered them from the leader, node {consensus.leader}"
        else:
            yield (
                f"{lost}, and there is no leader to recover them from; no leader can be elected while a majority "
                "of voters are offline or have lost part of their logs, because the lost entries may have been "
                "the last copy"
            )

    def _local_symptoms(self, code: HealthCode, texts: Iterable[str]) -> Iterator[Symptom]:
        return (Symptom(code, f"node {self._node}", text) for text in texts)
