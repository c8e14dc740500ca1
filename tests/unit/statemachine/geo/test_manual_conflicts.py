"""Where people are to choose between two versions, neither goes before they have."""

import errno

import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.geo.change_effects import POLICY
from dwd.statemachine.geo.manual_conflicts import MANUAL
from dwd.statemachine.schema import merge_rows
from dwd.statemachine.schema.commands import Rename, SetXattr, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from tests.unit.statemachine.geo.merging_sites import Site, exchange, make, write
from tests.unit.statemachine.geo.test_merge import EU, FIRST, NOON, joined, names

LATER = NOON + 9


def open_conflict(site: Site) -> InodeNumber:
    """The file that was kept in the only conflict."""
    ((kept, record),) = merge_rows.conflicts(site.state, InodeNumber(0), 10)
    assert not record.is_settled
    return kept


@pytest.fixture
def two() -> list[Site]:
    """Two regions that wrote /f at once, and are to be asked."""
    eu, us = both = joined()
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(both, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    exchange(both, NOON + 3)
    return both


def test_neither_version_goes_before_somebody_has_chosen(two: list[Site]) -> None:
    """Not by removing it, nor by putting something in its place, in any region; moved it may be, and written to."""
    for site in two:
        other = make(site, b"other%d" % site.number, LATER)
        for name in (b"f", EU):
            assert site.outcome(Unlink(ROOT, name), LATER) == Refused(errno.EBUSY)
            over = Rename(ROOT, b"other%d" % site.number, ROOT, name)
            assert site.outcome(over, LATER) == Refused(errno.EBUSY)
        site.do(write(other, 0, b"free"), LATER)
        site.do(Unlink(ROOT, b"other%d" % site.number), LATER)
    two[0].do(Rename(ROOT, EU, ROOT, b"elsewhere"), LATER)
    assert two[0].outcome(Unlink(ROOT, b"elsewhere"), LATER) == Refused(errno.EBUSY)
    exchange(two, LATER + 1)
    for site in two:
        assert names(site) == {b"f": b"us", b"elsewhere": b"eu"}
        open_conflict(site)


def test_then_they_are_files_like_others(two: list[Site]) -> None:
    """In all regions, when they have heard that it was settled."""
    eu, us = two
    eu.do(MarkConflictResolved(open_conflict(eu)), LATER)
    exchange(two, LATER + 1)
    assert isinstance(us.outcome(Unlink(ROOT, EU), LATER + 2), Done)
    exchange(two, LATER + 3)
    assert names(eu) == names(us) == {b"f": b"us"}


def test_who_did_not_know_removes_nothing_of_others() -> None:
    """One region wrote and removed what the other wrote to, before it heard of that."""
    eu, us = both = joined()
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(both, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(Unlink(ROOT, b"f"), NOON + 2)
    exchange(both, NOON + 3)
    for site in both:
        assert names(site) == {b"f": b"eu"}
        assert site.outcome(Unlink(ROOT, b"f"), LATER) == Refused(errno.EBUSY)


def test_elsewhere_removing_one_ends_it() -> None:
    """Unless people are to be asked, whoever removes a version has chosen."""
    eu, us = both = joined()
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    exchange(both, NOON + 3)
    eu.do(Unlink(ROOT, EU), LATER)
    assert not list(merge_rows.conflicts(eu.state, InodeNumber(0), 10))
