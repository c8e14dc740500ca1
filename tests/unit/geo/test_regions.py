"""Which records a region accepts from others, which regions may join, and when a write has its quorum."""

import errno
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.codec.join_token import JoinToken, TokenKind, encode_token
from dwd.geo.core.lag import Staleness
from dwd.geo.gossip import RegionGossip
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.model.errors import Refusal, RegionRefused, UnknownRegion, Unreachable
from dwd.model.ids import ROOT, LogIndex, VolumeId
from dwd.model.region import ROOT_REALM, GeoLevel, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import PutToken, Reap, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.region_commands import Acked, PutRealm, SpendToken
from dwd.storage.files.space import SpaceTracker
from dwd.storage.metadata.metadata import Metadata
from dwd.storage.segments.segments import Segments
from dwd.system.host.wall_clock import BootClock
from dwd.wire.admin.protocol import failed
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import AcknowledgeFeed, AskRegions, JoinRegion, RegionAccepted
from tests.harness.time_limits import HANG_S
from tests.unit.fixtures.fakes import MemorySegments
from tests.unit.fixtures.storage_node import TrioClock
from tests.unit.geo.groups import ONE, THREE, TWO, AloneMetadata, group, nothing, put_region, regions_of
from tests.unit.statemachine.volume import MIRROR, Volume


def test_a_token_admits_only_one_region() -> None:
    """That region may retry. An unknown token is refused."""
    volume = group()
    volume.do(PutToken(b"t" * 32, volume.now + 10**12))
    volume.do(SpendToken(b"t" * 32, b"two"))
    volume.do(SpendToken(b"t" * 32, b"two"))
    assert volume.outcome(SpendToken(b"t" * 32, b"three")) == Refused(errno.EALREADY)
    assert volume.outcome(SpendToken(b"u" * 32, b"three")) == Refused(errno.ENOENT)


async def test_invalid_region_arguments_are_refused_with_a_helpful_error() -> None:
    """The error shows how to list the regions or what is wrong with the argument; it never blames the version."""
    regions = regions_of(group(TWO))
    with pytest.raises(UnknownRegion, match="known regions: r1, r2") as refused:
        await regions.set_admin_state("5", RegionAdminState.PAUSED)
    assert "`dwd region ls`" in failed(refused.value).remedy
    with pytest.raises(Refusal, match="is the local region") as refused_here:
        regions.other("r1")
    with pytest.raises(Refusal, match="not a valid time of day") as refused_time:
        await regions.limit("r2", 1, "25:00", "00:00")
    assert {refused_here.value.code, refused_time.value.code} == {"refused"}


