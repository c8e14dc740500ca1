"""Replicated changes are logged in commands within Raft's size limit. A larger command stops the daemon."""

from functools import partial

import pytest
import trio
from trio.testing import MockClock

from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.raft.replication import APPEND_BYTES_MAX
from dwd.statemachine.schema.commands import FileData, StoreData, encode_command
from dwd.wire.region_messages import FetchSegment, SegmentBytes
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.statemachine.geo.sites import Site, add_region, catch_up_after_joining, create_first_region, cursor

_LARGE_OFFSET = 1 << 33  # offsets from here on take nine bytes


def _max_command_bytes(site: Site) -> int:
    return max(len(encode_command(command)) for command in site.log)


def _disable_history(*sites: Site) -> None:
    for site in sites:
        vars(site)["keep"] = lambda *_: None  # it would read every file after each command


async def test_many_small_inline_writes_stay_within_the_command_size_limit(autojump_clock: MockClock) -> None:
    """An application made many small scattered writes while the other region was offline."""
    site = create_first_region()
    two = add_region("two", [site])
    catch_up_after_joining(site, two)
    end = FeedEnd(two, FeedEnd(site))
    _disable_history(site, two)
    size = INLINE_BYTES_MAX // SEGMENT_RANGES_MAX
    pieces = tuple((_LARGE_OFFSET + 2 * size * at, bytes(size)) for at in range(SEGMENT_RANGES_MAX))
    for name in range(19):
        site.do(StoreData(None, (FileData(site.make(b"%d" % name).number, (), pieces),)))
    vars(end.metadata)["catch_up"] = partial(trio.sleep, 0.5)  # lets more replies accumulate
    await end.pull(30)
    assert two.state.volume.inline_bytes == site.state.volume.inline_bytes
    assert _max_command_bytes(two) <= APPEND_BYTES_MAX


async def test_missing_ranges_count_toward_the_command_size_limit(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each part of a segment that the primary can no longer supply adds two ranges to its command."""
    lacking = tuple((2 * at, 1) for at in range(256))
    site = create_first_region()
    two = add_region("two", [site])
    catch_up_after_joining(site, two)
    end = FeedEnd(two, FeedEnd(site))
    _disable_history(site, two)
    number, primary = site.make(b"file").number, end.sources[0]
    for at in range(200):
        site.write(number, _LARGE_OFFSET + 512 * at, bytes(512))

    async def segment(request: FetchSegment) -> tuple[SegmentBytes, bytes]:
        await trio.sleep(1 if request.index == first else 0)  # so all are logged at once
        return SegmentBytes(0, lacking), bytes(512)

    first = len(site.log) - 199
    monkeypatch.setattr(primary.feed_source, "segment", segment)
    await end.pull(3)
    assert cursor(two, site) >= first + 199
    assert _max_command_bytes(two) <= APPEND_BYTES_MAX


async def test_catch_up_from_a_witness_stays_within_the_command_size_limit(autojump_clock: MockClock) -> None:
    """A range that is marked missing takes more bytes to encode than an offset in a segment."""
    site = create_first_region()
    two = add_region("two", [site])
    witness = add_region("three", [site, two], witness=True)
    for other in (two, witness):
        catch_up_after_joining(site, other)
    _disable_history(site, two, witness)
    ranges = tuple((_LARGE_OFFSET + 2 * at, 1, at) for at in range(SEGMENT_RANGES_MAX))
    for name in range(13):
        site.do(StoreData(site.segment(bytes(len(ranges))), (FileData(site.make(b"%d" % name).number, ranges),)))
    site.make(b"last")
    await FeedEnd(witness, FeedEnd(site)).pull(1)
    successor = FeedEnd(two, FeedEnd(witness))
    await WitnessCatchup(successor.metadata, successor, site.region).inherit([witness.region], include_passable=True)
    assert two.find(b"last") is not None
    assert _max_command_bytes(two) <= APPEND_BYTES_MAX
