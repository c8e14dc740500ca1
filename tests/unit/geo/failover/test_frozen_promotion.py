"""A promotion never leaves regions with different realms after the primary split an active-active realm (ADR 16)."""

import pytest
from msgspec.structs import replace

from dwd.model.cluster_version import NEWEST
from dwd.model.errors import RegionRefused
from dwd.model.region import GeoLevel, RealmMode, RegionAdminState
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import RaiseVersion
from dwd.statemachine.schema.region_commands import PutRealm
from tests.unit.geo.groups import Peers, set_admin_state
from tests.unit.statemachine.geo.promotion import record
from tests.unit.statemachine.geo.sites import Site, listing_sync, ship, sync, three_sites
from tests.unit.statemachine.volume import DIRECTORY


def _regions(mode: RealmMode = RealmMode.ACTIVE_ACTIVE) -> tuple[Site, Site, Site]:
    """Return three identical regions. The root realm has this mode, and /other is a single-primary realm."""
    primary, second, third = three_sites()
    primary.make(b"d", DIRECTORY)
    other = primary.make(b"other", DIRECTORY).number
    primary.do(PutRealm(next_realm(primary.state), other, primary.region, 1))
    for region in (second, third):
        sync(primary, region)
    _update(primary, second, third, mode=mode)
    return primary, second, third


def _update(primary: Site, *others: Site, **settings: object) -> None:
    primary.do(replace(shown(record(primary)), **settings))
    for region in others:
        ship(primary, region)


def _split_and_lost(mode: RealmMode = RealmMode.ACTIVE_ACTIVE) -> tuple[Site, Site, Site]:
    """The primary freezes the root realm, splits /d off, and is lost before it replicates the split."""
    primary, second, third = _regions(mode)
    _update(primary, second, third, is_frozen=True)
    directory = primary.find(b"d")
    assert directory is not None
    primary.do(PutRealm(next_realm(primary.state), directory.number, primary.region, 1))
    _update(primary, is_frozen=False)
    return primary, second, third


async def _refusal(site: Site, *others: Site, force: bool = True) -> str:
    message = await Peers(site, *others).promote(force=force)
    assert message.startswith("refused")
    return message


def _realms(region: Site) -> list[tuple[int, int, int, bool]]:
    known = region_rows.realms(region.state).values()
    return [(realm.id, realm.root, realm.primary, realm.is_frozen) for realm in known if realm.root]


def _remove(lost: Site, *sites: Site) -> None:
    for site in sites:
        set_admin_state(site, lost, RegionAdminState.REMOVED)


@pytest.mark.parametrize("force", [False, True])
async def test_a_frozen_active_active_realm_is_not_taken_from_a_primary_that_may_return(*, force: bool) -> None:
    """The other realms can still be promoted, as the error says."""
    _, second, third = _split_and_lost()
    assert "`dwd region remove --force one`" in await _refusal(second, third, force=force)
    await Peers(second, third).promote("/other", force=True)
    assert [primary for _, _, primary, _ in _realms(second)] == [1, 2]


async def test_the_realm_is_promoted_once_all_regions_have_removed_the_primary() -> None:
    """Until then, a third region could still get the split."""
    primary, second, third = _split_and_lost()
    _remove(primary, third)
    assert "region two has not learned that one was removed" in await _refusal(third, second)
    _remove(primary, second)
    await Peers(third, second).promote(force=True)
    assert third.make(b"writable")


async def test_only_the_region_that_has_the_split_is_promoted() -> None:
    """The realm is still frozen there too."""
    primary, second, third = _split_and_lost()
    ship(primary, third, 1)
    _remove(primary, second, third)
    assert "region three has more changes from one: promote that region" in await _refusal(second, third)
    await Peers(third, second).promote(force=True)
    assert [(primary, closed) for _, _, primary, closed in _realms(third)] == 3 * [(3, False)]


async def test_an_unreachable_third_region_must_be_removed() -> None:
    """It may have the split."""
    primary, second, third = _split_and_lost()
    _remove(primary, second)
    assert "`dwd region remove --force three`" in await _refusal(second)
    _remove(third, second)
    await Peers(second).promote(force=True)
    assert second.make(b"writable")


async def test_a_frozen_single_primary_realm_is_promoted_by_force() -> None:
    """Its split is an ordinary divergent change."""
    regions = primary, second, third = _split_and_lost(RealmMode.HOME)
    ship(primary, third)
    await Peers(second, third).promote(force=True)
    for other in (primary, third):
        ship(second, other)
        sync(second, other)
    assert [_realms(region) for region in regions] == 3 * [_realms(second)]
    assert len(_realms(second)) == 2


async def test_a_formerly_active_active_realm_with_failover_is_not_split() -> None:
    """An election does not wait for the freeze to end."""
    primary, second, third = _regions()
    voters = (primary.region, second.region, third.region)
    _update(primary, second, third, mode=RealmMode.HOME, level=GeoLevel.QUORUM, voters=voters)
    before = primary.rows()
    with pytest.raises(RegionRefused, match="dwd geo failover PATH off"):
        await Peers(primary, second, third).settings.set("/d", level="strong")
    assert primary.rows() == before


async def test_an_active_active_realm_that_another_region_took_over_is_not_promoted() -> None:
    """Two promotions can leave a nested realm without a primary."""
    primary, second, third = _regions()
    await Peers(third, second).promote("/")
    assert "refused: region three has already taken over" in await Peers(second, third).promote("/")
    assert record(second).primary == primary.region


async def test_a_forced_promotion_warns_of_the_realms_that_it_dissolves() -> None:
    """The resync that announced /d as a realm did not finish."""
    primary, second, third = _regions(RealmMode.HOME)
    second.do(RaiseVersion(NEWEST))
    await Peers(primary, second, third).settings.set("/d", level="quorum")
    listing_sync(primary, second, 1)
    *kept, (dissolved, *_) = _realms(second)
    warning = await Peers(second, third).promote(force=True)
    assert warning.count("nested realm") == 1
    assert f"nested realm {dissolved} is incomplete" in warning
    assert [realm[0] for realm in _realms(second)] == [realm[0] for realm in kept]
