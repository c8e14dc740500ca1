"""What may happen while active-active realms are copied, and what a home may say (ADR 36)."""

import errno
from collections.abc import Iterator
from itertools import permutations

import pytest
from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.resync_target import opening
from dwd.model.ids import EVERY_INODE, InodeNumber, LogIndex
from dwd.model.region import RealmMode, RegionAdminState
from dwd.statemachine.geo import merge, stable_cut
from dwd.statemachine.geo.realms import next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Transfer
from dwd.statemachine.schema.outcomes import Refused
from dwd.statemachine.schema.region_commands import DeferCopy, PutRealm, ScheduleCopy, StableCut
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.geo.merging_histories import digests
from tests.unit.statemachine.geo.merging_sites import DIRECTORY, Site, drive, make, quieten, sites, sync, write


def _shared(home: Site, name: bytes, now: int) -> InodeNumber:
    folder = make(home, name, now, DIRECTORY)
    make(home, b"before", now, parent=folder)
    home.do(PutRealm(next_realm(home.state), folder, home.number, 1, RealmMode.ACTIVE_ACTIVE), now)
    make(home, b"after", now, parent=folder)
    return folder


def _take_over(site: Site, root: InodeNumber, now: int) -> None:
    realm = next(one for one in region_rows.realms(site.state).values() if one.root == root)
    site.do(replace(shown(realm), home=site.number, epoch=realm.epoch + 1), now)


def _joined(every: list[Site]) -> Site:
    new = Site(4, 4, realms=tuple(map(shown, region_rows.realms(every[0].state).values())))
    new.group = every[0].group
    new.group[new.number] = new
    for site in every:
        site.do(site.about(new.number, RegionAdminState.ACTIVE), 5)
    return new


def _all_but_the_last(site: Site, home: Site) -> Transfer:
    """A copy that only lacks its last command, which is returned."""
    begun = replace(resync_source.begin(home.state), cut=stable_cut.cut(home.state, site.number)[1])
    twin = State(MemoryStore())
    for row in site.state.store.range(b"", b"\xff"):
        twin.store.put(*row)
    steps = len(drive(site, home, 6, None))
    twin.reload()
    site.state = twin
    drive(site, home, 6, None, steps - 1)
    return replace(opening(site.state, home.number, begun), through=EVERY_INODE)


def _hear_of_realms(site: Site, other: Site) -> None:
    """As a sync does that waits for the copy."""
    site.do(opening(site.state, other.number, resync_source.begin(other.state)), 9)


def _catch_up(site: Site, every: list[Site]) -> None:
    for _ in range(4):
        for other in every:
            if site.is_torn(other):
                sync(site, other, 20)
            quieten([*every, site], 20)
    assert not any(map(site.is_torn, every))
    assert site.tree() == every[0].tree()
    assert digests(site) == digests(every[0])


def test_a_realm_becomes_active_active_while_another_of_its_home_is_copied() -> None:
    """The snapshot has nothing of it, so that copy cannot stand for it."""
    eu, us, _ = three = sites(3, mode=RealmMode.HOME)
    _shared(eu, b"first", 1)
    quieten(three, 2)
    new = _joined(three)
    last = _all_but_the_last(new, eu)
    _shared(eu, b"second", 7)
    quieten(three, 8)
    _hear_of_realms(new, us)
    new.outcome(last, 10)
    _catch_up(new, three)


def test_a_realm_comes_to_a_home_that_is_being_copied() -> None:
    """Nor is the next sync to take the rows of that one for copied, as far as this one has come."""
    eu, us, _ = three = sites(3, mode=RealmMode.HOME)
    _, second = _shared(eu, b"first", 1), _shared(eu, b"second", 1)
    quieten(three, 2)
    _take_over(us, second, 3)
    quieten(three, 4)
    new = _joined(three)
    last = _all_but_the_last(new, eu)
    _take_over(eu, second, 7)
    quieten(three, 8)
    _hear_of_realms(new, us)
    assert new.outcome(Transfer(eu.number, last.upto, second), 10) == Refused(errno.ESTALE)
    new.outcome(last, 10)
    _catch_up(new, three)


def test_a_realm_leaves_the_home_that_it_is_copied_from() -> None:
    """That sync must not move the cursor beyond changes which the new home's cut leaves out."""
    eu, us, asia = three = sites(3, mode=RealmMode.HOME)
    shared = _shared(eu, b"shared", 1)
    quieten(three, 2)
    new = _joined(three)
    make(eu, b"not settled", 5, parent=shared)
    last = _all_but_the_last(new, eu)
    us.fetch(eu, 7)
    _take_over(us, shared, 7)
    _hear_of_realms(new, us)
    new.outcome(last, 10)
    sync(new, us, 11)
    assert us.number not in merge.copied_from(new.state)
    _catch_up(new, [eu, us, asia])


