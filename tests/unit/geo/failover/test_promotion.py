"""`dwd region promote`: its refusals, its dry run, and --force on a partially resynced region."""

import errno
import random
from itertools import count, permutations
from unittest.mock import AsyncMock, patch

import pytest
import trio
from msgspec.structs import replace

from dwd.geo.core import divergence, resync_source
from dwd.geo.core.resync_target import opening
from dwd.geo.regions import admin_state_command
from dwd.model.errors import Overloaded, Refusal, RegionRefused
from dwd.model.ids import EVERY_INODE, ROOT
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState
from dwd.statemachine.geo import partial_resync
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.namespace.queries import list_directory
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Link, Rename, Transfer, Unlink
from dwd.statemachine.schema.outcomes import Refused
from tests.harness.sizes import sampled
from tests.unit.geo.groups import Peers
from tests.unit.statemachine.geo.promotion import record
from tests.unit.statemachine.geo.sites import Site, force_promote, listing_sync, ship, sync, three_sites
from tests.unit.statemachine.volume import DIRECTORY


def _three_regions(level: GeoLevel = GeoLevel.LOCAL) -> tuple[Site, Site, Site]:
    """Return three identical regions. The first is the primary."""
    primary, second, third = three_sites()
    primary.do(replace(shown(record(primary)), level=level))
    for site in (second, third):
        sync(primary, site)
    return primary, second, third


@pytest.mark.parametrize("level", [GeoLevel.LOCAL, GeoLevel.QUORUM, GeoLevel.STRONG])
async def test_promoting_a_lagging_region_warns_or_is_refused_by_level(level: GeoLevel, autojump_clock) -> None:
    """At level Strong, a region can lag if the primary had paused it."""
    primary, behind, ahead = _three_regions(level)
    primary.make(b"acknowledged")
    ship(primary, ahead)
    message = await Peers(behind, ahead).promote()
    if level is GeoLevel.LOCAL:
        assert "region three has more changes from one" in message
    else:
        assert message.startswith("refused: region three has changes from one")
        assert "was not consulted" in await Peers(behind, ahead).promote(force=True)
    assert record(behind).primary == behind.region


async def test_promotion_is_refused_if_another_region_has_taken_over(autojump_clock) -> None:
    """Concurrent promotions usually come from two operators who are unaware of each other."""
    _, second, third = _three_regions()
    assert "was not consulted" in await Peers(third, second).promote()
    assert (await Peers(second, third).promote()).startswith("refused: region three has already taken over the realm")


async def test_a_dry_run_does_not_freeze_the_realm_on_the_primary(autojump_clock) -> None:
    """It gives no warning although a third region is ahead, because the primary would send all changes."""
    primary, second, third = _three_regions(GeoLevel.QUORUM)
    primary.make(b"acknowledged")
    ship(primary, third)
    report = await Peers(second, primary, third).settings.promote("", "", force=False, dry_run=True)
    assert (report.warning, record(primary).is_frozen) == ("", False)


async def test_promotion_during_resync_is_refused_if_the_primary_is_reachable(autojump_clock) -> None:
    """The refused promotion does not freeze the realm on the primary."""
    primary, second, _ = _three_regions()
    listing_sync(primary, second, 1)
    assert "--force takes over anyway; the tree may mix" in await Peers(second, primary).promote()
    assert "primary region one is reachable" in await Peers(second, primary).promote(force=True)
    with patch.object(partial_resync, "all_nodes_are", return_value=False):
        assert "too old" in await Peers(second).promote(force=True)


async def test_an_active_active_realm_is_promoted_during_a_resync(autojump_clock) -> None:
    """It does not count as partially resynced, because its changes are still merged in order."""
    primary, second, _ = _three_regions()
    primary.do(replace(shown(record(primary)), mode=RealmMode.ACTIVE_ACTIVE))
    ship(primary, second)
    listing_sync(primary, second, 1)
    assert "was not consulted" in await Peers(second).promote()
    assert record(second).primary == second.region


def _churn(site: Site, rng: random.Random) -> None:
    """Create, remove, rename and link random files and directories."""
    for _ in range(30):
        inodes = sorted(site.view())
        source_dir, target_dir = rng.choices([inode for inode in inodes if site.inode(inode).is_directory], k=2)
        name, new_name, roll = *rng.choices([b"a", b"b", b"c"], k=2), rng.random()
        if site.state.find_entry(source_dir, name) is not None:
            site.outcome(Rename(source_dir, name, target_dir, new_name) if roll < 0.7 else Unlink(source_dir, name))
        elif roll < 0.2:
            site.outcome(Link(rng.choice(inodes), source_dir, name))
        elif roll < 0.7:
            site.make(name, DIRECTORY, source_dir)
        else:
            site.write(site.make(name, parent=source_dir).number, 0, rng.randbytes(9))


