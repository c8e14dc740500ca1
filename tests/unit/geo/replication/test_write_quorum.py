"""What each level does when something is lost: a case for each row of the table in docs/concepts/geo-replication.md."""

import stat
from pathlib import Path
from typing import Final

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.geo.replication import feed_server
from dwd.model.errors import Unreachable
from dwd.model.ids import InodeNumber
from dwd.model.region import ROOT_REALM, GeoLevel, LagTarget, RealmMode
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import PutRealm
from tests.unit.geo.region_world import Region, World, following, pulling, running, three_sites
from tests.unit.statemachine.geo.sites import Site, cursor, enter, found

_DOCUMENT: Final = Path(__file__).parents[4] / "docs/concepts/geo-replication.md"
_LOST: Final = ("another region", "the link to another region", "the primary")


def lines() -> list[tuple[str, ...]]:
    """Of the table."""
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in _DOCUMENT.read_text().splitlines()]
    return [tuple(row) for row in rows if len(row) == 5 and row[1] in _LOST]


def test_every_level_has_its_lines() -> None:
    """For each thing that may be lost."""
    assert [line[:2] for line in lines()] == [(level.word, lost) for level in GeoLevel for lost in _LOST]


@pytest.mark.parametrize(("level", "lost", "changes", "acknowledged"), [line[:4] for line in lines()])
async def test_line(level: str, lost: str, changes: str, acknowledged: str, autojump_clock: MockClock) -> None:
    """A change is acknowledged, or is not, and is somewhere or nowhere when its home is gone."""
    one = found()
    two = enter("two", [one])
    three = enter("three", [one, two])
    sites = one, two, three
    async with running(*sites, level=GeoLevel[level.upper()], voters=()) as world, following(world, *sites):
        home = world.regions[one.region]
        assert await _is_acknowledged(home, b"before")
        if lost == "the primary":
            await _lose_the_home(world, home, (two, three), acknowledged)
            return
        if lost == "another region":
            world.lost.add(three.region)
        else:
            world.part(one.region, three.region)
        assert await _is_acknowledged(home, b"after") == (changes == "continue")
        assert acknowledged == "kept"
        assert one.find(b"before") is not None


@pytest.mark.parametrize(("level", "lost", "reads"), [(*line[:2], line[4]) for line in lines()])
async def test_reads_of_a_line(level: str, lost: str, reads: str, autojump_clock: MockClock) -> None:
    """In every region that is left."""
    async with running(*three_sites(), level=GeoLevel[level.upper()], voters=()) as world, pulling(world):
        one, _, three = world.regions
        assert await world.regions[one].make(b"before")
        await trio.sleep(1)
        if lost == "the link to another region":
            world.part(one, three)
        else:
            world.lost.add(one if lost == "the primary" else three)
        for left in world.regions.keys() - world.lost:
            assert await world.regions[left].read() == {"continue": {b"before"}, "stop": None}[reads]


@pytest.mark.parametrize("level", GeoLevel)
async def test_where_the_leaders_disk_is_enough(level: GeoLevel, autojump_clock: MockClock) -> None:
    """At level eventual; not where the bytes would be refused, nor while the bound of the lag holds changes back."""
    async with running(*three_sites(), level=level, voters=()) as world:
        home, other, _ = world.regions.values()
        async with pulling(world):
            files = [FileData(home.site.make(b"file").number, mtime=1)]
            await trio.sleep(1)
        assert home.levels.is_eventual(files) == (level is GeoLevel.EVENTUAL)
        assert other.site.find(b"file") is not None
        assert not other.levels.is_eventual(files)
        assert not home.levels.is_eventual([*files, FileData(home.site.next_number, mtime=1)])
        home.levels.target = LagTarget(0, is_bound=True)
        for name in (b"unshipped", b"later"):
            home.site.make(name)
        assert not home.levels.is_eventual(files)


async def test_a_level_holds_in_every_region_that_writes(autojump_clock: MockClock) -> None:
    """In an active-active realm, too, where it is not the home."""
    one = found()
    two = enter("two", [one])
    one.do(replace(shown(region_rows.realms(one.state)[ROOT_REALM]), mode=RealmMode.ACTIVE_ACTIVE))
    async with running(one, two, voters=()) as world:
        assert not await _is_acknowledged(world.regions[two.region], b"only here")
        async with following(world, two, one):
            assert await _is_acknowledged(world.regions[two.region], b"in both")


@pytest.mark.parametrize("level", [GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_a_home_that_was_replaced_by_hand_acknowledges_nothing(
    level: GeoLevel, autojump_clock: MockClock
) -> None:
    """The others reach it again before it hears of that: they fetch its changes, and pass them over."""
    async with running(*three_sites(), level=level, voters=()) as world, pulling(world):
        old, new, third = world.regions.values()
        assert await old.make(b"before")
        world.lost.add(old.site.region)
        await new.take_over()
        await trio.sleep(1)
        world.cut |= {(old.site.region, other.site.region) for other in (new, third)}
        world.lost.clear()
        assert not await old.make(b"stray")
        assert cursor(new.site, old.site) > new.realm.forked
        assert new.site.find(b"stray") is None


def _realm_of(home: Region, root: InodeNumber) -> PutRealm:
    """Make a directory a realm of its own."""
    realm = replace(shown(home.realm), id=next_realm(home.site.state), root=root, epoch=1)
    home.site.do(realm)
    return realm


@pytest.mark.parametrize("is_up_to_date", [True, False])
async def test_a_home_that_was_replaced_in_one_directory_goes_on_in_the_rest(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: MockClock, *, is_up_to_date: bool
) -> None:
    """With the third region, which knows the new home; but not while a node of its own is too old to note that."""
    if not is_up_to_date:
        monkeypatch.setattr(feed_server, "all_nodes_are", lambda *_: False)
    async with running(*three_sites(), voters=()) as world:
        old, new, third = world.regions.values()
        taken, below = _realm_of(old, old.site.make(b"d", stat.S_IFDIR | 0o755).number), old.site.next_number
        old.site.do(MakeNode(taken.root, b"below", below, stat.S_IFDIR | 0o755, 0, 0))
        async with pulling(world):
            await trio.sleep(1)
            world.part(old.site.region, new.site.region)
            await new.metadata.perform(replace(taken, home=new.site.region, epoch=2))
            await trio.sleep(1)
            assert region_rows.realms(third.site.state)[taken.id].home == new.site.region
            for stray in (taken, _realm_of(old, below)):
                assert not await old.change(MakeNode(stray.root, b"f", old.site.next_number, stat.S_IFREG, 0, 0))
            assert await old.make(b"beside") == is_up_to_date
            assert third.site.find(b"beside") is not None


async def _lose_the_home(world: World, home: Region, others: tuple[Site, Site], acknowledged: str) -> None:
    """The moment after it has acknowledged something: is that anywhere else?"""
    world.part(home.site.region, others[0].region)
    last = b"last" if await _is_acknowledged(home, b"last") else b"before"
    world.lost.add(home.site.region)
    kept = [site for site in others if site.find(last) is not None]
    assert (acknowledged == "kept") == bool(kept)


async def _is_acknowledged(home: Region, name: bytes) -> bool:
    """Change something as a mount does."""
    done = Done((home.site.make(name),))
    if not home.levels.is_far(done):
        return True
    try:
        with trio.fail_after(60):
            await home.levels.reached(done)
    except Unreachable:
        return False
    return True
