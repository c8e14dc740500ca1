"""Automatic failover after the loss of the primary."""

import pytest

from dwd.geo.replication.feed_client import FeedClient
from dwd.model.errors import Unreachable
from tests.cluster.simulated import in_background
from tests.system_simulation.machine.network import NETWORK
from tests.system_simulation.machine.scheduler import now, sleep
from tests.system_simulation.nodes import wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import hang, lose, restore_links, settle, start_regions, without_calls


@simulated
def test_another_region_is_elected_when_the_primary_is_lost():
    """It gets the witness's changes, and does not take over until the old primary has stopped acknowledging."""
    old, new, _ = start_regions("east", "west", "witness", level="quorum", fails_over=True)
    lose(new)
    assert old.make("/known to a witness")
    lose(old)
    deadline = now() + 30
    while not new.holds:
        assert not (new.realm.primary == new.id and old.holds)
        assert now() < deadline
        sleep(0.1)
    assert new.find("/known to a witness")
    assert not old.holds


@pytest.mark.long
@simulated
def test_the_primary_keeps_its_lease_while_a_majority_supports_it():
    regions = primary, other, witness = start_regions("east", "west", "witness", level="quorum", fails_over=True)
    lose(witness)
    sleep(120)
    assert primary.holds
    assert {region.realm.epoch for region in regions} == {1}
    lose(witness, other)
    sleep(10)
    assert not primary.holds
    assert not other.holds


@pytest.mark.long
@pytest.mark.parametrize("third", ["south", "witness"])
@simulated
def test_a_primary_that_no_region_can_reach_acknowledges_nothing_and_is_replaced(third):
    """This holds even if its outgoing links work, because the other regions cannot fetch its changes."""
    primary, *others = start_regions("east", "west", third, level="quorum", fails_over=True)
    primary.mount.write_file("/acknowledged", bytes(5 << 20))
    with without_calls(*((other, primary) for other in others)):
        NETWORK.reset(primary.nodes[0].host)  # which ends the pending requests
        refusal = in_background(pytest.raises, OSError, primary.mount.mkdir, "/never")
        sleep(8)
        assert not primary.holds
        assert refusal().match("Input/output|Read-only")
        (new,) = wait_until(lambda: [other for other in others if other.holds], "another region is the primary", 30)
        new.mount.mkdir("/new")
    settle(primary, *others)
    assert primary.mount.listdir("/") == new.mount.listdir("/") == ["acknowledged", "new"]


@pytest.mark.long
@simulated
def test_a_change_undone_by_another_primary_is_not_acknowledged():
    """This holds even if the region is the primary again by the time a quorum has the later changes."""
    primary, *_ = start_regions("east", "west", "south", level="quorum", fails_over=True)
    lose(primary)
    made = primary.begin_make("/f")
    waiting = in_background(pytest.raises, Unreachable, primary.run, primary.geo.levels.reached, made)
    sleep(0.1)
    primary.alter_realm(epoch=9, reached=primary.state.index)
    restore_links()
    assert waiting().match("another region")


@pytest.mark.long
@simulated
def test_a_primary_with_a_lease_does_not_override_a_forced_promotion():
    primary, other, _ = start_regions("east", "west", "witness", level="quorum", fails_over=True)
    FeedClient._log = hang  # the primary learns of the later epoch only from the replies to its lease requests
    other.take_over()
    sleep(20)
    assert (primary.realm.epoch, primary.holds) == (1, True)
    assert (other.realm.epoch, other.realm.primary) == (2, other.id)
