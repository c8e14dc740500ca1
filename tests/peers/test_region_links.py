"""Traffic between regions over real TLS: compressed where that helps, in a protocol version that both support."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import attrs
import pytest
import trio
import zstandard
from trio.testing import assert_no_checkpoints

from dwd.geo.io import region_links
from dwd.geo.io.region_links import RegionLinks
from dwd.model.errors import BadRequest, DwError, Unreachable
from dwd.model.ids import LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.model.trace import TRACE, ActiveSpan
from dwd.model.units import KIB, MIB
from dwd.servers.peer import geo
from dwd.statemachine.schema.records import RegionRecord
from dwd.system.net import peer_dialer
from dwd.wire import peer_messages
from dwd.wire.peer_messages import encode_peer
from dwd.wire.region_messages import (
    AskFeed,
    CompressedReply,
    FetchSegment,
    ForwardedChangeReply,
    LiveSessionsReply,
    RegionRequest,
    SegmentBytes,
    StoreThere,
)
from tests.peers.fake_nodes import ONE, TWO, VOLUME, AdminNode, Cluster, serving
from tests.regions.wires import Wire

OTHER = VolumeId(b"w" * 16)
TEXT = b"".join(b"line %d of a log\n" % number for number in range(250_000))[: 4 * MIB]
INCOMPRESSIBLE = random.Random(1).randbytes(2 * MIB)


@attrs.frozen
class Link:
    """A link from region 2 to region 1."""

    links: RegionLinks
    wire: Wire
    admin: AdminNode  # of region 1

    async def fetch(self, content: bytes) -> int:
        """Fetch this content as a segment, and return the number of bytes on the wire."""
        self.admin.content = content
        before = self.wire.bytes
        reply, payload = await self.links.request(RegionId(1), FetchSegment(LogIndex(1)), 10)
        assert isinstance(reply, SegmentBytes)
        assert payload == content
        return self.wire.bytes - before

    async def store(self, content: bytes) -> int:
        """Forward a write of this content, and return the number of bytes on the wire."""
        before = self.wire.bytes
        request = StoreThere(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), (), content)
        assert isinstance((await self.links.request(RegionId(1), request, 10))[0], ForwardedChangeReply)
        assert self.admin.content == content
        return self.wire.bytes - before


@asynccontextmanager
async def linked(directory: Path, alternatives=lambda _: ()) -> AsyncIterator[Link]:
    """Yield a link between two regions that trust each other, through a TCP proxy."""
    local, remote = Cluster(directory / "here"), Cluster(directory / "there", OTHER)
    credentials = local.node(ONE)
    credentials.trust_regions({OTHER: remote.issuer.ca})
    async with serving(local, ONE, credentials) as served, trio.open_nursery() as nursery:
        served.admin.known_regions[OTHER] = RegionId(2)
        wire = Wire(int(served.address.rpartition(":")[2]))
        addresses = (f"127.0.0.1:{wire.port}", *alternatives(served.address))
        addresses = (addresses[-1], *addresses[:-1])  # a link starts with the second address
        fields = (RegionId(1), "a", addresses, VOLUME, local.issuer.ca, RegionAdminState.ACTIVE)
        record = RegionRecord(LogIndex(1), *fields, witness=False, joined=0)
        links = RegionLinks(remote.node(TWO), lambda _: record)
        nursery.start_soon(links.run)
        link = Link(links, wire, served.admin)
        await link.fetch(b"")  # establishes the connection
        yield link
        nursery.cancel_scope.cancel()
        wire.end()


@pytest.fixture
def frequent_probes(monkeypatch):
    monkeypatch.setattr(region_links, "_PROBE_PERIOD_S", 0.05)


async def test_a_write_does_not_wait_for_a_silent_node_if_another_answers(tmp_path, frequent_probes):
    async with linked(tmp_path, lambda address: ("127.0.0.1:1", address)) as link:
        link.wire.rate = 1
        with pytest.raises(Unreachable, match=r"was lost|shut down"):
            await link.store(b"data")
        with trio.fail_after(10):
            while link.admin.content != b"data":
                await trio.sleep(0.05)
                with suppress(Unreachable):
                    await link.store(b"data")


async def test_a_request_does_not_wait_for_a_node_without_a_leader(tmp_path, frequent_probes, monkeypatch):
    monkeypatch.setattr(
        AdminNode, "_sessions", AsyncMock(side_effect=[Unreachable("no leader"), LiveSessionsReply(())])
    )
    async with linked(tmp_path, lambda address: (address,)) as link:
        link.admin.hangs = True
        with pytest.raises(Unreachable, match="the connection was lost"):
            await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 10)


async def test_a_link_keeps_its_node_while_no_node_has_a_leader(tmp_path, frequent_probes):
    async with linked(tmp_path, lambda address: (address,)) as link:
        link.admin.hangs = link.admin.is_cut_off = True
        with pytest.raises(Unreachable, match="did not respond in time"):
            await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 1)


async def test_a_link_keeps_a_silent_node_if_no_other_answers(tmp_path, frequent_probes):
    async with linked(tmp_path, lambda _: ("127.0.0.1:1",)) as link:
        link.wire.rate = 1
        with pytest.raises(Unreachable, match="did not respond in time"):
            await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 3)


async def test_a_link_keeps_a_responsive_node_during_a_slow_request(tmp_path, frequent_probes):
    async with linked(tmp_path, lambda address: (address,)) as link:
        link.admin.hangs = True
        with pytest.raises(Unreachable, match="did not respond in time"):
            await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 3)


async def test_compressible_payloads_are_compressed_in_both_directions(tmp_path: Path) -> None:
    """Incompressible payloads are sent unchanged."""
    async with linked(tmp_path) as link:
        for send in (link.fetch, link.store):
            assert await send(TEXT) < len(TEXT) / 4
            assert len(INCOMPRESSIBLE) < await send(INCOMPRESSIBLE) < len(INCOMPRESSIBLE) * 1.01
            assert await send(b"x" * 40_000) < 2000


async def test_a_segment_that_exceeds_the_body_limit_when_compressed_is_delivered(tmp_path: Path) -> None:
    """Regression test: the requester closed the connection and retried forever."""
    async with linked(tmp_path) as link:
        await link.fetch(random.Random(2).randbytes(5 * MIB) + bytes(3 * MIB))


async def test_an_incompressible_reply_does_not_wait_for_a_worker_thread() -> None:
    """The reply to another region could overtake it in the meantime."""
    connection = geo.RegionCallServer(Mock(), Mock(), OTHER, peer_messages.PEER_PROTOCOL_MOST)
    with assert_no_checkpoints():
        assert await connection._compress(INCOMPRESSIBLE, b"") is None
    assert await connection._compress(TEXT, b"") is not None


@pytest.mark.parametrize("forwarded", [False, True])
async def test_replies_do_not_queue_behind_file_data(tmp_path: Path, forwarded: bool) -> None:
    """On a slow link they would time out, and a region that saturates the link would appear unreachable."""
    async with linked(tmp_path) as link, trio.open_nursery() as nursery:
        link.admin.content, link.wire.rate, before = INCOMPRESSIBLE * 4, 256 * KIB, link.wire.bytes
        store = StoreThere(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), (), random.randbytes(6 * MIB))
        nursery.start_soon(link.links.request, RegionId(1), store if forwarded else FetchSegment(LogIndex(1)), 60)
        while link.wire.bytes < before + 64 * KIB:  # noqa: ASYNC110 - another thread updates the counter
            await trio.sleep(0.01)
        await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 60)
        assert link.wire.bytes - before < 2 * len(INCOMPRESSIBLE)
        nursery.cancel_scope.cancel()


async def test_a_data_transfer_is_aborted_when_the_region_stops_responding(tmp_path: Path) -> None:
    """A transfer may take minutes. A small request that times out reveals a dead link sooner."""
    async with linked(tmp_path) as link:
        await link.fetch(b"")  # opens the second connection, whose hello would otherwise count as a sign of life
        link.wire.delay_s = 3600

        async def expect_unreachable(request: RegionRequest, seconds: float) -> None:
            with pytest.raises(Unreachable):
                await link.links.request(RegionId(1), request, seconds)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(expect_unreachable, FetchSegment(LogIndex(1)), 300)
                nursery.start_soon(expect_unreachable, AskFeed(LogIndex(0), 0), 2)


async def test_an_active_transfer_is_not_aborted_when_another_request_times_out(tmp_path: Path) -> None:
    """A transfer that fills a deep network queue delays replies, so no segment would ever arrive."""
    async with linked(tmp_path) as link, trio.open_nursery() as nursery:
        link.admin.content, link.admin.hangs, link.wire.rate = INCOMPRESSIBLE * 4, True, 512 * KIB
        nursery.start_soon(link.links.request, RegionId(1), FetchSegment(LogIndex(1)), 120)
        with pytest.raises(Unreachable, match=r"^the node at 127.* in time"):
            await link.links.request(RegionId(1), AskFeed(LogIndex(0), 0), 2)
        link.wire.rate = 0


async def test_an_older_region_is_sent_uncompressed_payloads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 4)
    async with linked(tmp_path) as link:
        for send in (link.fetch, link.store):
            assert await send(TEXT) > len(TEXT)


async def test_a_protocol_mismatch_between_regions_reports_both_version_ranges(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both sides log the same text, so it names caller and responder: "this node" would be ambiguous."""
    monkeypatch.setattr(peer_dialer, "PEER_PROTOCOL_LEAST", 98)
    monkeypatch.setattr(peer_dialer, "PEER_PROTOCOL_MOST", 99)
    with pytest.RaisesGroup(
        pytest.RaisesExc(
            DwError, match="calls supports protocol versions 98 to 99, but the node that answers supports 1 to"
        ),
        flatten_subgroups=True,
    ):
        async with linked(tmp_path):
            pass


