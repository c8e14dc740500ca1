"""Writes acknowledged at level Quorum survive the primary, even if one region has missing data (ADR 31)."""

from unittest.mock import patch

import pytest

from dwd.geo.replication.feed_client import FetchedSegment
from dwd.model.ids import ROOT
from dwd.model.segment import NOWHERE
from dwd.statemachine.schema.commands import FileData, StoreData, Unlink
from tests.system_simulation.machine.scheduler import sleep
from tests.system_simulation.nodes import CommandFailed, wait_until
from tests.system_simulation.scripted import simulated
from tests.unit.geo.daemons import lose, part, settle, start_regions, without_data


def _regions(level="quorum", **options):
    regions = start_regions("primary", "whole", "short", level=level, **options)
    assert regions[0].make("/f")
    settle(*regions)
    return regions


def _await_content(region, content: bytes) -> None:
    wait_until(lambda: region.read("/f") == content, f"{region} has {content}")


@pytest.mark.parametrize("level", ["quorum", pytest.param("strong", marks=pytest.mark.long)])
@simulated
def test_a_region_counts_toward_the_quorum_only_once_it_has_the_data(level):
    """Having the command is not enough."""
    primary, whole, short = _regions(level)
    if level == "quorum":
        lose(whole)
    with without_data(short, primary, whole):
        done = primary.begin_write("/f", b"abcd")
        assert not primary.acknowledges(done)
        assert short.read("/f") == b"????"
    assert primary.acknowledges(done)
    assert short.read("/f") == b"abcd"


@pytest.mark.long
@simulated
def test_missing_data_of_a_removed_file_does_not_block_acknowledgment():
    """This holds although the file is still open."""
    primary, whole, short = _regions("strong")
    short.mount.open("/f")
    with without_data(short, primary, whole):
        primary.begin_write("/f", b"abcd")
        _await_content(short, b"????")
        assert primary.acknowledges(primary.perform(Unlink(ROOT, b"f")))


@pytest.mark.long
@simulated
def test_data_missing_on_the_primary_too_does_not_block_acknowledgment():
    """Otherwise nothing would be acknowledged until the file is removed.

    The part of the extent that the primary does have is still backfilled.
    """
    primary, whole, short = _regions()
    with without_data(whole, primary), without_data(short, primary):
        primary.begin_write("/f", b"abcd")
        for region in (whole, short):
            _await_content(region, b"????")
        lose(primary)
    whole.take_over()
    settle(whole, short)
    all_missing = (FileData(whole.find("/f"), ((0, 4, NOWHERE),)),)  # as after a change during a full resync
    with patch.object(FetchedSegment, "named_by", lambda fetched, _: StoreData(fetched.segment, all_missing)):
        assert whole.write("/f", b"X", 1)
    assert short.read("/f") == b"?X??"
    assert not short.damage()


@pytest.mark.long
@pytest.mark.parametrize("ahead", ["whole", "short", "neither"])
@simulated
def test_failover_elects_a_primary_that_has_the_data(ahead):
    """This holds whichever of the two candidates has more commands."""
    primary, *others = _, whole, short = _regions(fails_over=True)
    with without_data(short, primary, whole):
        assert primary.write("/f", b"abcd")
        _await_content(short, b"????")
        for other in others:
            if other.name != ahead:
                part(primary, other)
        primary.begin_make("/later")
        sleep(0.5)
        assert [other.name for other in others if other.find("/later")] == [ahead] * (ahead != "neither")
        lose(primary)
        sleep(40)
        assert not short.holds
    (new,) = wait_until(lambda: [region for region in others if region.holds], "a region is elected")
    assert new.read("/f") == b"abcd"


@pytest.mark.long
@simulated
def test_a_region_with_missing_data_is_promoted_only_by_force():
    """It then backfills from the third region, which has the same changes from the lost primary."""
    primary, whole, short = _regions()
    with without_data(short, primary, whole):
        assert primary.write("/f", b"abcd")
        _await_content(short, b"????")
        lose(primary)
        with pytest.raises(CommandFailed, match="promote a region that has it"):
            short.dwd("region promote")
        short.dwd("region promote", "--force")
    _await_content(short, b"abcd")
