"""What comes from another region is logged in commands that Raft takes: a longer one ends the daemon (R10)."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.region import GeoLevel
from dwd.raft.replication import APPEND_BYTES_MAX
from dwd.statemachine.schema.commands import FileData, StoreData, encode_command
from dwd.wire.region_messages import FetchSegment, SegmentBytes
from tests.unit.geo.region_world import pulling, running
from tests.unit.statemachine.geo.sites import Site, cursor, enter, found

_FAR = 1 << 33  # offsets from here on take nine bytes


def _longest(site: Site) -> int:
    return max(len(encode_command(command)) for command in site.log)


def _unwatched(*sites: Site) -> None:
    for site in sites:
        vars(site)["keep"] = lambda *_: None  # it would read all files behind each command


async def test_many_small_pieces_count(autojump_clock: MockClock) -> None:
    """A program has written a few bytes here and there, while the other region was away."""
    one = found()
    two = enter("two", [one])
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world:
        _unwatched(one, two)
        size = INLINE_BYTES_MAX // SEGMENT_RANGES_MAX
        pieces = tuple((_FAR + 2 * size * at, bytes(size)) for at in range(SEGMENT_RANGES_MAX))
        for name in range(19):
            one.do(StoreData(None, (FileData(one.make(b"%d" % name).number, (), pieces),)))
        vars(world.regions[two.region].metadata)["catch_up"] = partial(trio.sleep, 0.5)  # more answers come
        async with pulling(world):
            await trio.sleep(30)
    assert two.state.volume.inline_bytes == one.state.volume.inline_bytes
    assert _longest(two) <= APPEND_BYTES_MAX


async def test_bytes_that_are_lacking_count(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each part of a segment that the home cannot give any more makes two more ranges of its command."""
    lacking = tuple((2 * at, 1) for at in range(256))
    one = found()
    two = enter("two", [one])
    async with running(one, two, level=GeoLevel.LOCAL, voters=()) as world:
        _unwatched(one, two)
        number, home = one.make(b"file").number, world.regions[one.region]
        for at in range(200):
            one.write(number, _FAR + 512 * at, bytes(512))

        async def segment(request: FetchSegment) -> tuple[SegmentBytes, bytes]:
            await trio.sleep(1 if request.index == first else 0)  # so all are logged at once
            return SegmentBytes(0, lacking), bytes(512)

        first = len(one.log) - 199
        monkeypatch.setattr(home.feeding, "segment", segment)
        async with pulling(world):
            await trio.sleep(3)
    assert cursor(two, one) >= first + 199
    assert _longest(two) <= APPEND_BYTES_MAX


async def test_what_a_witness_hands_on_grows(autojump_clock: MockClock) -> None:
    """The place of bytes that are missing takes more room than one in a segment."""
    one = found()
    two = enter("two", [one])
    witness = enter("three", [one, two], witness=True)
    async with running(one, two, witness, level=GeoLevel.LOCAL, voters=()) as world:
        _unwatched(one, two, witness)
        ranges = tuple((_FAR + 2 * at, 1, at) for at in range(SEGMENT_RANGES_MAX))
        for name in range(13):
            one.do(StoreData(one.segment(bytes(len(ranges))), (FileData(one.make(b"%d" % name).number, ranges),)))
        one.make(b"last")
        world.lost = {two.region}
        async with pulling(world):
            await trio.sleep(1)
        world.lost = {one.region}
        heir = world.regions[two.region]
        await WitnessCatchup(heir.metadata, heir.calls, one.region).inherit([witness.region], passing=True)
    assert two.find(b"last") is not None
    assert _longest(two) <= APPEND_BYTES_MAX
