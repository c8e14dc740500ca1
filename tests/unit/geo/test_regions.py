"""What a region believes of others, whom it lets in, and when a change is in enough of them."""

import errno
from typing import cast
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.codec.join_token import JoinToken, TokenKind, encode_token
from dwd.files.space import SpaceTracker
from dwd.geo.core.lag import Staleness
from dwd.geo.gossip import RegionGossip
from dwd.geo.replication.feed_client import FeedClient, SourceRegion
from dwd.geo.replication.progress import ReplicationProgress
from dwd.geo.replication.write_quorum import WriteQuorum
from dwd.host.wall_clock import BootClock
from dwd.metadata.metadata import Metadata
from dwd.model.errors import Refusal, RegionRefused, UnknownRegion, Unreachable
from dwd.model.ids import ROOT, LogIndex, VolumeId
from dwd.model.region import ROOT_REALM, GeoLevel, RegionAdminState, RegionId
from dwd.ports import RegionCalls
from dwd.segments.segments import Segments
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import PutToken, Reap, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.region_commands import Acked, PutRealm, SpendToken
from dwd.wire.admin.protocol import failed
from dwd.wire.peer_messages import PeerDone
from dwd.wire.region_messages import AskRegions, JoinRegion, RegionAccepted, TellAcked
from tests.unit.fixtures.fakes import MemorySegments
from tests.unit.geo.groups import ONE, THREE, TWO, AloneMetadata, about, group, nothing, regions_of
from tests.unit.geo.region_world import TrioClock
from tests.unit.statemachine.volume import MIRROR, Volume


def test_a_token_lets_one_region_in() -> None:
    """The same one as often as it asks, nobody else, and none when it has expired."""
    volume = group()
    volume.do(PutToken(b"t" * 32, volume.now + 10**12))
    volume.do(SpendToken(b"t" * 32, b"two"))
    volume.do(SpendToken(b"t" * 32, b"two"))
    assert volume.outcome(SpendToken(b"t" * 32, b"three")) == Refused(errno.EALREADY)
    assert volume.outcome(SpendToken(b"u" * 32, b"three")) == Refused(errno.ENOENT)


async def test_what_is_said_of_a_region_that_is_none_or_this_one() -> None:
    """The answer is how to list those there are, or what is wrong with the words; never that a program is too old."""
    regions = regions_of(group(TWO))
    with pytest.raises(UnknownRegion, match="known regions: r1, r2") as refused:
        await regions.stand("5", RegionAdminState.PAUSED)
    assert "`dwd region ls`" in failed(refused.value).remedy
    with pytest.raises(Refusal, match="is the local region") as refused_here:
        regions.other("r1")
    with pytest.raises(Refusal, match="not a valid time of day") as refused_time:
        await regions.limit("r2", 1, "25:00", "00:00")
    assert {refused_here.value.code, refused_time.value.code} == {"refused"}


async def test_who_joins_waits_for_what_was_removed(autojump_clock: MockClock) -> None:
    """All that a user sees is gone: that the last of it is being reaped is not his affair."""
    volume = Volume()
    files = [volume.make(name).number for name in (b"a", b"b")]
    token = encode_token(JoinToken(VolumeId(b"o" * 16), b"f" * 32, b"s" * 32, ("h:1",)), TokenKind.REGION)
    asked: list[JoinRegion] = []

    async def ask_to_enter(_: JoinToken, request: JoinRegion) -> RegionAccepted:
        asked.append(request)
        return RegionAccepted(TWO, b"g" * 16, 7, (about(ONE), about(TWO)), (PutRealm(ROOT_REALM, ROOT, ONE, 1),))

    regions = regions_of(volume)
    regions.ask_to_enter = ask_to_enter
    with pytest.raises(RegionRefused, match="2 files and directories"):
        await regions.enter(token, "")

    async def remove() -> None:
        for name in (b"a", b"b"):
            await trio.sleep(0.5)  # it is said a little later than it was done
            volume.do(Unlink(ROOT, name))

    async def reap() -> None:
        for number in files:
            await trio.sleep(8)  # longer than is waited for when nothing goes
            volume.do(Reap((number,)))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(remove)
        with pytest.raises(RegionRefused, match="2 removed files are still open"):
            await regions.enter(token, "")
        assert not asked
        nursery.start_soon(reap)
        assert (await regions.enter(token, "")).id == TWO


def news(volume: Volume) -> RegionGossip:
    """Of the first region."""

    async def visit(_: RegionId) -> None:
        """There is nothing else to ask."""

    return RegionGossip(regions_of(volume), cast("RegionCalls", None), nothing, visit)


