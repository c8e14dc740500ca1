"""Degraded writes with two data regions and a witness, and the fences that keep a failover from losing them."""

from unittest.mock import Mock

import pytest

from dwd.geo.core.fences import ConfirmedFences
from dwd.geo.failover.witness_catchup import WitnessCatchup
from dwd.geo.replication.feed_client import SourceRegion
from dwd.statemachine.geo import degraded_writes
from dwd.statemachine.geo.votes import ballot
from dwd.statemachine.schema import group_version
from dwd.statemachine.schema.region_commands import CastVote
from dwd.wire.region_messages import FailoverFence, UpdateFailoverFence
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import hang, lose, restore_links, start_regions, watching_requests, without_calls


def _regions(*, level="quorum", allow=True):
    regions = primary, *_ = start_regions("east", "west", "witness", level=level, fails_over=True)
    if allow:
        wait_until(lambda: _set(primary, "allow"), "all regions have reported their version")
    assert primary.make("/file")
    assert primary.write("/file", b"old")
    return regions


def _set(region, choice):
    return region.dwd("geo failover", "/", "on", "--degraded-writes", choice)


def _is_out_of_sync(observer, region):
    return observer.run(observer.geo.fail_over.fences.is_out_of_sync, observer.record_of(region))


def _update_fence(witness, primary, upto, replicated):
    return witness.run(witness.geo.fail_over.fences.handle_request, primary.id, UpdateFailoverFence(upto, replicated))


@simulated
def test_a_region_takes_over_only_when_it_has_the_degraded_writes():
    primary, other, witness = _regions()
    assert not _is_out_of_sync(witness, other)
    lose(other)
    began = now()
    assert all(primary.write("/file", data) for data in (b"one", b"two", b"new"))
    assert primary.make("/later")
    assert now() - began < 12
    assert _is_out_of_sync(primary, other)
    assert _is_out_of_sync(witness, other)
    lose(primary)
    sleep(30)
    assert not other.holds
    restore_links()
    wait_until(lambda: not any(_is_out_of_sync(each, other) for each in (primary, witness)), "the fence is lifted", 30)
    lose(primary)
    wait_until(lambda: other.holds, "the other region is the primary", 30)
    assert other.read("/file") == b"new"
    began = now()
    assert other.write("/file", b"end")
    assert now() - began < 5


@pytest.mark.long
@simulated
def test_a_candidate_that_has_the_commands_without_their_data_is_rejected():
    primary, other, witness = _regions()
    lose(other)
    assert primary.write("/file", b"new", 3)
    assert primary.make("/later")
    lose(primary)
    wait_until(lambda: not other.row_of(witness)["problem"], "the witness is reachable")
    catchup = WitnessCatchup(other.metadata, other.geo.profiles, primary.id)
    other.run(lambda: catchup.inherit([witness.id], include_passable=True))
    sleep(30)
    assert (other.read("/file"), other.holds) == (b"old???", False)


@pytest.mark.long
@simulated
def test_writes_stop_waiting_for_a_region_that_votes_but_lags():
    primary, *_ = _regions()
    SourceRegion.keep = hang
    began = now()
    assert primary.write("/file", b"new")
    assert now() - began > 10


@pytest.mark.long
@simulated
def test_an_isolated_primary_requests_no_fence():
    primary, other, witness = _regions()
    with without_calls((other, primary), (witness, primary)):
        NETWORK.reset(primary.nodes[0].host)  # which ends the pending requests
        assert not primary.write("/file", b"new")
        assert other.holds
        assert _update_fence(witness, primary, 999, 0) == FailoverFence(0, ())


@pytest.mark.long
@simulated
def test_a_delayed_request_neither_lowers_nor_releases_a_fence():
    primary, _, witness = _regions()
    for upto, replicated, expected in ((900, 0, 900), (800, 0, 900), (0, 899, 900), (0, 900, 0)):
        assert _update_fence(witness, primary, upto, replicated).upto == expected


def test_a_fence_counts_once_enough_voters_have_confirmed_it():
    fences, realm = ConfirmedFences(), Mock(id=0, voters=(1, 2, 3, 4))
    for voter in (3, 4):
        assert not fences.cover(realm, 5)
        fences.record(realm.id, voter, 5)
    assert (fences.cover(realm, 5), fences.cover(realm, 6)) == (True, False)


@pytest.mark.long
@simulated
def test_a_candidate_that_lost_acknowledges_again():
    primary, other, _ = _regions(allow=False)
    other.perform(CastVote(other.run(ballot, other.state, other.realm, 2), other.realm.renewed))
    sleep(20)
    assert primary.write("/file", b"new")


@pytest.mark.long
@simulated
def test_refusing_degraded_writes_keeps_the_fence_for_manual_promotion():
    primary, other, _ = _regions()
    lose(other)
    assert primary.write("/file", b"new")
    assert not _set(primary, "refuse")["realm"]["degraded_writes"]
    assert not primary.write("/file", b"two")
    other.alter_realm(voters=())
    lose(primary)
    with pytest.raises(CommandFailed, match="nowhere else"):
        other.dwd("region promote")
    assert "nowhere else" in other.dwd("region promote", "--force")["warning"]


@pytest.mark.long
@simulated
def test_a_group_with_an_older_region_uses_no_fences():
    asked = set()
    group_version.is_recorded = lambda _: False
    primary, *_ = _regions(allow=False)
    with watching_requests(lambda *call: asked.add(type(call[2]))):
        with pytest.raises(CommandFailed, match="upgrade-blocked"):
            _set(primary, "allow")
        sleep(5)
    assert asked
    assert UpdateFailoverFence not in asked


@pytest.mark.long
@simulated
def test_level_strong_has_no_degraded_writes():
    primary, other, _ = _regions(level="strong", allow=False)
    with pytest.raises(CommandFailed, match="level quorum"):
        _set(primary, "allow")
    primary.perform(primary.run(lambda: degraded_writes.setting(primary.state, primary.realm, allow=True)))
    lose(other)
    assert not primary.write("/file", b"new")
