"""Degraded writes with two data regions and a witness, and the fences that keep a failover from losing them."""

from contextlib import asynccontextmanager

import pytest
import trio
from msgspec.structs import replace

from dwd.geo.core.fences import ConfirmedFences
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import RegionRefused, UpgradeBlocked
from dwd.model.region import GeoLevel
from dwd.statemachine.geo import degraded_writes
from dwd.statemachine.geo.votes import ballot
from dwd.statemachine.schema import group_version, region_rows
from dwd.statemachine.schema.commands import FileData, RaiseVersion, StoreData
from dwd.statemachine.schema.region_commands import CastVote
from dwd.wire.region_messages import FailoverFence, UpdateFailoverFence
from tests.unit.geo.groups import settings_of
from tests.unit.geo.region_world import pulling, running
from tests.unit.statemachine.geo.sites import add_region, create_first_region


@asynccontextmanager
async def _regions(*, is_current=True, level=GeoLevel.QUORUM, allow=True):
    site = create_first_region()
    two = add_region("two", [site])
    sites = site, two, add_region("three", [site, two], witness=True)
    for each in sites if is_current else ():
        each.do(RaiseVersion(NEWEST))
        each.do(group_version.RECORD)
    site.make(b"file")
    async with running(*sites, level=level) as world, pulling(world):
        if allow:
            await _set(world.regions[site.region], allow=True)
        assert await _write(world.regions[site.region], b"old")
        yield world, *world.regions.values()


async def _set(region, *, allow):
    return await settings_of(region.site, region.calls).set_failover("/", fails_over=True, degraded=allow)


async def _write(region, data, offset=0):
    file = FileData(region.site.find(b"file").number, ((offset, len(data), 0),))
    return await region.change(StoreData(region.site.segment(data), (file,)))


def _read(region):
    return region.site.read(region.site.find(b"file").number)


def _is_out_of_sync(observer, region):
    return observer.fail_over.fences.is_out_of_sync(region_rows.find_region(observer.site.state, region.site.region))


async def test_a_region_takes_over_only_when_it_has_the_degraded_writes(autojump_clock):
    async with _regions() as (world, primary, other, witness):
        assert not _is_out_of_sync(witness, other)
        world.lost = {other.site.region}
        with trio.fail_after(12):
            for data in (b"one", b"two", b"new"):
                assert await _write(primary, data)
            assert await primary.make(b"later")
        assert _is_out_of_sync(primary, other)
        assert _is_out_of_sync(witness, other)
        world.lost = {primary.site.region}
        await trio.sleep(30)
        assert not other.holds
        world.lost.clear()
        await trio.sleep(15)
        assert not _is_out_of_sync(primary, other)
        world.lost = {primary.site.region}
        await trio.sleep(20)
        assert other.holds
        assert _read(other) == b"new"
        with trio.fail_after(5):
            assert await _write(other, b"end")


async def test_a_candidate_that_has_the_commands_without_their_data_is_rejected(autojump_clock):
    async with _regions() as (world, primary, other, witness):
        world.lost = {other.site.region}
        assert await _write(primary, b"new", 3)
        assert await primary.make(b"later")
        world.lost = {primary.site.region}
        catchup = WitnessCatchup(other.metadata, other.calls, primary.site.region)
        await catchup.inherit([witness.site.region], include_passable=True)
        await trio.sleep(30)
        assert (_read(other), other.holds) == (b"old???", False)


async def test_writes_stop_waiting_for_a_region_that_votes_but_lags(autojump_clock, monkeypatch):
    async with _regions() as (_, primary, other, _):
        monkeypatch.setattr(other.segments, "write", lambda *_: trio.Event().wait())
        started = trio.current_time()
        assert await _write(primary, b"new")
        assert trio.current_time() - started > 10


async def test_an_isolated_primary_requests_no_fence(autojump_clock):
    async with _regions() as (world, primary, other, witness):
        world.cut = {(region.site.region, primary.site.region) for region in (other, witness)}
        assert not await _write(primary, b"new")
        assert other.holds
        late = await witness.fail_over.fences.handle_request(primary.site.region, UpdateFailoverFence(999, 0))
        assert late == FailoverFence(0, ())


async def test_a_delayed_request_neither_lowers_nor_releases_a_fence(autojump_clock):
    async with _regions() as (_, primary, _, witness):
        for upto, replicated, expected in ((900, 0, 900), (800, 0, 900), (0, 899, 900), (0, 900, 0)):
            request = UpdateFailoverFence(upto, replicated)
            assert (await witness.fail_over.fences.handle_request(primary.site.region, request)).upto == expected
        fences, realm = ConfirmedFences(), replace(primary.realm, voters=(1, 2, 3, 4))
        for voter in (3, 4):
            assert not fences.cover(realm, 5)
            fences.record(realm.id, voter, 5)
        assert (fences.cover(realm, 5), fences.cover(realm, 6)) == (True, False)


async def test_a_candidate_that_lost_acknowledges_again(autojump_clock):
    async with _regions(allow=False) as (_, primary, other, _):
        await other.metadata.perform(CastVote(ballot(other.site.state, other.realm, 2), other.realm.renewed))
        await trio.sleep(20)
        assert await _write(primary, b"new")


async def test_refusing_degraded_writes_keeps_the_fence_for_manual_promotion(autojump_clock):
    async with _regions() as (world, primary, other, _):
        world.lost = {other.site.region}
        assert await _write(primary, b"new")
        assert not (await _set(primary, allow=False)).realm.degraded_writes
        assert not await _write(primary, b"two")
        world.lost = {primary.site.region}
        region_rows.put_realm(other.site.state, replace(other.realm, voters=()))
        settings = settings_of(other.site, other.calls)
        with pytest.raises(RegionRefused, match="nowhere else"):
            await settings.promote("", "", force=False, dry_run=False)
        assert "nowhere else" in (await settings.promote("", "", force=True, dry_run=False)).warning


async def test_a_group_with_an_older_region_uses_no_fences(autojump_clock):
    async with _regions(is_current=False, allow=False) as (world, primary, _, _):
        with pytest.raises(UpgradeBlocked):
            await _set(primary, allow=True)
        await trio.sleep(5)
        assert UpdateFailoverFence not in map(type, world.asked)


async def test_level_strong_has_no_degraded_writes(autojump_clock):
    async with _regions(level=GeoLevel.STRONG, allow=False) as (world, primary, other, _):
        with pytest.raises(RegionRefused, match="level quorum"):
            await _set(primary, allow=True)
        primary.site.do(degraded_writes.setting(primary.site.state, primary.realm, allow=True))
        world.lost = {other.site.region}
        assert not await _write(primary, b"new")
