"""Reads at level Strong."""

import random
import stat
from itertools import count
from unittest.mock import patch

import pytest
import trio

from dwd.geo.replication.feed_client import FeedClient
from dwd.model.errors import ProtocolMismatch, Unreachable
from dwd.model.region import ROOT_REALM
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Transfer
from dwd.wire.region_messages import ConfirmRead
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import hang, lose, restore_links, settle, start_regions, watching_requests


def _strong(**options):
    return start_regions("east", "west", "south", level="strong", **options)


async def _read(region, seconds=0, realm=ROOT_REALM):
    async with region.geo.strong.reading(realm):
        await trio.sleep(seconds)


def _can_read(*regions) -> list[bool]:
    """Return for each region whether it confirms a read in time."""

    def can_read(region):
        try:
            region.run(_read, region)
        except Unreachable:
            return False
        return True

    return [result() for result in [in_background(can_read, region) for region in regions]]


@pytest.mark.parametrize("mode", ["home", pytest.param("active-active", marks=pytest.mark.long)])
@simulated
def test_reads_are_linearizable(mode):
    """Files are created continuously while two programs per region list them. The delay of each packet varies."""
    regions, rng, numbers, finished = _strong(), random.Random(0), count(), []
    regions[0].dwd("geo mode", "/", mode)
    settle(*regions)
    assert [region.mount.listdir("/") for region in regions] == [[], [], []]
    NETWORK.delay_s = lambda *_: rng.choice((0.01, 0.1, 0.4))
    known = set()  # acknowledged, or seen by a completed read

    def write(region):
        while not finished:
            name = str(next(numbers))
            assert region.make(name)
            known.add(name)

    def read(region):
        for _ in range(4):
            sleep(rng.random() / 2)
            before, seen = set(known), set(region.mount.listdir("/"))
            assert before <= seen
            assert all(other.find(name) for name in seen - before for other in regions)
            known.update(seen)

    writers = [in_background(write, region) for region in (regions[:1] * 3 if mode == "home" else regions)]
    finished += [reader() for reader in [in_background(read, region) for region in regions * 2]]
    for writer in writers:
        writer()
    assert known


@pytest.mark.long
@simulated
def test_a_change_that_only_the_primary_has_is_not_readable():
    """This holds even if it was made during the read, and the other regions confirm the primary."""
    primary, *_ = _strong()
    FeedClient._log = hang
    in_background(lambda: (sleep(0.5), primary.begin_make("/only here")))
    with pytest.raises(Unreachable, match="needs every region"):
        primary.run(_read, primary, 1)


@pytest.mark.long
@simulated
def test_a_paused_region_serves_no_reads():
    """The others continue without it. Once resumed, it serves reads after catching up."""
    primary, second, third = _strong()
    primary.dwd("region pause", third.name_in_group)
    assert primary.make("/missed")
    assert [region.mount.listdir("/") for region in (primary, second)] == [["missed"], ["missed"]]
    assert _can_read(third) == [False]
    primary.dwd("region resume", third.name_in_group)
    assert third.mount.listdir("/") == ["missed"]


@pytest.mark.long
@simulated
def test_a_manually_replaced_primary_serves_no_reads():
    """This holds while it is partitioned, and when it reaches only a region that knows of the new primary."""
    old, new, third = _strong()
    lose(old)
    new.dwd("region promote", "--force")
    new.dwd("region pause", old.name_in_group)
    assert new.make("/new")
    assert _can_read(old, new, third) == [False, True, True]
    assert third.mount.listdir("/") == ["new"]
    old.dwd("region pause", new.name_in_group)
    restore_links()
    assert _can_read(old) == [False]


@pytest.mark.long
@simulated
def test_a_primary_that_lost_its_majority_serves_no_reads():
    """This holds even if its operator pauses the other regions."""
    old, *others = _strong(fails_over=True)
    assert _can_read(old) == [True]
    lose(old)
    for other in others:
        old.dwd("region pause", other.name_in_group)
    sleep(8)  # its lease expires
    assert _can_read(old) == [False]


@pytest.mark.long
@simulated
def test_a_read_fails_if_the_primary_changes_during_it():
    """The new primary may not have the data that was read."""
    _, new, third = _strong()
    in_background(lambda: (sleep(0.5), new.take_over()))
    with pytest.raises(Unreachable, match="the primary region changed"):
        third.run(_read, third, 2)


@pytest.mark.long
@simulated
def test_a_partially_resynced_region_serves_no_reads():
    primary, second, _ = _strong()
    with patch("dwd.geo.resync.client.ResyncClient.run", hang):
        second.perform(Transfer(primary.id, primary.state.index))
        assert second.record_of(primary).partially_resynced
        assert _can_read(second) == [False]


@pytest.mark.long
@simulated
def test_lowering_the_level_releases_waiting_reads():
    primary, second, third = _strong()
    lose(third)
    can_read = in_background(_can_read, second)
    sleep(1)
    primary.dwd("geo level", "/", "quorum")
    assert can_read() == [True]


@pytest.mark.long
@simulated
def test_a_witness_need_not_know_the_realm():
    """It may have been offline when the realm was created, and resumed at the start of the outbox."""
    primary, _, witness = regions = start_regions("east", "west", "witness")
    assert primary.make("/d", stat.S_IFDIR)
    primary.dwd("geo level", "/d", "strong")
    realm = max(region_rows.realms(primary.state))
    settle(*regions)
    region_rows.realms(witness.state).pop(realm, None)
    primary.run(_read, primary, 0, realm)
    assert realm not in region_rows.realms(witness.state)


@pytest.mark.long
@simulated
def test_a_read_fails_fast_if_a_region_is_too_old():
    """A retry would not help."""
    primary, second, third = _strong()

    def too_old(_, receiver, request):
        if receiver == third.id and isinstance(request, ConfirmRead):
            raise ProtocolMismatch("node 1 speaks protocol version 6")

    began = now()
    with watching_requests(too_old):
        assert _can_read(primary, second) == [False, False]
    assert now() - began < 1


@pytest.mark.long
@simulated
def test_a_read_takes_one_round_trip_on_the_primary_and_two_elsewhere():
    """A hundred concurrent reads on the primary share two requests."""
    primary, second, _ = _strong()
    NETWORK.delay_s = lambda *_: 0.25
    for region, readers, trips in ((primary, 1, 1), (second, 1, 2), (primary, 100, 2)):
        began = now()
        assert all(_can_read(*[region] * readers))
        assert now() - began < (trips + 0.1) * 0.5


@pytest.mark.long
@pytest.mark.parametrize("is_notified", [True, False])
@simulated
def test_a_read_does_not_wait_for_changes_in_other_realms(is_notified):
    """Replication is stopped. A change applied without notification, as from a snapshot, could be in any realm."""
    regions = primary, *_ = _strong()
    assert primary.make("/other", stat.S_IFDIR)
    primary.dwd("geo level", "/other", "local")
    wait_until(lambda: all(len(region.dwd("geo ls")["realms"]) == 2 for region in regions), "all know the realm")
    settle(*regions)
    FeedClient._log = hang
    if not is_notified:
        with patch.object(type(primary.geo.levels), "_track"):
            primary.begin_make("/untold")
        assert _can_read(primary) == [False]
    assert primary.make("/other/lags")
    assert _can_read(*regions) == [is_notified] * 3
    primary.begin_make("/lags")
    assert _can_read(primary) == [False]
