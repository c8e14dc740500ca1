"""Directory listings: which need the daemon, and which are served from the cache."""

from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema.commands import SetAttributes
from dwfs.cache.speculative_apply import LISTED_MAX
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.kernel import listed


async def test_a_fully_cached_directory_is_listed_locally(world: World, autojump_clock: object) -> None:
    """It matches the daemon's listing from every cookie, and continues correctly after the cache is dropped."""
    made = {name: await world.make(name) for name in (b"%d" % i for i in range(40))}
    fh = world.namespace._directories.open(ROOT)
    world.client.forbids_readdir = True
    local = await listed(world, fh)
    assert {name: inode.number for name, inode, _ in local[2:]} == {name: inode.number for name, inode in made.items()}
    for position in range(2, 42):
        assert await listed(world, fh, local[position][2]) == local[position + 1 :]
    world.client.forbids_readdir = False
    expected, _ = list_directory(world.client.volume.state, ROOT, 0, 100)
    assert [(entry.name, entry.cookie) for entry in expected] == [(name, cookie) for name, _, cookie in local[2:]]
    world.namespace._writeback.forget()
    assert [name for name, _, _ in await listed(world, fh, local[20][2])] == [name for name, _, _ in local[21:]]


async def test_a_page_includes_data_that_was_buffered_under_a_lease(world: World, autojump_clock: object) -> None:
    """The data is flushed after the page was read, so it is neither dirty here nor reflected in the page."""
    world.welcome(exclusive=False)
    made = [await world.make(name) for name in (b"a", b"b")]
    for inode in made:
        world.dirty.write(inode.number, 0, b"closed", now=0.0, mtime=1)[0].lease = LeaseId(1)
    fh = world.namespace._directories.open(ROOT)
    first = await listed(world, fh, entries_max=3)
    await world.flusher.drain()
    assert [inode.size for _, inode, _ in (first[-1], *await listed(world, fh, first[-1][2]))] == [6, 6]


async def test_a_listing_does_not_show_a_stale_version_of_an_evicted_inode(
    world: World, autojump_clock: object
) -> None:
    """A program reads half of a directory, changes a file, stats many others, and then reads on."""
    for i in range(20):
        await world.make(b"%d" % i)
    fh = world.namespace._directories.open(ROOT)
    first = await listed(world, fh, entries_max=5)
    rest = await listed(world, fh, first[-1][2])
    changed = rest[-1][1].number
    await world.namespace.set_attributes(SetAttributes(changed, mode=0o600))
    world.client.catch_up()
    cache = world.inodes.cache
    cache.put_all(_others(cache._inodes_max, rest[0][1]))
    assert cache.get(changed) is None
    again = await listed(world, fh, first[-1][2])
    assert [name for name, _, _ in again] == [name for name, _, _ in rest]
    assert again[-1][1].mode & 0o777 == 0o600


async def test_a_directory_that_is_too_large_is_read_in_pages(world: World, autojump_clock: object) -> None:
    """Each program that lists the directory holds one page in memory."""
    for i in range(LISTED_MAX + 1):
        await world.make(b"%d" % i)
        world.client.catch_up()
    assert world.namespace._writeback.listing(ROOT, 0) is None
    await world.namespace.unlink(ROOT, b"7")
    assert world.namespace._writeback.listing(ROOT, 0) is not None


def _others(count: int, like: Inode) -> list[Inode]:
    return [replace(like, number=InodeNumber(1 << 40 | i)) for i in range(count)]
