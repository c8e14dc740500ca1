"""A node's peer stack: which nodes it knows, and which node issues its certificates."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.daemon.peer_network import PeerStack
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.remote_calls import RemoteNodeCalls, RemoteRegionCalls
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.model.region import RegionAdminState, RegionId
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRegion
from dwd.system.host.wall_clock import SystemClock
from dwd.system.pki.cluster_dir import ClusterDirectory
from dwd.wire.peer_messages import JoinAccepted, PeerReply, PeerRequest, Renewed, RenewRequest
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, VOLUME, node
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "h:1", "h:1", "default", "default", "default", witness=False)


class FakePeerCalls:
    """Peers that grant every renewal request."""

    links: object = None

    def __init__(self) -> None:
        self.asked: list[tuple[NodeId, PeerRequest]] = []

    async def request(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        self.asked.append((node, request))
        return Renewed(b"of the leader"), b""


class Harness:
    """Node 2 after joining, as a witness or as a full member."""

    def __init__(self, tmp_path: Path, *, witness: bool) -> None:
        first, cluster_dir = ClusterDirectory(tmp_path / "1"), ClusterDirectory(tmp_path / "2")
        first.begin(VolumeId(VOLUME), ONE, SETTINGS, SystemClock())
        issuer = first.issuer(VOLUME, SystemClock())
        self.request = cluster_dir.joining_request()
        certificate = issuer.issue(TWO, self.request)
        key = b"" if witness else issuer.ca_key
        cluster_dir.adopt(JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), certificate, issuer.ca, key, ()), SETTINGS)
        self.volume, self.others = Volume(), FakePeerCalls()
        consensus = SimpleNamespace(unreachable=None, on_applied=[], on_replaced=[], leader=ONE)
        metadata = SimpleNamespace(route=lambda _: None, log=None, recalled=None, early=None)
        services = SimpleNamespace(
            forks=None,
            shard_directories=dict,
            are_groups_current=None,
            has_started=lambda: True,
            consensus=consensus,
            metadata=metadata,
            state=self.volume.state,
        )
        clock, others = SystemClock(), cast("RemoteNodeCalls", self.others)
        self.stack = PeerStack(cluster_dir, VOLUME, clock, cast("LocalServices", services), others, RemoteRegionCalls())


@pytest.mark.parametrize("witness", [False, True])
async def test_a_witness_requests_its_certificate_from_the_leader(tmp_path: Path, witness: bool) -> None:
    """It has no CA key, so its certificate would expire otherwise. A full member issues its own."""
    harness = Harness(tmp_path, witness=witness)
    certificate = await harness.stack._issue(harness.request)
    assert (certificate == b"of the leader") is witness
    assert harness.others.asked == ([(ONE, RenewRequest(harness.request))] if witness else [])


def test_a_node_without_a_record_is_not_known(tmp_path: Path) -> None:
    """This holds once the local node has a record. An unknown node is still accepted; a removed one is not."""
    stack, volume = (harness := Harness(tmp_path, witness=False)).stack, harness.volume
    assert stack._is_known(ONE)
    assert stack._is_known(THREE)
    for number in (1, 2):
        volume.do(node(number))
    assert stack._is_known(ONE)
    assert not stack._is_known(THREE)
    assert stack._is_member(THREE)
    volume.do(node(3))
    assert stack._is_known(THREE)
    volume.do(node(1, admin_state=NodeAdminState.REMOVED))
    assert not stack._is_member(ONE)


def test_an_invalid_ca_from_another_region_does_not_crash_the_daemon(tmp_path: Path) -> None:
    """Only that region is untrusted."""
    harness = Harness(tmp_path, witness=False)
    harness.volume.do(CreateRegionGroup(b"g" * 16, "here"))
    for number, authority in ((2, b"no certificate"), (3, harness.stack.authorities)):
        name, volume = f"r{number}", VolumeId(bytes([number]) * 16)
        record = PutRegion(RegionId(number), name, ("h:1",), volume, authority, RegionAdminState.ACTIVE)
        harness.volume.do(record)
    harness.stack.regions_changed()
    assert harness.stack._credentials._regions.keys() == {VolumeId(bytes([3]) * 16)}
