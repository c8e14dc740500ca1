"""Separation of a surviving node from the former members of its cluster. All functions block."""

from collections.abc import Mapping
from pathlib import Path

import trio

from dwd.codec.node_settings import NodeSettings
from dwd.codec.volume_identity import VolumeIdentity
from dwd.host.wall_clock import SystemClock
from dwd.model.cluster import FIRST_NODE, parse_address
from dwd.model.errors import BadConfig, CorruptIdentity, DwError, NotTrusted, Refusal, Unreachable
from dwd.model.ids import NodeId
from dwd.net.peer_dialer import CONNECT_S_MAX, PeerEndpoint, dial
from dwd.raft.configuration import Configuration
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.security.pki.credentials import Credentials
from dwd.statemachine.schema.records import NodeRecord
from dwd.statemachine.schema.state import State
from dwd.wire.peer_messages import Purpose


def known_peers(data: Path, node: NodeId, state: State, members: Configuration | None) -> dict[NodeId, str]:
    """Return the address of every other node that may be a member; the state may be older than some of them."""
    folder = ClusterDirectory(data)
    records = {one.id: one for one in state.nodes()}
    peers = dict.fromkeys(() if members is None else members.members, "")
    peers |= {one.id: one.address for one in records.values() if one.is_present}
    if folder.exists:
        known = folder.addresses() | folder.overrides()
        peers |= {one: at for one, at in known.items() if one not in records or records[one].is_present}
    peers.pop(node, None)
    return peers


def has_peers(data: Path, node: NodeId) -> bool:
    """Return whether the node knew of other members when it last ran."""
    folder = ClusterDirectory(data)
    return folder.exists and bool(folder.addresses().keys() - {node})


def check_may_force(
    data: Path, node: NodeId, state: State, members: Configuration | None, peers: Mapping[NodeId, str]
) -> list[str]:
    """Check that this node can and should become a cluster of its own, and return warnings. Raises Refusal."""
    folder, own = ClusterDirectory(data), state.find_node(node)
    if own.witness if own is not None else folder.exists and folder.settings().witness:
        raise Refusal("this node is a witness and holds no file data; run the command on a node with bricks")
    if not (node == FIRST_NODE if own is None else own.is_present):
        raise Refusal(f"node {node} is not a member according to its own metadata; recover another node")
    try:
        credentials = folder.credentials()
    except (CorruptIdentity, NotTrusted):
        credentials = None
    answering = trio.run(_answering, credentials, peers)
    voters = {node, *peers} if members is None else {*members.voters, *members.outgoing}
    named = ", ".join(f"node {one} at {peers[one]}" for one in sorted(answering))
    if answering and 2 * len(voters & {node, *answering}) > len(voters):
        raise Refusal(
            f"a quorum is reachable ({named}): start this node's daemon instead. If those nodes cannot elect a leader, "
            "stop them and run the command again"
        )
    return [f"still running, and possibly more up to date than this node: {named}"] if answering else []


async def _answering(credentials: Credentials | None, peers: Mapping[NodeId, str]) -> set[NodeId]:
    """Return the peers that are running. Without a certificate, whatever listens at a peer's address counts."""
    answering: set[NodeId] = set()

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
        answering.add(peer.node)

    async with trio.open_nursery() as nursery:
        for node, address in peers.items():
            nursery.start_soon(probe, PeerEndpoint(node, address))
    return answering


def fence(data: Path, identity: VolumeIdentity, record: NodeRecord | None) -> None:
    """Give the node a new CA, so that it and the former members reject each other. Raises Fault."""
    folder = ClusterDirectory(data)
    if folder.exists:
        folder.replace_authority(identity.volume, identity.node, SystemClock())
    elif record is not None:
        place = (record.address, record.address, record.region, record.zone, record.rack)
        folder.begin(identity.volume, identity.node, NodeSettings(record.name, *place, witness=False), SystemClock())