async def test_a_join_waits_until_removed_files_are_reaped(autojump_clock: MockClock) -> None:
    """The volume already looks empty, so the user should not have to retry while the reaper finishes."""
    volume = Volume()
    files = [volume.make(name).number for name in (b"a", b"b")]
    token = encode_token(JoinToken(VolumeId(b"o" * 16), b"f" * 32, b"s" * 32, ("h:1",)), TokenKind.REGION)
    requests: list[JoinRegion] = []

    async def accept_join(_: JoinToken, request: JoinRegion) -> RegionAccepted:
        requests.append(request)
        return RegionAccepted(
            TWO, b"g" * 16, 7, (put_region(ONE), put_region(TWO)), (PutRealm(ROOT_REALM, ROOT, ONE, 1),)
        )

    regions = regions_of(volume)
    regions.request_join = accept_join
    with pytest.raises(RegionRefused, match="2 files and directories"):
        await regions.enter(token, "")

    async def remove() -> None:
        for name in (b"a", b"b"):
            await trio.sleep(0.5)  # the unlink reaches the log after a short delay
            volume.do(Unlink(ROOT, name))

    async def reap() -> None:
        for number in files:
            await trio.sleep(8)  # longer than the timeout without progress
            volume.do(Reap((number,)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove)
        with pytest.raises(RegionRefused, match="2 removed files are still open"):
            await regions.enter(token, "")
        assert not requests
        nursery.start_soon(reap)
        assert (await regions.enter(token, "")).id == TWO


def make_gossip(volume: Volume) -> RegionGossip:
    """Return the gossip service of the first region."""

    async def visit(_: RegionId) -> None:
        """Do nothing: there is nothing else to request."""

    return RegionGossip(regions_of(volume), cast("RegionCalls", None), nothing, visit)


async def test_gossip_about_a_third_region_can_only_add_or_remove_it() -> None:
    """Only a region itself can change its addresses or CA. A region ignores gossip about its own removal."""
    volume = group(TWO)
    gossip = make_gossip(volume)
    moved = replace(put_region(TWO), addresses=("elsewhere:1",), ca_certificates=b"other")
    await gossip.handle_request(THREE, AskRegions((put_region(THREE), moved)))
    two, three = (region_rows.find_region(volume.state, region) for region in (TWO, THREE))
    assert two is not None
    assert two.addresses == ("h:1",)
    assert three is not None
    await gossip.handle_request(TWO, AskRegions((moved,)))
    two = region_rows.find_region(volume.state, TWO)
    assert two is not None
    assert (two.addresses, two.ca_certificates) == (("elsewhere:1",), b"other")
    await gossip.handle_request(TWO, AskRegions((replace(put_region(THREE), admin_state=RegionAdminState.REMOVED),)))
    three = region_rows.find_region(volume.state, THREE)
    assert three is not None
    assert not three.is_present
    await gossip.handle_request(TWO, AskRegions((replace(put_region(ONE), admin_state=RegionAdminState.REMOVED),)))
    region = region_rows.find_region(volume.state, ONE)
    assert region is not None
    assert region.is_present


@pytest.mark.parametrize(("level", "needed"), [(GeoLevel.LOCAL, 0), (GeoLevel.QUORUM, 1), (GeoLevel.STRONG, 2)])
async def test_a_change_is_acknowledged_when_enough_regions_have_it(level: GeoLevel, needed: int) -> None:
    """Of three regions, local needs one, quorum two and strong all three."""
    volume = group(TWO, THREE)
    volume.do(replace(shown(region_rows.realms(volume.state)[ROOT_REALM]), level=level))
    made = volume.make(b"x")
    done, levels = (
        Done((volume.state.inode(made.number),)),
        WriteQuorum(volume.state, BootClock(), is_alone=lambda: True),
    )
    assert levels.is_far(done) == (needed > 0)
    assert not levels.is_far(Refused(errno.EEXIST))
    for count, region in enumerate((TWO, THREE)):
        if needed:
            realm = region_rows.realms(volume.state)[ROOT_REALM]
            assert levels._is_replicated(realm, LogIndex(volume.state.index), LogIndex(0)) == (count >= needed)
        volume.do(Acked(region, LogIndex(10**6)))
    if needed:
        with trio.fail_after(HANG_S):
            await levels.reached(done)


async def test_a_witness_completes_the_quorum_only_without_segment_data(autojump_clock: MockClock) -> None:
    """With one of two data regions lost, metadata changes succeed, but writes that refer to segments wait."""
    volume = group(TWO)
    volume.do(replace(put_region(THREE), witness=True))
    volume.do(replace(shown(region_rows.realms(volume.state)[ROOT_REALM]), level=GeoLevel.QUORUM))
    made = volume.make(b"x")
    volume.do(Acked(THREE, LogIndex(10**6)))
    done = Done((volume.state.inode(made.number),))
    await WriteQuorum(volume.state, TrioClock(), is_alone=lambda: True).reached(done)
    volume.write(made.number, 0, b"small", inline=True)
    await WriteQuorum(volume.state, TrioClock(), is_alone=lambda: True).reached(done)
    volume.write(made.number, 0, b"large")
    volume.make(b"y")
    with pytest.raises(Unreachable):
        await WriteQuorum(volume.state, TrioClock(), is_alone=lambda: True).reached(done)
    volume.do(Acked(TWO, LogIndex(10**6)))
    await WriteQuorum(volume.state, TrioClock(), is_alone=lambda: True).reached(done)


async def test_already_applied_changes_are_acknowledged_at_once() -> None:
    """This holds even if the other region is far ahead in our log, since the two positions are unrelated."""
    volume = group(TWO)
    record = region_rows.find_region(volume.state, TWO)
    assert record is not None
    region_rows.put_region(volume.state, replace(record, applied=LogIndex(7), acked=LogIndex(10**6)))
    acks: list[object] = []

    class Calls:
        async def request(self, _: RegionId, request: object, __: float) -> tuple[object, bytes]:
            """Record acks; the other region has no new changes."""
            if isinstance(request, AcknowledgeFeed):
                acks.append(request)
                return PeerDone(), b""
            await trio.sleep_forever()
            return None

    parts = (
        cast("Metadata", AloneMetadata(volume)),
        cast("Segments", MemorySegments(volume, MIRROR)),
        cast("SpaceTracker", None),
    )
    source = SourceRegion(
        TWO,
        *parts,
        cast("RegionCalls", Calls()),
        ReplicationProgress(Staleness(0.0)),
        lambda: 0,
        AsyncMock(read=AsyncMock(return_value=None), note=Mock()),
    )
    with trio.move_on_after(0.3):
        await FeedClient(source).run()
    assert acks == [AcknowledgeFeed(LogIndex(7))]
