"""What `dwd region promote` refuses, what its dry run foresees, and what --force makes of a mixture."""

import errno
import random
from itertools import count, permutations
from unittest.mock import patch

import pytest
from msgspec.structs import replace

from dwd.geo.core import divergence, resync_source
from dwd.geo.core.resync_target import opening
from dwd.geo.regions import standing_so
from dwd.model.errors import RegionRefused
from dwd.model.ids import EVERY_INODE, ROOT
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState
from dwd.statemachine.geo import partial_resync
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Link, Rename, Transfer, Unlink
from dwd.statemachine.schema.outcomes import Refused
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import Region, World, three_sites
from tests.unit.statemachine.geo.sites import Site, listing_sync, ship, sync, take_mixtures
from tests.unit.statemachine.volume import DIRECTORY

pytestmark = pytest.mark.usefixtures("autojump_clock")


def _three(level: GeoLevel = GeoLevel.LOCAL) -> tuple[Region, Region, Region]:
    """All alike; the first is the home."""
    world = World()
    home, second, third = map(world.add, three_sites())
    home.site.do(replace(shown(home.realm), level=level))
    for one in (second, third):
        sync(home.site, one.site)
    return home, second, third


async def _promote(region: Region, *, force: bool = False) -> str:
    """Its warning or refusal, which a dry run has foreseen without a trace."""
    settings, said = settings_of(region.site, region.calls), list[str]()
    for dry_run in (True, False):
        before = [one.site.rows() for one in region.world.regions.values()]
        try:
            said.append((await settings.promote("", "", force=force, dry_run=dry_run)).warning)
        except RegionRefused as refusal:
            said.append(f"refused: {refusal}")
        if dry_run or said[-1].startswith("refused"):
            assert [one.site.rows() for one in region.world.regions.values()] == before
    assert said[0] == said[1]
    return said[1]


