"""What regions say to each other over real TLS: packed where that pays, and in words that the other side knows."""

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import Mock

import attrs
import pytest
import trio
import zstandard
from trio.testing import assert_no_checkpoints

from dwd.gateways.peer import geo
from dwd.geo.io.region_links import RegionLinks
from dwd.model.errors import BadRequest, DwError, Unreachable
from dwd.model.ids import LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.region import RegionAdminState, RegionId
from dwd.model.trace import TRACE, ActiveSpan
from dwd.model.units import KIB, MIB
from dwd.net import peer_dialer
from dwd.statemachine.schema.records import RegionRecord
from dwd.wire import peer_messages
from dwd.wire.peer_messages import encode_peer
from dwd.wire.region_messages import (
    AskFeed,
    CompressedReply,
    FetchSegment,
    ForwardedChangeReply,
    RegionRequest,
    SegmentBytes,
    StoreThere,
)
from tests.peers.plant import ONE, TWO, VOLUME, Cluster, Office, serving
from tests.regions.wires import Wire

OTHER = VolumeId(b"w" * 16)
TEXT = b"".join(b"line %d of a log\n" % number for number in range(250_000))[: 4 * MIB]
NOISE = random.Random(1).randbytes(2 * MIB)


@attrs.frozen
class Link:
    """From region 2 to region 1."""

    links: RegionLinks
    wire: Wire
    office: Office  # of region 1

    async def fetch(self, content: bytes) -> int:
        """Have these bytes come; how many did."""
        self.office.content = content
        before = self.wire.bytes
        reply, payload = await self.links.ask(RegionId(1), FetchSegment(LogIndex(1)), 10)
        assert isinstance(reply, SegmentBytes)
        assert payload == content
        return self.wire.bytes - before

    async def store(self, content: bytes) -> int:
        """Have these bytes go there; how many did."""
        before = self.wire.bytes
        request = StoreThere(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), (), content)
        assert isinstance((await self.links.ask(RegionId(1), request, 10))[0], ForwardedChangeReply)
        assert self.office.content == content
        return self.wire.bytes - before


@asynccontextmanager
async def linked(folder: Path) -> AsyncIterator[Link]:
    """Two regions that know each other, with a wire between them."""
    here, there = Cluster(folder / "here"), Cluster(folder / "there", OTHER)
    credentials = here.node(ONE)
    credentials.trust_regions({OTHER: there.issuer.ca})
    async with serving(here, ONE, credentials) as one, trio.open_nursery() as nursery:
        one.office.known_regions[OTHER] = RegionId(2)
        wire = Wire(int(one.address.rpartition(":")[2]))
        about = (RegionId(1), "a", (f"127.0.0.1:{wire.port}",), VOLUME, here.issuer.ca, RegionAdminState.ACTIVE)
        record = RegionRecord(LogIndex(1), *about, witness=False, joined=0)
        links = RegionLinks(there.node(TWO), lambda _: record)
        nursery.start_soon(links.run)
        link = Link(links, wire, one.office)
        await link.fetch(b"")  # there is a connection
        yield link
        nursery.cancel_scope.cancel()
        wire.end()


async def test_what_pays_is_packed_both_ways(tmp_path: Path) -> None:
    """And what does not goes as it is."""
    async with linked(tmp_path) as link:
        for send in (link.fetch, link.store):
            assert await send(TEXT) < len(TEXT) / 4
            assert len(NOISE) < await send(NOISE) < len(NOISE) * 1.01
            assert await send(b"x" * 40_000) < 2000


async def test_a_segment_that_packs_to_more_than_a_body_comes(tmp_path: Path) -> None:
    """Who asked hung up on it, and asked again, for ever."""
    async with linked(tmp_path) as link:
        await link.fetch(random.Random(2).randbytes(5 * MIB) + bytes(3 * MIB))


async def test_noise_that_goes_along_waits_for_no_thread() -> None:
    """Another region's answer would overtake it meanwhile."""
    connection = geo.RegionCallServer(Mock(), Mock(), OTHER, peer_messages.PEER_PROTOCOL_MOST)
    with assert_no_checkpoints():
        assert await connection._pack(NOISE, b"") is None
    assert await connection._pack(TEXT, b"") is not None


