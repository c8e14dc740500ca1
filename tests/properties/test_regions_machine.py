"""Three regions, any commands, any order of what is brought from one to the other: each is a moment of its origin."""

from collections.abc import Callable
from itertools import permutations
from typing import Final

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from dwd.geo.core import divergence, resync_source
from dwd.geo.core.resync_target import catch_up
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber, LogIndex, SessionId
from dwd.statemachine.geo import merkle, outbox, primary_change
from dwd.statemachine.geo.realms import is_mixture, may_change, next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    Command,
    FileData,
    Link,
    MakeNode,
    Operation,
    Reap,
    Relocate,
    Relocation,
    RemoveDirectory,
    RemoveXattr,
    Rename,
    SetAttributes,
    SetXattr,
    StoreData,
    Unlink,
)
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import PutRealm
from tests.harness.sizes import size
from tests.unit.statemachine.geo.sites import (
    Site,
    cursor,
    descended,
    drive,
    enter,
    found,
    parcel,
    ship,
    sync,
    take_mixtures,
)
from tests.unit.statemachine.volume import DIRECTORY, FILE, LINK

NAMES = st.sampled_from([b"a", b"b", b"c"])
SITES = st.integers(0, 2)
NODES = st.integers(0, 99)


class Regions(RuleBasedStateMachine):
    """Whatever happens, what a region shows of another's realm is something that was there at one time."""

    def __init__(self) -> None:
        super().__init__()
        one = found()
        one.make(b"old")
        one.make(b"d", DIRECTORY)
        self.sites = [one]
        for name in ("two", "three"):
            site = enter(name, self.sites)
            self.sites.append(site)
            sync(one, site)

    # What users do

    def node(self, site: Site, which: int, *, directory: bool = False) -> InodeNumber:
        """Some inode."""
        numbers = [number for number in sorted(site.view()) if not directory or site.inode(number).is_directory]
        return numbers[which % len(numbers)]

    def change(self, site: int, operation: Operation) -> None:
        """As users' commands come: refused or done."""
        self.sites[site].outcome(operation)

    @rule(site=SITES, parent=NODES, name=NAMES, mode=st.sampled_from([FILE, FILE, DIRECTORY, LINK]))
    def make(self, site: int, parent: int, name: bytes, mode: int) -> None:
        """Create."""
        where = self.node(self.sites[site], parent, directory=True)
        self.change(site, MakeNode(where, name, InodeNumber(0), mode, 1, 2, target=b"t" if mode == LINK else b""))

    @rule(
        site=SITES, node=NODES, offset=st.integers(0, 9), data=st.binary(min_size=1, max_size=6), inline=st.booleans()
    )
    def write(self, site: int, node: int, offset: int, data: bytes, inline: bool) -> None:
        """Bytes, in a segment or inline; at home only."""
        here = self.sites[site]
        number = self.node(here, node)
        data_of_it = StoreData(None, (FileData(number),))
        if here.inode(number).is_regular and may_change(here.state, data_of_it) is None:
            here.write(number, offset, data, inline=inline)

    @rule(site=SITES, parent=NODES, name=NAMES, node=NODES, kind=st.sampled_from(["link", "unlink", "rmdir", "xattr"]))
    def other(self, site: int, parent: int, name: bytes, node: int, kind: str) -> None:
        """Links, removals, attributes."""
        here = self.sites[site]
        where, which = self.node(here, parent, directory=True), self.node(here, node)
        operations: dict[str, Operation] = {
            "link": Link(which, where, name),
            "unlink": Unlink(where, name),
            "rmdir": RemoveDirectory(where, name),
            "xattr": SetXattr(which, b"user." + name, name),
        }
        self.change(site, operations[kind])

    @rule(site=SITES, node=NODES, size=st.sampled_from([None, 0, 3, 20]), name=NAMES)
    def attributes(self, site: int, node: int, size: int | None, name: bytes) -> None:
        """Mode and size; or an attribute less."""
        number = self.node(self.sites[site], node)
        self.change(site, SetAttributes(number, 0o600, size=size))
        self.change(site, RemoveXattr(number, b"user." + name))

    @rule(site=SITES, parent=NODES, name=NAMES, into=NODES, new=NAMES, exchange=st.booleans())
    def rename(self, site: int, parent: int, name: bytes, into: int, new: bytes, exchange: bool) -> None:
        """Move, replace or swap."""
        here = self.sites[site]
        source, target = (self.node(here, which, directory=True) for which in (parent, into))
        self.change(site, Rename(source, name, target, new, exchange=exchange))

    # What regions do for themselves

    @rule(site=SITES)
    def reap(self, site: int) -> None:
        """Nobody holds anything here."""
        self.sites[site].do(Reap(tuple(self.sites[site].state.orphans())))

    @rule(site=SITES)
    def restart(self, site: int) -> None:
        """The store is all that is left."""
        self.sites[site].restart()

    @rule(site=SITES, node=NODES)
    def compact(self, site: int, node: int) -> None:
        """Bytes move to another segment, and nobody sees it."""
        here = self.sites[site]
        number = self.node(here, node)
        moves = tuple(
            Relocation(number, offset, extent.length, extent.changed, offset)
            for offset, extent in here.state.extents(number, 0, 100)
        )
        if moves:
            here.do(Relocate(here.segment(here.read(number)), moves))

    # What goes between them

    @rule(origin=SITES, rows=st.integers(0, 3))
    def forget(self, origin: int, rows: int) -> None:
        """There were too many rows in an outbox: who lacks them needs a whole sync."""
        here = self.sites[origin]
        state = here.state
        state.begin(LogIndex(len(here.log) + 1), here.now + 1, 0, SessionId(b""))
        outbox.drop(state, state.index, rows)
        state.put_volume()
        here.log.append(Command(here.now + 1, Reap(())))

    @rule(origin=SITES, site=SITES, rows=st.integers(1, 6), again=st.booleans())
    def ship(self, origin: int, site: int, rows: int, again: bool) -> None:
        """Some of the outbox; what comes twice does nothing."""
        one, two = self.sites[origin], self.sites[site]
        if one is two or not outbox.reaches_back(one.state, cursor(two, one)):
            return
        sent = parcel(one, two, rows)
        before = {realm.id for realm in region_rows.realms(two.state).values() if realm.stray is None}
        torn = {region.id for region in region_rows.regions(two.state) if region.torn}
        had, at = primary_change.seen(two.state), ship(one, two, rows)
        # Who has nothing of any other region has no basis, when it hears of a home that is ahead of it.
        is_bare = not had and any(entry.index == at and isinstance(entry.operation, PutRealm) for entry in sent.entries)
        strayed = any(realm.stray is not None for realm in region_rows.realms(two.state).values())
        new = [one for one in region_rows.regions(two.state) if one.torn and one.id not in torn]
        assert strayed or is_bare or all(one.basis for one in new)  # else the two have diverged
        for realm in region_rows.realms(two.state).values():
            if realm.id in before and realm.stray is not None and realm.root:
                self.check_strays(two, realm)
        if again and cursor(two, one) != sent.after:
            after = two.rows()
            two.outcome(replace(sent, entries=()))
            assert two.rows() == after

    @rule(origin=SITES, site=SITES, steps=st.integers(0, 30), descends=st.sampled_from([True, True, True, False]))
    def sync(self, origin: int, site: int, steps: int, descends: bool) -> None:
        """A whole sync, which may be broken off."""
        if origin != site:
            self.whole(self.sites[origin], self.sites[site], steps, descends=descends)

    @rule(origin=SITES, site=SITES, steps=st.integers(0, 30), which=st.integers(0, 9), what=st.integers(0, 3))
    def sync_behind(self, origin: int, site: int, steps: int, which: int, what: int) -> None:
        """The same; but between the descent and the first command the region takes over, or hears of one."""
        third = 3 - origin - site
        meanwhile = (
            lambda: (self.promote(site, which), self.make(site, which, b"c", FILE)),
            lambda: self.ship(third, site, 6, again=False),
            lambda: self.sync(third, site, steps + which, descends=True),
            lambda: self.ship(origin, site, 1 + which, again=False),
        )
        if origin != site:
            self.whole(self.sites[origin], self.sites[site], steps, meanwhile[what])

    def whole(
        self, one: Site, two: Site, steps: int, meanwhile: Callable[[], object] = tuple, *, descends: bool = True
    ) -> bool:
        """Nothing differs in silence here: a descent that says so would have files copied aside, and sent again."""
        found = descended(one.state, two) if descends else None
        assert found is None or not found[1].doubts.rows
        meanwhile()
        going = catch_up(two.state, one.region, resync_source.begin(one.state), None, found[0] if found else None)
        try:
            return drive(going, one, two, steps)
        except RegionRefused:
            return False

    # Who is the home of what

    @rule(site=SITES, which=st.integers(0, 9))
    def promote(self, site: int, which: int) -> None:
        """Take a realm over, as it is here."""
        here = self.sites[site]
        realms = [one for one in region_rows.realms(here.state).values() if one.root]
        realm = realms[which % len(realms)]
        self.change(site, replace(shown(realm), home=here.region, epoch=realm.epoch + (realm.home != here.region)))

    @rule(site=SITES, which=st.integers(0, 9), steps=st.sampled_from([1, 99, 99]))
    def force(self, site: int, which: int, steps: int) -> None:
        """Take a mixture over, or all if that is asked for; it may be broken off."""
        here = self.sites[site]
        mixed = [one for one in region_rows.realms(here.state).values() if one.root and is_mixture(here.state, one)]
        if mixed and not take_mixtures(here, [mixed[which % len(mixed)]], steps):
            take_mixtures(here, mixed, steps)

    @rule(site=SITES, node=NODES, closed=st.booleans())
    def realm(self, site: int, node: int, closed: bool) -> None:
        """Make one of an empty directory; or close one, or open it again."""
        here = self.sites[site]
        root = self.node(here, node, directory=True)
        known = next((one for one in region_rows.realms(here.state).values() if one.root == root), None)
        if known is None:
            self.change(site, PutRealm(next_realm(here.state), root, here.region, 1))
        else:
            self.change(site, replace(shown(known), closed=closed))

    # What must be

    @invariant()
    def each_shows_a_moment_of_the_home(self) -> None:
        """As its users saw it then, all of it."""
        for site in self.sites:
            for realm in region_rows.realms(site.state).values():
                if realm.root and realm.home != site.region and realm.stray is None:
                    self.check_moment(site, realm)

    def check_moment(self, site: Site, realm: RealmRecord) -> None:
        """Unless a whole sync is under way."""
        home = next(one for one in self.sites if one.region == realm.home)
        record = region_rows.find_region(site.state, realm.home)
        assert record is not None
        if record.torn:
            return
        moments = home.moments[realm.id, realm.epoch]
        at = max(record.applied, moments[0][0])
        then = [view for index, view in moments if index <= at][-1]
        assert site.view(realm.id) == then

    def check_strays(self, site: Site, realm: RealmRecord) -> None:
        """Whoever had more than the new home names every file that is not as it was there."""
        home = next(one for one in self.sites if one.region == realm.home)
        then, now = home.moments[realm.id, realm.epoch][0][1], site.view(realm.id)
        other = {number for number in now if number not in then or now[number][3] != then[number][3]}
        files = {number for number in other if not site.inode(number).is_directory}
        assert files <= divergence.to_keep(site.state, realm)

    @invariant()
    def each_is_whole(self) -> None:
        """But while a whole sync is under way."""
        for site in self.sites:
            if not any(region.torn for region in region_rows.regions(site.state)):
                site.check()

    def do_as_refusals_say(self) -> None:
        """A realm that its home has given up is taken over where it is listed, by force if need be."""
        for one, two in permutations(self.sites, 2):
            for realm in [its for its in region_rows.realms(one.state).values() if its.root and its.home == two.region]:
                there = region_rows.realms(two.state).get(realm.id)
                if there is None or there.root or region_rows.realms(one.state)[realm.id].home != two.region:
                    continue
                if not is_mixture(one.state, realm):
                    one.do(replace(shown(realm), home=one.region, epoch=realm.epoch + 1))
                elif not take_mixtures(one, [realm]):
                    every = region_rows.realms(one.state).values()
                    take_mixtures(one, [its for its in every if its.root and is_mixture(one.state, its)])

    def settle(self) -> None:
        """Everything is brought everywhere."""
        for turn in range(12):
            if turn >= 3:
                self.do_as_refusals_say()
            for one, two in permutations(self.sites, 2):
                record = region_rows.find_region(two.state, one.region)
                assert record is not None
                if record.torn or not outbox.reaches_back(one.state, record.applied):
                    self.whole(one, two, 1 << 30)
                else:
                    ship(one, two)

    def teardown(self) -> None:
        """In the end all is the same everywhere."""
        self.settle()
        assert not any(region.torn for site in self.sites for region in region_rows.regions(site.state))
        first, *others = self.sites
        for site in others:
            assert site.view() == first.view()
            assert _digests(site) == _digests(first)
        for site in self.sites:
            site.check()


