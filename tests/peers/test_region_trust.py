"""Another region's nodes: let in by their own authority to what regions share, and to nothing else. Over real TLS."""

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
from dwd.net.join_client import ask_to_enter
from dwd.net.peer_dialer import PeerEndpoint, dial
from dwd.security.pki import certificates
from dwd.security.pki.credentials import Credentials, RegionCredentials
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire.peer_messages import Purpose
from dwd.wire.region_messages import AskFeed, Feed, JoinRegion
from tests.peers.plant import ONE, SECRET, TWO, VOLUME, Cluster, Served, failure_of, serving

OTHER = VolumeId(b"w" * 16)
ANY = NodeId(0)


class Two:
    """Two regions that know each other's authority."""

    def __init__(self, folder: Path) -> None:
        self.here = Cluster(folder / "here")
        self.there = Cluster(folder / "there", OTHER)
        self.credentials = self.here.node(ONE)
        self.credentials.trust_regions({OTHER: self.there.issuer.ca})

    def caller(self, node: NodeId = TWO) -> RegionCredentials:
        """A node of the other region, as it calls here."""
        return RegionCredentials(self.there.node(node), VOLUME, self.here.issuer.ca)


@pytest.fixture
def two(tmp_path: Path) -> Two:
    """Two regions."""
    return Two(tmp_path)


async def refusal(served: Served, shown: Credentials, purpose: Purpose) -> DwError:
    """Why somebody is not let in."""
    return await failure_of(lambda: dial(PeerEndpoint(ONE, served.address), shown, purpose))


async def test_a_region_is_let_in_to_what_regions_share(two: Two) -> None:
    """By a certificate of its own authority; of whichever of its nodes."""
    async with serving(two.here, ONE, two.credentials) as one:
        one.office.known_regions[OTHER] = RegionId(2)
        stream = await dial(PeerEndpoint(ANY, one.address), two.caller(), Purpose.REGION)
        stream.close()
        assert one.office.appeared == []  # it is no node of ours, whatever its number


@pytest.mark.parametrize("purpose", [Purpose.RAFT, Purpose.CALLS, Purpose.BRICKS, Purpose.JOIN])
async def test_it_reaches_nothing_of_our_own_nodes(two: Two, purpose: Purpose) -> None:
    """Neither on a connection for regions, nor on one that says nothing of regions."""
    async with serving(two.here, ONE, two.credentials) as one:
        one.office.known_regions[OTHER] = RegionId(2)
        assert isinstance(await refusal(one, two.caller(), purpose), NotTrusted)
        plain = two.caller()
        plain.server_name = None
        assert isinstance(await refusal(one, plain, purpose), NotTrusted)
        assert not one.gateway.connected


async def test_not_even_if_its_certificate_names_a_node_of_ours(two: Two, tmp_path: Path) -> None:
    """Another region's authority can write what it likes: on no connection does it count for our volume."""
    forged = two.there.forged(TWO, VOLUME, time.time_ns(), tmp_path / "forged")
    shown = RegionCredentials(forged, VOLUME, two.here.issuer.ca)
    async with serving(two.here, ONE, two.credentials) as one:
        one.office.known_regions[OTHER] = RegionId(2)
        for purpose in Purpose:
            assert isinstance(await refusal(one, shown, purpose), NotTrusted)
        shown.server_name = None
        for purpose in Purpose:
            assert isinstance(await refusal(one, shown, purpose), NotTrusted)


async def test_a_region_does_not_pass_for_another(two: Two, tmp_path: Path) -> None:
    """Each authority counts for its own volume only."""
    third = VolumeId(b"x" * 16)
    two.credentials.trust_regions({OTHER: two.there.issuer.ca, third: Cluster(tmp_path / "third", third).issuer.ca})
    liar = two.there.forged(TWO, third, time.time_ns(), tmp_path / "liar")
    async with serving(two.here, ONE, two.credentials) as one:
        one.office.known_regions |= {OTHER: RegionId(2), third: RegionId(3)}
        failure = await refusal(one, RegionCredentials(liar, VOLUME, two.here.issuer.ca), Purpose.REGION)
        assert isinstance(failure, NotTrusted | Unreachable)  # it hangs up in the middle of the greeting
        assert one.office.fed == []


async def test_our_own_nodes_are_no_region(two: Two) -> None:
    """What regions share is not asked for by a node of the same cluster."""
    async with serving(two.here, ONE, two.credentials) as one:
        assert isinstance(await refusal(one, two.here.node(TWO), Purpose.REGION), NotTrusted)
        disguised = RegionCredentials(two.here.node(TWO), VOLUME, two.here.issuer.ca)
        assert isinstance(await refusal(one, disguised, Purpose.REGION), NotTrusted)


