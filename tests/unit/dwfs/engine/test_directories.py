"""Listings: what the daemon is asked for, and what it need not be."""

from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.inode import Inode
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema.commands import SetAttributes
from dwfs.cache.speculative_apply import LISTED_MAX
from tests.unit.dwfs.engine.conftest import World


async def listed(world: World, fh: int, cookie: int = 0, entries_max: int = 1000) -> list[tuple[bytes, Inode, int]]:
    """What a program reads at a time."""
    taken: list[tuple[bytes, Inode, int]] = []

    def take(name: bytes, inode: Inode, behind: int) -> bool:
        if len(taken) == entries_max:
            return False
        taken.append((name, inode, behind))
        return True

    await world.namespace._directories.feed(fh, cookie, take)
    return taken


async def test_a_directory_that_is_known_whole_is_listed_here(world: World, autojump_clock: object) -> None:
    """As the daemon would, from each cookie on, and without a question; so it goes on when the mount knows less."""
    made = {name: await world.make(name) for name in (b"%d" % i for i in range(40))}
    fh = world.namespace._directories.open(ROOT)
    world.client.is_deaf = True
    here = await listed(world, fh)
    assert {name: inode.number for name, inode, _ in here[2:]} == {name: inode.number for name, inode in made.items()}
    for place in range(2, 42):
        assert await listed(world, fh, here[place][2]) == here[place + 1 :]
    world.client.is_deaf = False
    told, _ = list_directory(world.client.volume.state, ROOT, 0, 100)
    assert [(entry.name, entry.cookie) for entry in told] == [(name, cookie) for name, _, cookie in here[2:]]
    world.namespace._ahead.forget()
    assert [name for name, _, _ in await listed(world, fh, here[20][2])] == [name for name, _, _ in here[21:]]


async def test_a_page_does_not_lack_what_a_lease_had_kept_back(world: World, autojump_clock: object) -> None:
    """The page is read, then the lease ends and its bytes are sent: they are neither dirty here, nor in the page."""
    world.welcome(exclusive=False)
    made = [await world.make(name) for name in (b"a", b"b")]
    for inode in made:
        world.dirty.write(inode.number, 0, b"closed", now=0.0, mtime=1, lease=LeaseId(1))
    fh = world.namespace._directories.open(ROOT)
    first = await listed(world, fh, entries_max=3)
    await world.flusher.send_leased(LeaseId(1))
    assert [inode.size for _, inode, _ in (first[-1], *await listed(world, fh, first[-1][2]))] == [6, 6]


async def test_what_was_shed_since_is_not_shown_as_it_was(world: World, autojump_clock: object) -> None:
    """A program reads half of a directory, then changes a file and looks at very many others, then reads on."""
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
    """A page for each program that lists it is held in memory."""
    for i in range(LISTED_MAX + 1):
        await world.make(b"%d" % i)
        world.client.catch_up()
    assert world.namespace._ahead.listing(ROOT, 0) is None
    await world.namespace.unlink(ROOT, b"7")
    assert world.namespace._ahead.listing(ROOT, 0) is not None


def _others(count: int, like: Inode) -> list[Inode]:
    return [replace(like, number=InodeNumber(1 << 40 | i)) for i in range(count)]
