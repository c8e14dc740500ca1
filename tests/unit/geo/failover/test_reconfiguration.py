"""Reconfiguring a realm needs every region's agreement, and an unreachable region blocks no writes (ADR 16)."""

import errno
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from msgspec.structs import replace

from dwd.geo.failover.realm_settings import RealmSettings
from dwd.geo.failover.reconfiguration import RealmReconfigurer
from dwd.geo.replication.frozen_realms import RETRY_REQUEST, when_open
from dwd.model.errors import Overloaded, Unreachable
from dwd.model.ids import ROOT
from dwd.model.region import ROOT_REALM, RealmMode
from dwd.statemachine.geo.realms import NOT_AT_PRIMARY, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import FileData, SetAttributes, StoreData
from dwd.statemachine.schema.outcomes import Refused
from dwd.storage.consensus.leader_term import ANYBODYS, deciding_term
from dwd.wire.region_messages import AskFeed, CloseRealm
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import hang, lose, restore_links, settle, start_regions, watching_requests
from tests.unit.geo.groups import settings_of
from tests.unit.statemachine.geo.sites import ship, synced_sites

_CHANGE = SetAttributes(ROOT, mode=0o700)


def _promoted():
    """Start three regions. All know that the second has been promoted."""
    regions = start_regions("east", "west", "south")
    regions[1].dwd("region promote")
    settle(*regions)
    return regions


def _refusal(region, *command, code="region-refused") -> str:
    with pytest.raises(CommandFailed) as refusal:
        region.dwd(*command or ("geo mode", "/", "active-active"))
    assert refusal.value.code == code
    return str(refusal.value)


def _freeze_for(primary, other):
    return primary.run(primary.geo.realms.close, other.id, CloseRealm(ROOT_REALM, primary.realm.epoch))


@simulated
def test_the_mode_changes_only_when_all_regions_agree():
    """An unreachable or paused region fails the change before the freeze. The realm is unfrozen afterwards."""
    regions = _, primary, third = _promoted()
    assert primary.make("/file")
    before = primary.realm
    lose(third)
    assert "not a directory" in _refusal(primary, "geo mode", "/file", "active-active")
    assert f"region {third.name_in_group}: " in _refusal(primary, code="overloaded")
    primary.dwd("region pause", third.name_in_group)
    began = now()
    assert f"{third.name_in_group} is paused" in _refusal(primary)
    assert (now() - began < 0.1, primary.realm) == (True, before)
    primary.dwd("region resume", third.name_in_group)
    restore_links()
    settle(*regions)
    assert primary.dwd("geo mode", "/", "active-active")["realm"]["mode"] == "active-active"
    settle(*regions)
    assert {(region.realm.mode, region.realm.is_frozen) for region in regions} == {(RealmMode.ACTIVE_ACTIVE, False)}


@pytest.mark.long
@simulated
def test_reconfiguration_detects_a_promotion_in_another_region():
    """The promotion has not been replicated to this region yet."""
    _, primary, third = _promoted()

    def stall(sender, _, request):
        if sender == primary.id and isinstance(request, AskFeed):
            raise Unreachable("replication is stalled")

    with watching_requests(stall):
        sleep(11)  # until the pending feed requests have ended
        third.take_over()
        assert f"{third.name_in_group} has taken it over" in _refusal(primary)
    assert primary.realm.mode is RealmMode.HOME


@pytest.mark.long
@simulated
def test_reconfiguration_waits_for_the_former_primary():
    """That region considers itself the primary until it learns of the promotion."""
    *_, third = _promoted()
    third.take_over()
    assert third.dwd("geo mode", "/", "active-active")["realm"]["mode"] == "active-active"