async def test_a_decompression_bomb_fails_only_that_call(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller gets an error, and the connection stays usable."""
    bomb = encode_peer(CompressedReply(3, zstandard.ZstdCompressor().compress(bytes(100 * MIB))))
    async with linked(tmp_path) as link:
        monkeypatch.setattr(geo, "pack_reply", lambda *_: bomb)
        with pytest.raises(BadRequest, match="declares a size of"):
            await link.fetch(TEXT)
        monkeypatch.undo()
        await link.fetch(TEXT)


async def test_an_invalid_log_index_is_rejected_in_requests_and_in_replies(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The connection stays usable."""
    invalid = AskFeed(LogIndex(-1), 0)
    async with linked(tmp_path) as link:
        with pytest.raises(BadRequest):
            await link.links.request(RegionId(1), invalid, 5)
        assert not link.admin.fed
        monkeypatch.setattr(geo, "check_region_request", lambda _: None)
        with pytest.raises(BadRequest):
            await link.links.request(RegionId(1), invalid, 5)
        assert link.admin.fed == [invalid]
        await link.fetch(b"x")


async def test_a_trace_context_is_not_sent_to_another_region(tmp_path: Path) -> None:
    """A region accepts only region requests, not trace envelopes."""
    async with linked(tmp_path) as link:
        TRACE.set(ActiveSpan(b"t" * 16, b"s" * 8, link.admin.tracing))
        await link.fetch(b"x")