@pytest.mark.parametrize("seed", sampled(range(3), 3))
async def test_forced_promotion_at_any_resync_step_loses_no_inode(seed: int, autojump_clock) -> None:
    """The other regions export their own files, and all regions converge in the end."""
    for steps in count(1):
        (primary, successor, third), rng = _three_regions(), random.Random(seed)
        _churn(primary, rng)
        for region in (successor, third):
            sync(primary, region)
        _churn(primary, rng)
        with patch("dwd.geo.core.resync_target._BATCH_ROWS", 3):
            if listing_sync(primary, successor, steps) or not region_rows.is_copied(successor.state, record(successor)):
                return
        inodes_before = successor.view().keys()
        assert "may mix two points in time" in await Peers(successor, third).promote(force=True)
        assert {region.admin_state for region in region_rows.regions(successor.state)} == {RegionAdminState.ACTIVE}
        successor.check()
        assert _reachable_inodes(successor) == inodes_before
        assert successor.make(b"afterwards")
        for other in (third, primary):
            files = {inode for inode in other.view() if other.inode(inode).is_regular}
            listing_sync(successor, other, 1)
            assert divergence.to_keep(other.state, region_rows.realms(other.state)[ROOT_REALM]) == files
        for region, other in permutations((successor, third, primary), 2):
            sync(region, other)
        assert primary.view() == successor.view() == third.view()


def _reachable_inodes(site: Site) -> set[int]:
    """Walk the tree from the root, because the consistency check does not detect directory cycles."""
    found, waiting = {ROOT}, [ROOT]
    while waiting:
        below = {entry.inode.number for entry in list_directory(site.state, waiting.pop(), 0, 1000)[0]} - found
        found |= below
        waiting += [inode for inode in below if site.inode(inode).is_directory]
    return set(found)


async def test_a_file_linked_as_lost_and_found_is_private_to_its_owner(autojump_clock) -> None:
    """It may have been in a directory that other users could not enter."""
    primary, successor, _ = _three_regions()
    secret = primary.make(b"secret").number
    listing_sync(primary, successor, 3)
    await Peers(successor).promote(force=True)
    entry = successor.state.find_entry(ROOT, b"lost+found-%d" % secret)
    assert entry is not None
    assert successor.inode(entry.number).mode == primary.inode(secret).mode & ~0o077 != primary.inode(secret).mode


@pytest.mark.parametrize("is_promoted", [False, True])
def test_an_in_flight_resync_row_is_refused_by_a_forced_promotion(*, is_promoted: bool) -> None:
    """It is applied neither between the promotion's commands nor after them. A new resync succeeds."""
    primary, successor, _ = _three_regions()
    row = primary.make(b"late")
    listing_sync(primary, successor, 1)
    assert force_promote(successor, [region_rows.realms(successor.state)[ROOT_REALM]], 99 if is_promoted else 0)
    known, upto = region_rows.find_region(successor.state, primary.region), primary.state.volume.changed
    assert known is not None
    begin, late = (
        opening(successor.state, primary.region, resync_source.begin(primary.state)),
        Transfer(primary.region, upto),
    )
    successor.do(replace(admin_state_command(known, RegionAdminState.PAUSED), seen=None))
    assert successor.outcome(begin) == Refused(errno.ESTALE)
    successor.do(replace(admin_state_command(known, RegionAdminState.ACTIVE), seen=None))
    for step in (replace(late, inodes=(row,)), replace(begin, through=EVERY_INODE)):
        assert successor.outcome(step) == Refused(errno.ESTALE)
    assert sync(primary, successor)
    assert (row.number in successor.view()) != is_promoted
    successor.check()


async def test_a_planned_promotion_never_bypasses_the_primary(autojump_clock) -> None:
    _, second, _ = _three_regions()
    settings, before = Peers(second).settings, second.rows()
    for dry_run in (True, False):
        with pytest.raises(RegionRefused, match="cannot hand over its changes: it is lost"):
            await settings.promote("", "", force=False, dry_run=dry_run, planned=True)
    with pytest.raises(Refusal, match="only one"):
        await settings.promote("", "", force=True, dry_run=False, planned=True)
    assert second.rows() == before


@pytest.mark.parametrize("planned", [False, True])
async def test_a_promotion_dials_the_primary_again(planned: bool, autojump_clock) -> None:
    primary, second, _ = _three_regions()
    primary.make(b"last")
    settings = (peers := Peers(second)).settings
    settings.regions.redial = AsyncMock(side_effect=lambda _: setattr(peers, "others", (primary,)) or True)

    async def replicate() -> None:
        await trio.sleep(10)
        ship(primary, second)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(replicate)
        assert not (await settings.promote("", "", force=False, dry_run=False, planned=planned)).warning
        assert second.find(b"last") is not None


async def test_a_primary_that_answers_is_not_bypassed_after_a_lost_request(autojump_clock) -> None:
    _, second, _ = _three_regions()
    settings = Peers(second).settings
    settings.regions.redial = AsyncMock(return_value=True)
    with pytest.raises(Overloaded, match="answers, but did not hand over"):
        await settings.promote("", "", force=False, dry_run=False)
