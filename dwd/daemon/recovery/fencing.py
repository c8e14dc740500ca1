"""Separation of a surviving node from the former members of its cluster. All functions block."""

from collections.abc import Mapping
from pathlib import Path

import trio

from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.cluster import FIRST_NODE, parse_address
from dwd.model.errors import BadConfig, CorruptIdentity, DwError, NotTrusted, Refusal, Unreachable
from dwd.model.ids import NodeId
from dwd.raft.configuration import Configuration
from dwd.statemachine.schema.records import NodeRecord
from dwd.statemachine.schema.state import State
from dwd.system.host.wall_clock import SystemClock
from dwd.system.net.peer_dialer import CONNECT_S_MAX, REDIAL_PAUSE_S, REDIAL_S, PeerEndpoint, dial
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.system.pki.credentials import Credentials
from dwd.wire.peer_messages import Purpose


def known_peers(data: Path, node: NodeId, state: State, members: Configuration | None) -> dict[NodeId, str]:
    """Return the address of every other node that may be a member; the state may be older than some of them."""
    cluster_dir = ClusterDirectory(data)
    records = {node.id: node for node in state.nodes()}
    peers = dict.fromkeys(() if members is None else members.members, "")
    peers |= {record.id: record.address for record in records.values() if record.is_present}
    if cluster_dir.exists:
        known = cluster_dir.addresses() | cluster_dir.overrides()
        peers |= {node: address for node, address in known.items() if node not in records or records[node].is_present}
    peers.pop(node, None)
    return peers


def has_peers(data: Path, node: NodeId) -> bool:
    """Return whether the node knew of other members when it last ran."""
    cluster_dir = ClusterDirectory(data)
    return cluster_dir.exists and bool(cluster_dir.addresses().keys() - {node})


def check_may_force(
    data: Path, node: NodeId, state: State, members: Configuration | None, peers: Mapping[NodeId, str]
) -> list[str]:
    """Check that this node can and should become a cluster of its own, and return warnings. Raises Refusal."""
    cluster_dir, own = ClusterDirectory(data), state.find_node(node)
    if own.witness if own is not None else cluster_dir.exists and cluster_dir.settings().witness:
        raise Refusal("this node is a witness and holds no file data; run the command on a node with bricks")
    if not (node == FIRST_NODE if own is None else own.is_present):
        raise Refusal(f"node {node} is not a member according to its own metadata; recover another node")
    running = running_peers(data, peers)
    voters = {node, *peers} if members is None else {*members.voters, *members.outgoing}
    named = ", ".join(f"node {node} at {peers[node]}" for node in sorted(running))
    if running and 2 * len(voters & {node, *running}) > len(voters):
        raise Refusal(
            f"a quorum is reachable ({named}): start this node's daemon instead. If those nodes cannot elect a leader, "
            "stop them and run the command again"
        )
    return [f"still running, and possibly more up to date than this node: {named}"] if running else []


def running_peers(data: Path, peers: Mapping[NodeId, str]) -> set[NodeId]:
    """Return the peers that answer within some seconds. Without a certificate, whatever listens there counts."""
    if not peers:
        return set()
    try:
        credentials = ClusterDirectory(data).credentials(run=b"", histories=None)
    except (CorruptIdentity, NotTrusted):
        credentials = None
    return trio.run(_running_peers, credentials, peers)


async def _running_peers(credentials: Credentials | None, peers: Mapping[NodeId, str]) -> set[NodeId]:
    deadline = trio.current_time() + REDIAL_S
    running: set[NodeId] = set()

    async def probe(peer: PeerEndpoint) -> None:
        try:
            if credentials is None:
                address = parse_address(peer.address)
                with trio.fail_after(CONNECT_S_MAX):
                    await (await trio.open_tcp_stream(address.host, address.port)).aclose()
            else:
                (await dial(peer, credentials, Purpose.CALLS)).close()
        except (Unreachable, NotTrusted, BadConfig, OSError, trio.TooSlowError):
            return
        except DwError:
            pass  # a refusal proves that the node is running
        running.add(peer.node)

    async def redial(peer: PeerEndpoint) -> None:
        await probe(peer)
        while peer.node not in running and trio.current_time() < deadline:
            await trio.sleep(REDIAL_PAUSE_S)
            await probe(peer)

    async with trio.open_nursery() as nursery:
        for node, address in peers.items():
            nursery.start_soon(redial, PeerEndpoint(node, address))
    return running


def fence(data: Path, identity: VolumeIdentity, record: NodeRecord | None) -> None:
    """Give the node a new CA, so that it and the former members reject each other. Raises Fault."""
    cluster_dir = ClusterDirectory(data)
    if cluster_dir.exists:
        cluster_dir.replace_authority(identity.volume, identity.node, SystemClock())
    elif record is not None:
        fields = (record.address, record.address, record.region, record.zone, record.rack)
        cluster_dir.begin(
            identity.volume, identity.node, NodeSettings(record.name, *fields, witness=False), SystemClock()
        )
