"""What comes from another region is logged in commands that Raft takes: a longer one ends the daemon (R10)."""

import trio
from trio.testing import MockClock

from dwd.model.limits import INLINE_BYTES_MAX, SEGMENT_RANGES_MAX
from dwd.model.region import GeoLevel
from dwd.namespace.commands import FileData, StoreData, encode_command
from dwd.raft.replication import APPEND_BYTES_MAX
from tests.unit.namespace.sites import Site, enter, found
from tests.unit.services.regions.region_world import pulling, running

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
        vars(world.regions[two.region].metadata)["catch_up"] = lambda: trio.sleep(0.5)  # more answers come meanwhile
        async with pulling(world):
            await trio.sleep(30)
    assert two.state.volume.inline_bytes == one.state.volume.inline_bytes
    assert _longest(two) <= APPEND_BYTES_MAX
