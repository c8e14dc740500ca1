"""Nodes of another region authenticate by their own CA and reach only inter-region services. Uses real TLS."""

import time
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import trio

from dwd.codec.join_token import JoinToken
from dwd.geo.io.region_links import RegionLinks
from dwd.model.errors import BadToken, DwError, NotTrusted, RegionNotTrusted, Unreachable
from dwd.model.ids import LogIndex, NodeId, VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.statemachine.schema.records import RegionRecord
from dwd.system.net.join_client import request_region_join
from dwd.system.net.peer_dialer import PeerEndpoint, dial
from dwd.system.pki import certificates
from dwd.system.pki.credentials import Credentials, RegionCredentials
from dwd.wire.peer_messages import Purpose
from dwd.wire.region_messages import AskFeed, Feed, JoinRegion
from tests.harness.time_limits import HANG_S
from tests.peers.fake_nodes import ONE, SECRET, TWO, VOLUME, Cluster, Served, failure_of, serving

OTHER = VolumeId(b"w" * 16)
ANY = NodeId(0)


class RegionPair:
    """Two regions that trust each other's CA."""

    def __init__(self, directory: Path) -> None:
        self.here = Cluster(directory / "here")
        self.there = Cluster(directory / "there", OTHER)
        self.credentials = self.here.node(ONE)
        self.credentials.trust_regions({OTHER: self.there.issuer.ca})

    def caller(self, node: NodeId = TWO) -> RegionCredentials:
        """Return the credentials with which a node of the remote region calls the local one."""
        return RegionCredentials(self.there.node(node), VOLUME, self.here.issuer.ca)


@pytest.fixture
def two(tmp_path: Path) -> RegionPair:
    """Two regions."""
    return RegionPair(tmp_path)


async def refusal(served: Served, credentials: Credentials, purpose: Purpose) -> DwError:
    """Return the error with which a connection is refused."""
    return await failure_of(lambda: dial(PeerEndpoint(ONE, served.address), credentials, purpose))


async def test_a_trusted_region_can_open_a_region_connection(two: RegionPair) -> None:
    """Any of its nodes can, with a certificate from the region's own CA."""
    async with serving(two.here, ONE, two.credentials) as served:
        served.admin.known_regions[OTHER] = RegionId(2)
        stream = await dial(PeerEndpoint(ANY, served.address), two.caller(), Purpose.REGION)
        stream.close()
        assert served.admin.appeared == []  # it is not a node of this cluster, whatever its ID


@pytest.mark.parametrize("purpose", [Purpose.RAFT, Purpose.CALLS, Purpose.BRICKS, Purpose.JOIN])
async def test_a_remote_region_cannot_reach_intra_cluster_services(two: RegionPair, purpose: Purpose) -> None:
    """It is refused with and without the TLS server name for regions."""
    async with serving(two.here, ONE, two.credentials) as served:
        served.admin.known_regions[OTHER] = RegionId(2)
        assert isinstance(await refusal(served, two.caller(), purpose), NotTrusted)
        without_server_name = two.caller()
        without_server_name.server_name = None
        assert isinstance(await refusal(served, without_server_name, purpose), NotTrusted)
        assert not served.gateway.connected


async def test_a_remote_ca_cannot_issue_certificates_for_local_nodes(two: RegionPair, tmp_path: Path) -> None:
    """Another region's CA can sign anything, but no connection accepts its certificates for the local volume."""
    forged = two.there.forged(TWO, VOLUME, time.time_ns(), tmp_path / "forged")
    credentials = RegionCredentials(forged, VOLUME, two.here.issuer.ca)
    async with serving(two.here, ONE, two.credentials) as served:
        served.admin.known_regions[OTHER] = RegionId(2)
        for purpose in Purpose:
            assert isinstance(await refusal(served, credentials, purpose), NotTrusted)
        credentials.server_name = None
        for purpose in Purpose:
            assert isinstance(await refusal(served, credentials, purpose), NotTrusted)


async def test_a_region_cannot_impersonate_another_region(two: RegionPair, tmp_path: Path) -> None:
    """Each CA is trusted only for its own volume."""
    third = VolumeId(b"x" * 16)
    two.credentials.trust_regions({OTHER: two.there.issuer.ca, third: Cluster(tmp_path / "third", third).issuer.ca})
    forged = two.there.forged(TWO, third, time.time_ns(), tmp_path / "liar")
    async with serving(two.here, ONE, two.credentials) as served:
        served.admin.known_regions |= {OTHER: RegionId(2), third: RegionId(3)}
        failure = await refusal(served, RegionCredentials(forged, VOLUME, two.here.issuer.ca), Purpose.REGION)
        assert isinstance(failure, NotTrusted | Unreachable)  # the server may close the connection during the hello
        assert served.admin.fed == []


async def test_a_local_node_cannot_open_a_region_connection(two: RegionPair) -> None:
    async with serving(two.here, ONE, two.credentials) as served:
        assert isinstance(await refusal(served, two.here.node(TWO), Purpose.REGION), NotTrusted)
        disguised = RegionCredentials(two.here.node(TWO), VOLUME, two.here.issuer.ca)
        assert isinstance(await refusal(served, disguised, Purpose.REGION), NotTrusted)


async def test_a_volume_without_regions_refuses_region_connections(two: RegionPair) -> None:
    """So does a volume whose only remote region was removed."""
    async with serving(two.here, ONE, two.here.node(ONE)) as served:
        failure = await refusal(served, two.caller(), Purpose.REGION)
        assert "has no remote regions configured" in str(failure)
    two.credentials.trust_regions({})
    async with serving(two.here, ONE, two.credentials) as served:
        assert isinstance(await refusal(served, two.caller(), Purpose.REGION), NotTrusted)