@pytest.mark.long
@pytest.mark.parametrize("is_interrupted", [False, True])
@simulated
def test_a_failed_reconfiguration_unfreezes_the_realm(is_interrupted):
    """A region is lost during the freeze, or the operator cancels. Handover is refused in the meantime."""
    first, primary, third = _promoted()

    async def change_mode():
        with trio.move_on_after(1 if is_interrupted else 1000) as scope, pytest.raises(Overloaded, match="nothing was"):
            await primary.geo.realms.set("/", "active-active")
        return scope.cancelled_caught

    was_cancelled = in_background(primary.run, change_mode)
    while not primary.realm.is_frozen:
        sleep(0.005)
    lose(third)
    with pytest.raises(Overloaded, match="changing a mode"):
        _freeze_for(primary, first)
    assert was_cancelled() == is_interrupted
    assert (primary.realm.mode, primary.realm.is_frozen) == (RealmMode.HOME, False)


@pytest.mark.long
@simulated
def test_a_frozen_realm_is_not_reconfigured_and_is_promoted_only_by_force_if_its_primary_is_lost():
    """The region that requested the freeze is about to take over, or the primary may have reconfigured the realm."""
    first, primary, _ = _promoted()
    _freeze_for(primary, first)
    assert "the realm is frozen" in _refusal(primary, code="overloaded")
    assert primary.realm.is_frozen
    wait_until(lambda: first.realm.is_frozen, "the freeze is replicated")
    lose(primary)
    assert "froze the realm" in _refusal(first, "region promote")
    first.dwd("region promote", "--force")
    assert (first.realm.primary, first.realm.is_frozen) == (first.id, False)


@pytest.mark.long
@simulated
def test_a_primary_that_stays_busy_is_replaced_by_force():
    """It may stay degraded indefinitely."""
    _, other = start_regions("east", "west")
    RealmSettings.close = AsyncMock(side_effect=Overloaded("not now"))
    assert "--force" in _refusal(other, "region promote", code="overloaded")
    assert "is still busy" in other.dwd("region promote", "--force")["warning"]


async def test_a_freeze_request_fails_if_the_primary_cannot_commit(autojump_clock, monkeypatch):
    """The retry fails in the same way, so the reconfiguration lock was released."""
    primary, other, _ = synced_sites()
    settings = settings_of(primary, Mock())
    monkeypatch.setattr(settings.regions.metadata, "perform", hang)
    for _ in range(2):
        with pytest.raises(Unreachable):
            await settings.close(other.region, CloseRealm(ROOT_REALM, 1))


@pytest.mark.parametrize(("leads", "term"), [(True, 1), (False, ANYBODYS)])
async def test_only_the_leader_ties_a_reconfiguration_to_its_term(term: int, *, leads: bool) -> None:
    """A command that a follower tied to a leader's term would never be sent."""
    reconfigurer = RealmReconfigurer(Mock(), Mock(), Mock(term=1, leads=leads), AsyncMock())
    async with reconfigurer.exclusive():
        assert deciding_term() == term


async def test_a_write_waits_until_the_realm_is_unfrozen(autojump_clock):
    """The wait has a timeout, and is skipped where the write would be refused anyway."""
    primary, other, _ = synced_sites()
    realm = shown(region_rows.realms(primary.state)[ROOT_REALM])
    primary.do(replace(realm, is_frozen=True))
    ship(primary, other)
    assert primary.outcome(_CHANGE) == Refused(errno.EROFS)
    began = autojump_clock.current_time()
    assert await when_open(other.state, _CHANGE, may_forward=True) == NOT_AT_PRIMARY
    assert autojump_clock.current_time() == began
    assert await when_open(primary.state, _CHANGE, may_forward=True) == NOT_AT_PRIMARY
    assert autojump_clock.current_time() - began == pytest.approx(25)
    assert await when_open(primary.state, StoreData(None, (FileData(ROOT),)), may_forward=True) == RETRY_REQUEST

    async def unfreeze_later() -> None:
        await trio.sleep(3)
        primary.do(realm)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(unfreeze_later)
        assert await when_open(primary.state, _CHANGE, may_forward=True) == RETRY_REQUEST
        assert not region_rows.realms(primary.state)[ROOT_REALM].is_frozen