def _digests(site: Site) -> list[bytes]:
    """What a comparison sees: it is to find nothing."""
    return [merkle.leaf(site.state, site.inode(number)).digest for number in site.view()]


# What was found, in as few steps as show it: each time somebody took a realm over while others did not know.
_FOUND: Final[list[list[tuple[str, dict[str, int]]]]] = [
    [("promote", {"site": 1}), ("make", {"site": 0}), ("forget", {"origin": 0}), ("realm", {"site": 0, "node": 83})],
    [("promote", {"site": 2}), ("make", {"site": 2}), ("forget", {"origin": 2}), ("sync", {"origin": 0, "site": 2})],
    [("realm", {"site": 0, "node": 35}), ("promote", {"site": 1}), ("ship", {"origin": 1, "site": 0})],
    [
        *(("realm", {"site": 0, "node": 7}), ("sync", {"origin": 0, "site": 1, "steps": 2})),
        *(("promote", {"site": 2, "which": 1}), ("sync", {"origin": 2, "site": 1, "steps": 12})),
    ],
    [
        *(("promote", {"site": 2}), ("promote", {"site": 1}), ("sync", {"origin": 2, "site": 1})),
        *(("ship", {"origin": 1, "site": 0}), ("sync", {"origin": 1, "site": 0, "steps": 20})),
    ],
    [
        *(("promote", {"site": 1}), ("make", {"site": 0})),
        *(("sync", {"origin": 1, "site": 0, "steps": 2}), ("sync", {"origin": 0, "site": 2})),
    ],
    [
        *(("promote", {"site": 1}), ("realm", {"site": 0, "node": 11}), ("sync", {"origin": 0, "site": 2})),
        *(("ship", {"origin": 1, "site": 0}), ("promote", {"site": 2}), ("sync", {"origin": 0, "site": 2})),
    ],
]
_ELSE: Final[dict[str, dict[str, object]]] = {
    "promote": {"which": 0},
    "make": {"parent": 0, "name": b"c", "mode": DIRECTORY},
    "forget": {"rows": 0},
    "realm": {"closed": False},
    "ship": {"rows": 5, "again": False},
    "sync": {"steps": 99, "descends": True},
}


@pytest.mark.parametrize("steps", _FOUND, ids=range(len(_FOUND)))
def test_what_was_found(steps: list[tuple[str, dict[str, int]]]) -> None:
    """It stays mended."""
    regions = Regions()
    for name, given in steps:
        getattr(regions, name)(**(_ELSE[name] | given))
        regions.each_shows_a_moment_of_the_home()
        regions.each_is_whole()
    regions.teardown()


def test_a_realm_that_comes_back_to_its_home() -> None:
    """Two take the root over at once. For the loser a realm was dissolved at its home; the winner knows it still.

    Its home would have it again, with the loser's changes, and the feed would bring those to nobody else.
    """
    regions = Regions()
    regions.promote(1, 0)
    regions.realm(0, 91, closed=False)
    regions.ship(0, 2, 5, again=False)
    regions.promote(2, 0)
    regions.other(1, 0, b"b", 53, "xattr")
    regions.sync(1, 0, 99, descends=False)
    with pytest.raises(RegionRefused, match="promoted at once"):
        sync(regions.sites[2], regions.sites[0])
    regions.teardown()


TestRegions = Regions.TestCase
TestRegions.settings = settings(max_examples=size(30, 120), stateful_step_count=40, derandomize=True)
