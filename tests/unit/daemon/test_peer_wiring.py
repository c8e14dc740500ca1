"""A node's part in a cluster: whom it knows, and who issues its certificates."""

from pathlib import Path
from types import SimpleNamespace
from typing import cast

import pytest

from dwd.codec.node_settings import NodeSettings
from dwd.daemon.peer_services import LocalServices
from dwd.daemon.peer_wiring import PeerStack
from dwd.daemon.remote_calls import RemoteNodeCalls, RemoteRegionCalls
from dwd.host.wall_clock import SystemClock
from dwd.model.cluster import NodeAdminState
from dwd.model.ids import NodeId, VolumeId
from dwd.model.protection import Protection
from dwd.model.region import RegionAdminState, RegionId
from dwd.security.pki.cluster_dir import ClusterDirectory
from dwd.statemachine.schema.region_commands import CreateRegionGroup, PutRegion
from dwd.wire.peer_messages import JoinAccepted, PeerReply, PeerRequest, Renewed, RenewRequest
from tests.unit.fixtures.cluster_group import ONE, THREE, TWO, VOLUME, node
from tests.unit.statemachine.volume import Volume

SETTINGS = NodeSettings("a", "h:1", "h:1", "default", "default", "default", witness=False)


class AskedOthers:
    """Links to nodes that renew whatever they are asked to."""

    links: object = None

    def __init__(self) -> None:
        self.asked: list[tuple[NodeId, PeerRequest]] = []

    async def ask(self, node: NodeId, request: PeerRequest, timeout_s: float) -> tuple[PeerReply, bytes]:
        """Issue."""
        self.asked.append((node, request))
        return Renewed(b"of the leader"), b""


class Scene:
    """Node 2, which joined; with a witness's folder or a full member's."""

    def __init__(self, tmp_path: Path, *, witness: bool) -> None:
        first, folder = ClusterDirectory(tmp_path / "1"), ClusterDirectory(tmp_path / "2")
        first.begin(VolumeId(VOLUME), ONE, SETTINGS, SystemClock())
        issuer = first.issuer(VOLUME, SystemClock())
        self.request = folder.joining_request()
        certificate = issuer.issue(TWO, self.request)
        key = b"" if witness else issuer.ca_key
        folder.adopt(JoinAccepted(TWO, VOLUME, 7, Protection(4, 2), certificate, issuer.ca, key, ()), SETTINGS)
        self.volume, self.others = Volume(), AskedOthers()
        consensus = SimpleNamespace(unreachable=None, on_applied=[], on_replaced=[], leader=ONE)
        metadata = SimpleNamespace(route=lambda _: None, log=None, recalled=None, early=None)
        ours = SimpleNamespace(consensus=consensus, metadata=metadata, state=self.volume.state)
        clock, others = SystemClock(), cast("RemoteNodeCalls", self.others)
        self.side = PeerStack(folder, VOLUME, clock, cast("LocalServices", ours), others, RemoteRegionCalls())


@pytest.mark.parametrize("witness", [False, True])
async def test_who_has_no_key_asks_the_leader_for_a_certificate(tmp_path: Path, witness: bool) -> None:
    """Else the certificate of a witness would end for good; a full member asks nobody."""
    scene = Scene(tmp_path, witness=witness)
    certificate = await scene.side._issue(scene.request)
    assert (certificate == b"of the leader") is witness
    assert scene.others.asked == ([(ONE, RenewRequest(scene.request))] if witness else [])


def test_a_node_without_a_record_is_not_known(tmp_path: Path) -> None:
    """As soon as this node has its own; it is heard all the same, and a removed one is not."""
    side, volume = (scene := Scene(tmp_path, witness=False)).side, scene.volume
    assert side._is_known(ONE)
    assert side._is_known(THREE)
    for number in (1, 2):
        volume.do(node(number))
    assert side._is_known(ONE)
    assert not side._is_known(THREE)
    assert side._is_member(THREE)
    volume.do(node(3))
    assert side._is_known(THREE)
    volume.do(node(1, standing=NodeAdminState.REMOVED))
    assert not side._is_member(ONE)


def test_what_another_region_says_of_its_authority_does_not_end_a_daemon(tmp_path: Path) -> None:
    """It is not let in, and that is all; a region that can be read is."""
    scene = Scene(tmp_path, witness=False)
    scene.volume.do(CreateRegionGroup(b"g" * 16, "here"))
    for number, authority in ((2, b"no certificate"), (3, scene.side.authorities)):
        name, volume = f"r{number}", VolumeId(bytes([number]) * 16)
        about = PutRegion(RegionId(number), name, ("h:1",), volume, authority, RegionAdminState.ACTIVE)
        scene.volume.do(about)
    scene.side.regions_changed()
    assert scene.side._credentials._regions.keys() == {VolumeId(bytes([3]) * 16)}
