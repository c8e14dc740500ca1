"""Under the manual conflict policy, neither version can be deleted until the conflict is resolved."""

import errno

import pytest

from dwd.model.ids import ROOT, InodeNumber
from dwd.statemachine.geo.change_effects import POLICY
from dwd.statemachine.geo.manual_conflicts import MANUAL
from dwd.statemachine.schema import merge_rows
from dwd.statemachine.schema.commands import Rename, SetXattr, Unlink
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.region_commands import MarkConflictResolved
from tests.unit.statemachine.geo.merging_pair import EU, FIRST, NOON, joined_pair, names
from tests.unit.statemachine.geo.merging_sites import Site, exchange, make, write

LATER = NOON + 9


def open_conflict(site: Site) -> InodeNumber:
    """Return the conflict copy of the only conflict, which must be unresolved."""
    ((kept, record),) = merge_rows.conflicts(site.state, InodeNumber(0), 10)
    assert not record.is_resolved
    return kept


@pytest.fixture
def conflicted() -> list[Site]:
    """Return two regions that wrote /f concurrently under the manual policy."""
    eu, us = both = joined_pair()
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(both, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    exchange(both, NOON + 3)
    return both


def test_neither_version_can_be_deleted_before_resolution(conflicted: list[Site]) -> None:
    """No region may unlink or replace them. Renaming and writing are allowed."""
    for site in conflicted:
        other = make(site, b"other%d" % site.number, LATER)
        for name in (b"f", EU):
            assert site.outcome(Unlink(ROOT, name), LATER) == Refused(errno.EBUSY)
            overwrite = Rename(ROOT, b"other%d" % site.number, ROOT, name)
            assert site.outcome(overwrite, LATER) == Refused(errno.EBUSY)
        site.do(write(other, 0, b"free"), LATER)
        site.do(Unlink(ROOT, b"other%d" % site.number), LATER)
    conflicted[0].do(Rename(ROOT, EU, ROOT, b"elsewhere"), LATER)
    assert conflicted[0].outcome(Unlink(ROOT, b"elsewhere"), LATER) == Refused(errno.EBUSY)
    exchange(conflicted, LATER + 1)
    for site in conflicted:
        assert names(site) == {b"f": b"us", b"elsewhere": b"eu"}
        open_conflict(site)


def test_a_resolved_conflict_copy_can_be_deleted_in_any_region(conflicted: list[Site]) -> None:
    eu, us = conflicted
    eu.do(MarkConflictResolved(open_conflict(eu)), LATER)
    exchange(conflicted, LATER + 1)
    assert isinstance(us.outcome(Unlink(ROOT, EU), LATER + 2), Done)
    exchange(conflicted, LATER + 3)
    assert names(eu) == names(us) == {b"f": b"us"}


def test_a_concurrent_unlink_does_not_delete_another_regions_write() -> None:
    """One region removed the file before it received the other's write."""
    eu, us = both = joined_pair()
    eu.do(SetXattr(ROOT, POLICY, MANUAL), NOON)
    exchange(both, NOON)
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(Unlink(ROOT, b"f"), NOON + 2)
    exchange(both, NOON + 3)
    for site in both:
        assert names(site) == {b"f": b"eu"}
        assert site.outcome(Unlink(ROOT, b"f"), LATER) == Refused(errno.EBUSY)


def test_without_the_manual_policy_deleting_a_version_resolves_the_conflict() -> None:
    eu, us = both = joined_pair()
    eu.do(write(FIRST, 0, b"eu"), NOON + 1)
    us.do(write(FIRST, 0, b"us"), NOON + 2)
    exchange(both, NOON + 3)
    eu.do(Unlink(ROOT, EU), LATER)
    assert not list(merge_rows.conflicts(eu.state, InodeNumber(0), 10))