@pytest.mark.parametrize(("steady", "first"), [(0, -(1 << 63)), (0, 0), (0, 1 << 40), (-1, 1), (1 << 40, 1)])
def test_a_cut_that_cannot_be_is_refused(steady: int, first: int) -> None:
    """Else apply() would fail on every node, or no later sync would be taken."""
    eu, us = sites(2, late=1)
    begun = replace(resync_source.begin(eu.state), cut=StableCut(0, LogIndex(steady), ((eu.number, LogIndex(first)),)))
    assert us.outcome(replace(opening(us.state, eu.number, begun), through=EVERY_INODE), 1) == Refused(errno.EINVAL)


class _Counting(MemoryStore):
    rows = 0

    def range(self, start: bytes, end: bytes, limit: int = 0) -> Iterator[tuple[bytes, bytes]]:
        for row in super().range(start, end, limit):
            self.rows += 1
            yield row


def test_a_cut_reads_a_few_rows_for_each_change() -> None:
    """Also where all of them are in one directory: there may be tens of thousands while a region is away."""
    eu, us, _ = three = sites(3)
    make(eu, b"settled", 1)
    quieten(three, 2)
    for number in range(400):
        make(eu, b"%d" % number, 10 + number)
    store = _Counting()
    for row in eu.state.store.range(b"", b"\xff"):
        store.put(*row)
    before, _ = stable_cut.cut(State(store), us.number)
    assert before.volume.inodes == 2
    assert store.rows < 20 * 400


def _two_homes() -> tuple[list[Site], InodeNumber, InodeNumber]:
    """Three regions, and a directory of each of the first two."""
    every = eu, us, _ = sites(3, mode=RealmMode.HOME)
    of_eu, of_us = _shared(eu, b"eu", 1), _shared(eu, b"us", 1)
    quieten(every, 2)
    _take_over(us, of_us, 3)
    quieten(every, 4)
    return every, of_eu, of_us


def test_a_copy_that_is_put_off_does_not_end() -> None:
    """Its cut may lack what was passed by."""
    (eu, us, _), _, _ = _two_homes()
    us.do(ScheduleCopy(eu.number), 5)
    last = _all_but_the_last(us, eu)
    us.do(DeferCopy(eu.number, is_put_off=True), 7)
    assert us.outcome(last, 8) == Refused(errno.ESTALE)


def test_a_change_of_what_was_passed_by_is_not_remembered_behind_the_copy() -> None:
    """It came to nothing, and names no realm. Taken back and applied again, it would be there twice."""
    (eu, us, asia), of_eu, _ = _two_homes()
    us.do(ScheduleCopy(eu.number), 5)
    us.do(DeferCopy(eu.number, is_put_off=True), 5)
    inner = make(asia, b"inner", 6, DIRECTORY, of_eu)
    us.fetch(asia, 6)
    make(asia, b"file", 7, parent=inner)
    us.fetch(asia, 7)
    assert us.kept() == 1
    quieten([eu, asia], 8)
    sync(us, eu, 9)
    assert (merge.copied_from(us.state), us.kept()) == (set(), 0)


def test_who_gives_way_lacks_what_a_removed_region_did() -> None:
    """That can only come by its own copy, and the other's changes, which that one's copy waits for, have seen it."""
    (eu, us, asia), of_eu, of_us = _two_homes()
    lost = make(asia, b"of asia", 5, parent=of_eu)
    eu.fetch(asia, 6)
    eu.do(write(lost, 0, b"eu"), 7)
    make(eu, b"of eu", 7, parent=of_us)
    make(us, b"of us", 7, parent=of_eu)
    for site, other in permutations((eu, us)):
        site.do(site.about(asia.number, RegionAdminState.REMOVED), 8)
        site.do(ScheduleCopy(other.number), 8)
    for _ in range(6):
        for site, other in permutations((eu, us)):
            if site.is_torn(other):
                sync(site, other, 9)
            quieten([eu, us], 9)
    assert not eu.is_torn(us)
    assert us.tree() == eu.tree()
    assert {b"/eu/of asia", b"/eu/of us", b"/us/of eu"} <= eu.tree().keys()