async def test_a_removed_region_is_disconnected(two: RegionPair) -> None:
    """Its connections were authenticated by a CA that is no longer trusted."""
    async with serving(two.here, ONE, two.credentials) as served:
        served.admin.known_regions[OTHER] = RegionId(2)
        stream = await dial(PeerEndpoint(ANY, served.address), two.caller(), Purpose.REGION)
        served.gateway.hang_up_distrusted()
        two.credentials.trust_regions({})
        served.gateway.hang_up_distrusted()
        with trio.fail_after(HANG_S):
            assert await stream.receive_into(memoryview(bytearray(1))) == 0
        stream.close()


async def test_a_region_link_fails_over_to_the_next_address(two: RegionPair) -> None:
    """It skips dead addresses and a node that is cut off from the rest of its region."""
    async with (
        serving(two.here, ONE, two.credentials) as served,
        serving(two.here, ONE, two.credentials) as isolated,
        trio.open_nursery() as nursery,
    ):
        served.admin.known_regions[OTHER] = isolated.admin.known_regions[OTHER] = RegionId(2)
        isolated.admin.is_cut_off = True
        addresses = ("127.0.0.1:1", "127.0.0.1:1", isolated.address, served.address)
        fields = (RegionId(1), "a", addresses, VOLUME, two.here.issuer.ca, RegionAdminState.ACTIVE)
        record = RegionRecord(LogIndex(1), *fields, witness=False, joined=0)
        links = RegionLinks(two.there.node(TWO), lambda _: record)
        nursery.start_soon(links.run)
        await trio.testing.wait_all_tasks_blocked()
        replies: list[object] = []
        with trio.fail_after(HANG_S):
            while not replies:
                with suppress(Unreachable):
                    replies.append((await links.request(RegionId(1), AskFeed(LogIndex(7), 1.0), HANG_S))[0])
                await trio.sleep(0.02)
        assert replies == [Feed((), LogIndex(7), 0, 0)]
        assert served.admin.fed == [AskFeed(LogIndex(7), 1.0)]
        nursery.cancel_scope.cancel()


async def test_a_new_region_is_reachable_as_soon_as_it_trusts_this_one(two):
    """The group calls a joining region before that has stored the group's CA."""
    two.credentials.trust_regions({})
    async with serving(two.here, ONE, two.credentials) as served, trio.open_nursery() as nursery:
        served.admin.known_regions[OTHER] = RegionId(2)
        fields = (RegionId(1), "a", (served.address,), VOLUME, two.here.issuer.ca, RegionAdminState.ACTIVE)
        record = RegionRecord(LogIndex(1), *fields, witness=False, joined=0)
        links = RegionLinks(two.there.node(TWO), lambda _: record)
        nursery.start_soon(links.run)
        request = partial(links.request, RegionId(1), AskFeed(LogIndex(7), 1.0), 5)
        assert "has no remote regions" in str(await failure_of(request))
        assert isinstance(await failure_of(request), RegionNotTrusted)
        two.credentials.trust_regions({OTHER: two.there.issuer.ca})
        assert (await request())[0] == Feed((), LogIndex(7), 0, 0)
        nursery.cancel_scope.cancel()


async def test_a_region_joins_with_a_token(two: RegionPair) -> None:
    """The secret is sent only to a server with the token's CA, and a wrong secret is refused."""
    request = JoinRegion(SECRET, OTHER, "b", ("127.0.0.1:7",), two.there.issuer.ca)
    async with serving(two.here, ONE) as served:
        token = JoinToken(VOLUME, two.here.issuer.fingerprint, SECRET, (served.address,))
        accepted = await trio.to_thread.run_sync(request_region_join, token, request)
        assert accepted.region == RegionId(2)
        assert served.admin.admitted == [request]
        foreign = JoinToken(VOLUME, two.there.issuer.fingerprint, SECRET, (served.address,))
        failure = await failure_of(lambda: trio.to_thread.run_sync(request_region_join, foreign, request))
        assert isinstance(failure, NotTrusted)
        wrong = JoinRegion(b"x" * 32, OTHER, "b", ("127.0.0.1:7",), two.there.issuer.ca)
        assert isinstance(
            await failure_of(partial(trio.to_thread.run_sync, request_region_join, token, wrong)), BadToken
        )
        assert served.admin.admitted == [request]


def test_an_unparsable_region_ca_leaves_the_trusted_cas_unchanged(two: RegionPair) -> None:
    with pytest.raises(DwError):
        two.credentials.trust_regions({OTHER: b"no certificate"})
    der = certificates.der_of((two.there.directories[ONE].path / "node.pem").read_bytes())
    assert two.credentials.trusts(der, OTHER)


async def test_a_removed_region_is_refused_while_a_third_region_is_trusted(two: RegionPair, tmp_path: Path) -> None:
    """The third region's CA remains, so the TLS handshake fails. The error must not blame a CA rotation."""
    third = VolumeId(b"x" * 16)
    two.credentials.trust_regions({third: Cluster(tmp_path / "third", third).issuer.ca})
    async with serving(two.here, ONE, two.credentials) as served:
        failure = await refusal(served, two.caller(), Purpose.REGION)
    assert isinstance(failure, RegionNotTrusted)
    assert "ca rotate" not in str(failure)