async def test_of_itself_a_region_is_believed_and_of_others_what_is_new() -> None:
    """Nobody moves another one, or gives it another authority; that one was removed all come to know."""
    volume = group(TWO)
    told = news(volume)
    moved = replace(about(TWO), addresses=("elsewhere:1",), authority=b"other")
    await told.answer(THREE, AskRegions((about(THREE), moved)))
    two, three = (region_rows.find_region(volume.state, one) for one in (TWO, THREE))
    assert two is not None
    assert two.addresses == ("h:1",)
    assert three is not None
    await told.answer(TWO, AskRegions((moved,)))
    two = region_rows.find_region(volume.state, TWO)
    assert two is not None
    assert (two.addresses, two.authority) == (("elsewhere:1",), b"other")
    await told.answer(TWO, AskRegions((replace(about(THREE), standing=RegionAdminState.REMOVED),)))
    three = region_rows.find_region(volume.state, THREE)
    assert three is not None
    assert not three.is_present
    await told.answer(TWO, AskRegions((replace(about(ONE), standing=RegionAdminState.REMOVED),)))
    one = region_rows.find_region(volume.state, ONE)
    assert one is not None
    assert one.is_present


@pytest.mark.parametrize(("level", "needed"), [(GeoLevel.LOCAL, 0), (GeoLevel.QUORUM, 1), (GeoLevel.STRONG, 2)])
async def test_a_change_is_answered_when_enough_regions_have_it(level: GeoLevel, needed: int) -> None:
    """Of three: here; in one more; in both."""
    volume = group(TWO, THREE)
    volume.do(replace(shown(region_rows.realms(volume.state)[ROOT_REALM]), level=level))
    made = volume.make(b"x")
    done, levels = Done((volume.state.inode(made.number),)), WriteQuorum(volume.state, BootClock())
    assert levels.is_far(done) == (needed > 0)
    assert not levels.is_far(Refused(errno.EEXIST))
    for count, region in enumerate((TWO, THREE)):
        if needed:
            realm = region_rows.realms(volume.state)[ROOT_REALM]
            assert levels._is_kept(realm, LogIndex(volume.state.index), LogIndex(0)) == (count >= needed)
        volume.do(Acked(region, LogIndex(10**6)))
    if needed:
        with trio.fail_after(5):
            await levels.reached(done)


async def test_a_new_home_waits_only_for_what_has_bytes(autojump_clock: MockClock) -> None:
    """One of two regions with data may be lost: names can be changed, and what names bytes waits for it."""
    volume = group(TWO)
    volume.do(replace(about(THREE), witness=True))
    volume.do(replace(shown(region_rows.realms(volume.state)[ROOT_REALM]), level=GeoLevel.QUORUM))
    made = volume.make(b"x")
    volume.do(Acked(THREE, LogIndex(10**6)))
    done = Done((volume.state.inode(made.number),))
    await WriteQuorum(volume.state, TrioClock()).reached(done)
    volume.write(made.number, 0, b"small", inline=True)
    await WriteQuorum(volume.state, TrioClock()).reached(done)
    volume.write(made.number, 0, b"large")
    volume.make(b"y")
    with pytest.raises(Unreachable):
        await WriteQuorum(volume.state, TrioClock()).reached(done)
    volume.do(Acked(TWO, LogIndex(10**6)))
    await WriteQuorum(volume.state, TrioClock()).reached(done)


async def test_what_was_here_before_is_acknowledged_at_once() -> None:
    """Also if the other region has much more of ours: its place in our log says nothing of ours in its."""
    volume = group(TWO)
    record = region_rows.find_region(volume.state, TWO)
    assert record is not None
    region_rows.put_region(volume.state, replace(record, applied=LogIndex(7), acked=LogIndex(10**6)))
    told: list[object] = []

    class Calls:
        async def ask(self, _: RegionId, request: object, __: float) -> tuple[object, bytes]:
            """Nothing is new there."""
            if isinstance(request, TellAcked):
                told.append(request)
                return PeerDone(), b""
            await trio.sleep_forever()
            return None

    parts = (
        cast("Metadata", AloneMetadata(volume)),
        cast("Segments", MemorySegments(volume, MIRROR)),
        cast("SpaceTracker", None),
    )
    way = SourceRegion(
        TWO,
        *parts,
        cast("RegionCalls", Calls()),
        ReplicationProgress(Staleness(0.0)),
        lambda: 0,
        AsyncMock(read=AsyncMock(return_value=None), note=Mock()),
    )
    with trio.move_on_after(0.3):
        await FeedClient(way).run()
    assert told == [TellAcked(LogIndex(7))]