@pytest.mark.parametrize("forwarded", [False, True])
async def test_answers_do_not_wait_behind_the_bytes_of_files(tmp_path: Path, forwarded: bool) -> None:
    """On a slow link they would come too late, and a region that sends all it can would pass for one that is away."""
    async with linked(tmp_path) as link, trio.open_nursery() as nursery:
        link.office.content, link.wire.rate, before = NOISE * 4, 256 * KIB, link.wire.bytes
        store = StoreThere(SessionId(b"s" * 16), RequestNumber(1), RequestNumber(0), (), random.randbytes(6 * MIB))
        nursery.start_soon(link.links.ask, RegionId(1), store if forwarded else FetchSegment(LogIndex(1)), 60)
        while link.wire.bytes < before + 64 * KIB:  # noqa: ASYNC110 - a thread counts them
            await trio.sleep(0.01)
        await link.links.ask(RegionId(1), AskFeed(LogIndex(0), 0), 60)
        assert link.wire.bytes - before < 2 * len(NOISE)
        nursery.cancel_scope.cancel()


async def test_bytes_are_not_waited_for_from_who_does_not_answer(tmp_path: Path) -> None:
    """They may take minutes; a question that is not answered says sooner that nothing passes."""
    async with linked(tmp_path) as link:
        await link.fetch(b"")  # by the second connection: its greeting would count as a sign of life
        link.wire.delay_s = 3600

        async def ask(request: RegionRequest, seconds: float) -> None:
            with pytest.raises(Unreachable):
                await link.links.ask(RegionId(1), request, seconds)

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask, FetchSegment(LogIndex(1)), 300)
                nursery.start_soon(ask, AskFeed(LogIndex(0), 0), 2)


async def test_bytes_that_come_are_not_broken_off_for_an_answer_that_does_not(tmp_path: Path) -> None:
    """Where they fill a long queue of the network, answers are late: no segment would ever get through."""
    async with linked(tmp_path) as link, trio.open_nursery() as nursery:
        link.office.content, link.office.hangs, link.wire.rate = NOISE * 4, True, 512 * KIB
        nursery.start_soon(link.links.ask, RegionId(1), FetchSegment(LogIndex(1)), 120)
        with pytest.raises(Unreachable, match=r"^the node at 127.* in time"):
            await link.links.ask(RegionId(1), AskFeed(LogIndex(0), 0), 2)
        link.wire.rate = 0


async def test_an_older_region_is_understood(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It knows nothing of what is packed, and is sent nothing of the kind."""
    monkeypatch.setattr(peer_messages, "PEER_PROTOCOL_MOST", 4)
    async with linked(tmp_path) as link:
        for send in (link.fetch, link.store):
            assert await send(TEXT) > len(TEXT)


async def test_a_region_that_is_too_new_is_told_both_versions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither guesses, and both read the same words: "this one" would be the other for who called."""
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


async def test_a_bomb_is_an_error_of_whoever_sent_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The caller is told; the connection goes on."""
    bomb = encode_peer(CompressedReply(3, zstandard.ZstdCompressor().compress(bytes(100 * MIB))))
    async with linked(tmp_path) as link:
        monkeypatch.setattr(geo, "pack_reply", lambda *_: bomb)
        with pytest.raises(BadRequest, match="declares a size of"):
            await link.fetch(TEXT)
        monkeypatch.undo()
        await link.fetch(TEXT)


async def test_what_cannot_be_is_refused_on_both_sides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By whoever is asked, and by whoever is answered; the connection goes on."""
    nowhere = AskFeed(LogIndex(-1), 0)
    async with linked(tmp_path) as link:
        with pytest.raises(BadRequest):
            await link.links.ask(RegionId(1), nowhere, 5)
        assert not link.office.fed
        monkeypatch.setattr(geo, "check_region_request", lambda _: None)
        with pytest.raises(BadRequest):
            await link.links.ask(RegionId(1), nowhere, 5)
        assert link.office.fed == [nowhere]
        await link.fetch(b"x")


async def test_a_trace_stays_here(tmp_path: Path) -> None:
    """Another region takes requests of regions, and no envelopes."""
    async with linked(tmp_path) as link:
        TRACE.set(ActiveSpan(b"t" * 16, b"s" * 8, link.office.tracing))
        await link.fetch(b"x")