async def test_a_volume_without_regions_says_so(two: Two) -> None:
    """As does one that has taken a region out."""
    async with serving(two.here, ONE, two.here.node(ONE)) as one:
        failure = await refusal(one, two.caller(), Purpose.REGION)
        assert "has no remote regions configured" in str(failure)
    two.credentials.trust_regions({})
    async with serving(two.here, ONE, two.credentials) as one:
        assert isinstance(await refusal(one, two.caller(), Purpose.REGION), NotTrusted)


async def test_a_removed_region_is_hung_up_on(two: Two) -> None:
    """Its connections stand on a trust that is over."""
    async with serving(two.here, ONE, two.credentials) as one:
        one.office.known_regions[OTHER] = RegionId(2)
        stream = await dial(PeerEndpoint(ANY, one.address), two.caller(), Purpose.REGION)
        one.gateway.hang_up_distrusted()
        two.credentials.trust_regions({})
        one.gateway.hang_up_distrusted()
        with trio.fail_after(5):
            assert await stream.receive_into(memoryview(bytearray(1))) == 0
        stream.close()


async def test_whichever_node_of_a_region_answers_will_do(two: Two) -> None:
    """A dead address costs a moment, and so does a node that is cut off from its own; then the next is dialled."""
    async with (
        serving(two.here, ONE, two.credentials) as one,
        serving(two.here, ONE, two.credentials) as alone,
        trio.open_nursery() as nursery,
    ):
        one.office.known_regions[OTHER] = alone.office.known_regions[OTHER] = RegionId(2)
        alone.office.is_cut_off = True
        addresses = ("127.0.0.1:1", "127.0.0.1:1", alone.address, one.address)
        about = (RegionId(1), "a", addresses, VOLUME, two.here.issuer.ca, RegionAdminState.ACTIVE)
        record = RegionRecord(LogIndex(1), *about, witness=False, joined=0)
        links = RegionLinks(two.there.node(TWO), lambda _: record)
        nursery.start_soon(links.run)
        await trio.testing.wait_all_tasks_blocked()
        answers: list[object] = []
        with trio.fail_after(10):
            while not answers:
                with suppress(Unreachable):
                    answers.append((await links.ask(RegionId(1), AskFeed(LogIndex(7), 1.0), 5))[0])
                await trio.sleep(0.02)
        assert answers == [Feed((), LogIndex(7), 0, 0)]
        assert one.office.fed == [AskFeed(LogIndex(7), 1.0)]
        nursery.cancel_scope.cancel()


async def test_a_region_joins_with_a_token(two: Two) -> None:
    """The secret is said to the group's own authority only, and a wrong one is refused."""
    request = JoinRegion(SECRET, OTHER, "b", ("127.0.0.1:7",), two.there.issuer.ca)
    async with serving(two.here, ONE) as one:
        token = JoinToken(VOLUME, two.here.issuer.fingerprint, SECRET, (one.address,))
        accepted = await trio.to_thread.run_sync(ask_to_enter, token, request)
        assert accepted.region == RegionId(2)
        assert one.office.admitted == [request]
        foreign = JoinToken(VOLUME, two.there.issuer.fingerprint, SECRET, (one.address,))
        failure = await failure_of(lambda: trio.to_thread.run_sync(ask_to_enter, foreign, request))
        assert isinstance(failure, NotTrusted)
        wrong = JoinRegion(b"x" * 32, OTHER, "b", ("127.0.0.1:7",), two.there.issuer.ca)
        assert isinstance(await failure_of(partial(trio.to_thread.run_sync, ask_to_enter, token, wrong)), BadToken)
        assert one.office.admitted == [request]


def test_an_authority_that_cannot_be_read_changes_nothing(two: Two) -> None:
    """What another region says of itself is not believed blindly."""
    with pytest.raises(DwError):
        two.credentials.trust_regions({OTHER: b"no certificate"})
    der = certificates.der_of((two.there.folders[ONE].path / "node.pem").read_bytes())
    assert two.credentials.trusts(der, OTHER)


async def test_a_region_that_was_removed_of_three_is_shut_out(two: Two, tmp_path: Path) -> None:
    """The authority of the third still counts, so it is TLS that says no; no rotation is to blame."""
    third = VolumeId(b"x" * 16)
    two.credentials.trust_regions({third: Cluster(tmp_path / "third", third).issuer.ca})
    async with serving(two.here, ONE, two.credentials) as one:
        failure = await refusal(one, two.caller(), Purpose.REGION)
    assert isinstance(failure, RegionNotTrusted)
    assert "ca rotate" not in str(failure)
