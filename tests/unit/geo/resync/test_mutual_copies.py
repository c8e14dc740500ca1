"""Primaries of active-active realms that all need a copy from each other take turns (ADR 16)."""

import stat
from contextlib import suppress
from itertools import count, permutations
from typing import Final
from unittest.mock import AsyncMock

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.resync.client import ResyncClient
from dwd.model.errors import NamespaceRefusal
from dwd.model.ids import ROOT, InodeNumber
from dwd.model.region import RealmMode
from dwd.statemachine.geo import merge, primary_change, realms
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import MakeNode
from dwd.statemachine.schema.region_commands import DeferCopy, PutRealm, ScheduleCopy
from tests.cluster.simulated import is_clean
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import lose, restore_links, settle, start_regions
from tests.unit.geo.feed_ends import FeedEnd
from tests.unit.statemachine.geo.sites import Site, cursor, ship, sync, three_sites
from tests.unit.statemachine.volume import DIRECTORY, FILE

_COPIES_S_MAX: Final = 120


async def _primaries() -> tuple[tuple[Site, ...], list[InodeNumber]]:
    """Return three regions, and for each one the active-active directory whose primary it is."""
    sites = first, *_ = three_sites()
    directories = [first.make(site.name.encode(), DIRECTORY).number for site in sites]
    for origin, target in permutations(sites, 2):
        sync(origin, target)
    for directory in directories:
        first.do(PutRealm(realms.next_realm(first.state), directory, first.region, 1, RealmMode.ACTIVE_ACTIVE))
    for site, directory in zip(sites[1:], directories[1:], strict=True):
        ship(first, site)
        realm = region_rows.realms(site.state)[site.inode(directory).realm]
        site.do(replace(realms.shown(realm), primary=site.region, epoch=2))
    for origin, target in permutations(sites, 2):
        await FeedEnd(target, FeedEnd(origin)).pull(1)
    return sites, directories


def _listings(state, directory=ROOT) -> list:
    """Return the name and the replicated attributes of everything below a directory."""
    found = []
    for entry in sorted(list_directory(state, directory, 0, 10_000)[0], key=lambda entry: entry.name):
        found.append((entry.name, replace(entry.inode, changed=0, content=0)))
        found += _listings(state, entry.inode.number) if entry.inode.is_directory else []
    return found


def _make_files(site: Site, directories: list[InodeNumber]) -> None:
    for directory in directories:
        site.outcome(MakeNode(directory, site.name.encode(), site.next_number, FILE, 0, 0))


@pytest.mark.parametrize(
    "pairs",
    [
        pytest.param([(0, 1), (1, 0)], marks=pytest.mark.long),
        pytest.param([(0, 1), (1, 2), (2, 0)], marks=pytest.mark.long),
        list(permutations(range(3), 2)),
    ],
)
@simulated
def test_all_mutual_copies_complete(pairs):
    """Each region has changes that no other has when its copy is due, and users keep writing."""
    regions, written, numbers = start_regions("east", "west", "south"), set(), count()
    for region in regions:
        assert regions[0].make(f"/{region}", stat.S_IFDIR)
        regions[0].dwd("geo mode", f"/{region}", "active-active")
    settle(*regions)
    for region in regions[1:]:
        region.dwd("region promote", "--path", f"/{region}")
    settle(*regions)

    def write(region) -> int:
        """Create a file that contains its own path wherever the region accepts it, and return their number."""
        before = len(written)
        for path in (f"/{directory}/{next(numbers)}" for directory in regions):
            with suppress(NamespaceRefusal):
                region.begin_make(path)
                region.write_inline(path, path[-4:].encode())
                written.add(path)
        return len(written) - before

    lose(*regions)
    assert [write(region) for region in regions] == [3, 3, 3]
    for target, source in pairs:
        regions[target].perform(ScheduleCopy(regions[source].id))
    restore_links()
    deadline = now() + _COPIES_S_MAX
    while any(region.run(merge.copied_from, region.state) for region in regions):
        assert now() < deadline
        for region in regions:
            write(region)
            sleep(0.7)
    settle(*regions)
    assert [write(region) for region in regions] == [3, 3, 3]
    settle(*regions)
    for region in regions:
        assert all(region.read(path) == path[-4:].encode() for path in written)
        assert is_clean(region)
    first, *others = (region.run(_listings, region.state) for region in regions)
    assert (others, len(first)) == ([first, first], len(written) + len(regions))


async def test_skipped_changes_are_not_acknowledged(autojump_clock: MockClock) -> None:
    """An ack would count toward a quorum."""
    (site, primary, third), directories = await _primaries()
    site.do(ScheduleCopy(primary.region))
    site.do(DeferCopy(primary.region, is_deferred=True))
    before = cursor(site, third)
    _make_files(third, directories)
    await FeedEnd(site, FeedEnd(third)).pull(5)
    record = region_rows.find_region(third.state, site.region)
    assert record is not None
    assert record.acked <= before < cursor(site, third)


async def test_a_waiting_resync_ends_when_a_full_copy_is_scheduled(autojump_clock: MockClock) -> None:
    """A third region may schedule the copy while the resync waits for that region's changes."""
    (site, primary, third), directories = await _primaries()
    _make_files(third, directories)
    await FeedEnd(primary, FeedEnd(third)).pull(5)
    _make_files(primary, directories)
    source = FeedEnd(site, FeedEnd(primary)).source(primary.region)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(ResyncClient(source, AsyncMock(), AsyncMock(return_value=None)).run)
        await trio.sleep(5)
        assert nursery.child_tasks
        primary_change.copy_all(site.state, primary.region)
        await trio.sleep(10)
        assert not nursery.child_tasks