@pytest.mark.parametrize("level", [GeoLevel.LOCAL, GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_another_region_has_more(level: GeoLevel) -> None:
    """At level Strong that is so if this one was paused at the home."""
    home, behind, ahead = _three(level)
    home.site.make(b"acknowledged")
    ship(home.site, ahead.site)
    home.world.lost = {home.site.region}
    said = await _promote(behind)
    if level is GeoLevel.LOCAL:
        assert "region three has more changes from one" in said
    else:
        assert said.startswith("refused: region three has changes from one")
        assert "was not consulted" in await _promote(behind, force=True)
    assert behind.realm.home == behind.site.region


async def test_another_region_has_taken_over() -> None:
    """Most promotions at once are two operators who do not know of each other."""
    home, second, third = _three()
    home.world.lost = {home.site.region}
    assert "was not consulted" in await _promote(third)
    assert (await _promote(second)).startswith("refused: region three has already taken over the realm")


async def test_a_dry_run_closes_no_home() -> None:
    """And has nothing to warn of, though another region has more: all of it would come."""
    home, second, third = _three(GeoLevel.QUORUM)
    home.site.make(b"acknowledged")
    ship(home.site, third.site)
    report = await settings_of(second.site, second.calls).promote("", "", force=False, dry_run=True)
    assert (report.warning, home.realm.closed) == ("", False)


async def test_a_mixture_is_not_taken_from_a_home_that_is_there() -> None:
    """Nor is that closed for nothing."""
    home, second, _ = _three()
    listing_sync(home.site, second.site, 1)
    assert "--force takes over anyway; the tree may mix" in await _promote(second)
    assert "primary region one is reachable" in await _promote(second, force=True)
    home.world.lost = {home.site.region}
    with patch.object(partial_resync, "all_nodes_are", return_value=False):
        assert "too old" in await _promote(second, force=True)


async def test_what_all_write_is_no_mixture_while_other_rows_come() -> None:
    """Its changes go on finding their places."""
    home, second, _ = _three()
    home.site.do(replace(shown(home.realm), mode=RealmMode.ACTIVE_ACTIVE))
    ship(home.site, second.site)
    listing_sync(home.site, second.site, 1)
    home.world.lost = {home.site.region}
    assert "was not consulted" in await _promote(second)
    assert second.realm.home == second.site.region


def _churn(site: Site, draw: random.Random) -> None:
    """Files and directories come, go, move, and get more names."""
    for _ in range(30):
        every = sorted(site.view())
        here, there = draw.choices([one for one in every if site.inode(one).is_directory], k=2)
        name, other, free = *draw.choices([b"a", b"b", b"c"], k=2), draw.random()
        if site.state.find_entry(here, name) is not None:
            site.outcome(Rename(here, name, there, other) if free < 0.7 else Unlink(here, name))
        elif free < 0.2:
            site.outcome(Link(draw.choice(every), here, name))
        elif free < 0.7:
            site.make(name, DIRECTORY, here)
        else:
            site.write(site.make(name, parent=here).number, 0, draw.randbytes(9))


@pytest.mark.parametrize("seed", range(3))
async def test_the_home_burns_during_a_whole_sync(seed: int) -> None:
    """At any step of it. No inode goes; what the others had is theirs to keep; and in the end all are alike."""
    for steps in count(1):
        (home, heir, third), draw = _three(), random.Random(seed)
        _churn(home.site, draw)
        for one in (heir, third):
            sync(home.site, one.site)
        _churn(home.site, draw)
        with patch("dwd.geo.core.resync_target._LOGGED_AT_ONCE", 3):
            if listing_sync(home.site, heir.site, steps) or not region_rows.is_copied(heir.site.state, heir.realm):
                return
        home.world.lost, had = {home.site.region}, heir.site.view().keys()
        assert "may mix two points in time" in await _promote(heir, force=True)
        assert {one.standing for one in region_rows.regions(heir.site.state)} == {RegionAdminState.ACTIVE}
        heir.site.check()
        assert _reached(heir.site) == had
        assert await heir.make(b"afterwards")
        for other in (third, home):
            files = {one for one in other.site.view() if other.site.inode(one).is_regular}
            listing_sync(heir.site, other.site, 1)
            assert divergence.to_keep(other.site.state, region_rows.realms(other.site.state)[ROOT_REALM]) == files
        for one, other in permutations((heir, third, home), 2):
            sync(one.site, other.site)
        assert home.site.view() == heir.site.view() == third.site.view()


def _reached(site: Site) -> set[int]:
    """From the root: a survey finds no directories that lie in each other."""
    found, waiting = {ROOT}, [ROOT]
    while waiting:
        below = {one.inode.number for one in list_directory(site.state, waiting.pop(), 0, 1000)[0]} - found
        found |= below
        waiting += [one for one in below if site.inode(one).is_directory]
    return set(found)


async def test_what_has_no_name_is_its_owners_alone() -> None:
    """It may have been in a directory that nobody else could enter."""
    home, heir, _ = _three()
    secret = home.site.make(b"secret").number
    listing_sync(home.site, heir.site, 3)
    home.world.lost = {home.site.region}
    await _promote(heir, force=True)
    entry = heir.site.state.find_entry(ROOT, b"lost+found-%d" % secret)
    assert entry is not None
    assert heir.site.inode(entry.number).mode == home.site.inode(secret).mode & ~0o077 != home.site.inode(secret).mode


@pytest.mark.parametrize("is_taken", [False, True])
def test_a_row_that_was_on_its_way(*, is_taken: bool) -> None:
    """It lands neither between the commands of a forced promotion nor behind them; a new sync goes through."""
    home, heir, _ = (one.site for one in _three())
    row = home.make(b"late")
    listing_sync(home, heir, 1)
    assert take_mixtures(heir, [region_rows.realms(heir.state)[ROOT_REALM]], 99 if is_taken else 0)
    record, upto = region_rows.find_region(heir.state, home.region), home.state.volume.changed
    assert record is not None
    begin, late = opening(heir.state, home.region, resync_source.begin(home.state)), Transfer(home.region, upto)
    heir.do(replace(standing_so(record, RegionAdminState.PAUSED), seen=None))
    assert heir.outcome(begin) == Refused(errno.ESTALE)
    heir.do(replace(standing_so(record, RegionAdminState.ACTIVE), seen=None))
    for step in (replace(late, inodes=(row,)), replace(begin, through=EVERY_INODE)):
        assert heir.outcome(step) == Refused(errno.ESTALE)
    assert sync(home, heir)
    assert (row.number in heir.view()) != is_taken
    heir.check()
