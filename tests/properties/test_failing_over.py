"""Fail-over: whatever is late, lost or cut off, one region acknowledges at a time, and nothing acknowledged goes.

Regions with real states and clocks of different pace stand, vote, take over, and are started again, at any moment; the
links between them are cut one way or both, and bytes that were written over may be gone before they are shipped.
What decides is the code that decides in a daemon.
"""

import random
from collections.abc import Callable, Iterable, Iterator

import attrs
import pytest
from msgspec.structs import replace

from dwd.geo.core.leases import HELD_NS, LEASE_NS, GrantTimers, PrimaryLease, may_stand_by, why_not
from dwd.geo.core.quorum import is_kept, majority
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import ROOT_REALM, GeoLevel, RegionId
from dwd.model.segment import PackedRange
from dwd.model.units import NS_PER_S
from dwd.statemachine.geo import missing_data as missing
from dwd.statemachine.geo import outbox, witness_log
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot, is_given_up, is_known, latest
from dwd.statemachine.geo.witness_quorum import holds_up, names_bytes, passed
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Replicate, Shipped, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, Ballot, CastVote, EndVoting, Promise, RestoreShadowed
from tests.harness.sizes import size
from tests.unit.geo.region_world import begin
from tests.unit.statemachine.geo.sites import Site, enter, found, parcel, sync

HISTORIES = size(50, 150, "DWFS_HISTORIES")
STEPS = 400
NOTHING = LogIndex(0)


@attrs.define(eq=False)
class Region:
    """A site with its clock, and what its one node has in memory."""

    site: Site
    pace: float
    words: GrantTimers = attrs.field(factory=GrantTimers)
    lease: PrimaryLease = attrs.field(factory=PrimaryLease)
    votes: dict[int, set[RegionId]] = attrs.field(factory=dict)  # for us, by epoch
    with_bytes: LogIndex = NOTHING  # the last command that holds up others
    # Each: home since when, and of a write in which epoch; index; the last whose bytes it needs; name; content.
    pending: list[tuple[tuple[LogIndex, int], LogIndex, LogIndex, bytes, bytes]] = attrs.field(factory=list)

    @property
    def id(self) -> RegionId:
        """Which one it is."""
        return self.site.region

    @property
    def realm(self) -> RealmRecord:
        """The realm of all, as it knows it."""
        return region_rows.realms(self.site.state)[ROOT_REALM]

    @property
    def is_home(self) -> bool:
        """Whether it takes itself for the home."""
        return self.realm.home == self.id

    @property
    def missing(self) -> set[InodeNumber]:
        """Files with a name, of which bytes are missing."""
        files = missing.files_after(self.site.state, InodeNumber(0), 0)
        return {number for number, _ in files if missing.realm_of(self.site.state, number) is not None}


class World:
    """Regions, and messages on their way: each is something that may be done at any time, twice, or never."""

    def __init__(self, draw: random.Random, *, gives_up: bool) -> None:
        """`gives_up`: files are written over more often, and homes keep no bytes that were."""
        self.draw = draw
        self.gives_up = gives_up
        self.time = 0  # ns, of nobody's clock
        first = found()
        sites = [first]
        for number in range(draw.choice([2, 2, 3] if gives_up else [2, 2, 3, 4, 4])):
            is_witness = number > 0 and draw.random() < (0.8 if gives_up else 0.5)
            sites.append(enter(f"r{number + 2}", sites, witness=is_witness))
        self.regions = {one.region: Region(one, draw.uniform(1, LEASE_NS / HELD_NS)) for one in sites}
        self.flying: list[tuple[RegionId, RegionId, Callable[[], None]]] = []
        self.cut: set[tuple[RegionId, RegionId]] = set()
        self.slow: set[RegionId] = set()  # they fetch nothing for a while
        self.acknowledged: dict[bytes, bytes] = {}  # by name, its last bytes: later ones are greater
        self.alone: set[bytes] = set()  # bytes that were acknowledged while nobody voted
        self.gone: set[bytes] = set()  # bytes that some region did not get
        self.uncovered = 0
        self.takeovers = 0
        self.passed = 0  # writes that were inherited without their bytes
        self.names = 0
        realm = shown(region_rows.realms(first.state)[ROOT_REALM])
        first.do(replace(realm, level=GeoLevel.QUORUM, voters=tuple(self.regions)))
        if gives_up:
            self.acknowledged[b"0"] = b"000000"
            first.write(first.make(b"0").number, 0, b"000000")
        for other in sites[1:]:
            begin(first, other)

    def now(self, one: Region) -> int:
        """As its clock has it."""
        return round(self.time * one.pace)

    def others(self, one: Region) -> list[RegionId]:
        """All but one that decide who is the home, as far as it knows."""
        return [other for other in one.realm.voters or one.realm.former_voters if other != one.id]

    def send(self, sender: Region, to: RegionId, action: Callable[[], None]) -> None:
        """It comes, if the way is free when it is sent and when it comes."""
        if (sender.id, to) not in self.cut:
            self.flying.append((sender.id, to, action))

    def deliver(self) -> None:
        """Any one of them."""
        if not self.flying:
            return
        place = self.draw.randrange(len(self.flying))
        sender, to, action = self.flying[place]
        if self.draw.random() < 0.9:
            self.flying.pop(place)
        if (sender, to) not in self.cut:
            action()

    # ---- what regions do ----

    def renew(self, one: Region) -> None:
        """A home asks all others whether they stand by it."""
        if not one.is_home:
            return
        epoch, asked = one.realm.epoch, self.now(one)
        for number in self.others(one):
            other = self.regions[number]

            def answer(other: Region = other) -> None:
                if not may_stand_by(other.words, other.realm, one.id, self.now(other)):
                    return
                self.promise(other, Promise(one.id, ((ROOT_REALM, epoch),)))
                if latest(other.realm) == (epoch, one.id):
                    self.send(other, one.id, lambda: one.lease.given(other.id, epoch, asked))

            self.send(one, number, answer)

    def promise(self, one: Region, promise: Promise | CastVote) -> None:
        """Log it, and note when."""
        one.site.do(promise)
        one.words.see(one.realm, self.now(one))

    def vote(self, one: Region, asked: Ballot) -> bool:
        """Whether it does."""
        if why_not(one.site.state, one.words, asked, self.now(one)):
            return False
        self.promise(one, CastVote(asked, one.realm.renewed))
        return True

    def stand(self, one: Region) -> None:
        """Ask all for their votes; nobody waits until it makes sense."""
        if one.realm.home in self.regions and not one.is_home:
            self.inherit(one, self.regions[one.realm.home])
        asked = ballot(one.site.state, one.realm, latest(one.realm)[0] + 1)
        if asked is None or not self.vote(one, asked):
            return
        if not one.is_home:
            self.inherit(one, self.regions[one.realm.home], passing=True)
        asked = ballot(one.site.state, one.realm, asked.epoch)
        if asked is None:
            return
        one.votes[asked.epoch] = {one.id}
        for number in self.others(one):
            other = self.regions[number]

            def answer(other: Region = other) -> None:
                if self.vote(other, asked):
                    self.send(other, one.id, lambda: self.count(one, asked, other.id))

            self.send(one, number, answer)

    def count(self, one: Region, asked: Ballot, voter: RegionId) -> None:
        """Take over with most votes."""
        votes = one.votes.get(asked.epoch, set())
        votes.add(voter)
        if len(votes) < majority(len(one.realm.voters)) or one.realm.epoch >= asked.epoch:
            return
        one.votes.clear()
        with_data = sum(not region_rows.is_witness(each.site.state) for each in self.regions.values())
        if one.missing and not one.is_home and with_data > 2:
            return  # as may_be_elsewhere() has it
        taken = replace(shown(one.realm), home=one.id, epoch=asked.epoch, closed=False)
        if isinstance(one.site.outcome(taken), Done):
            self.takeovers += 1
            self.uncover(one)
            for name, last in self.acknowledged.items():
                inode = one.site.find(name)
                assert inode is not None, f"{name!r} was acknowledged, and region {one.id} took over without it"
                found = one.site.read(inode.number)
                assert not last or (found.isdigit() and found >= last), f"{name!r} had {last!r}, and has {found!r}"

    def uncover(self, one: Region) -> None:
        """What a new home does, when the one before does not answer."""
        site = one.site
        for number in sorted(one.missing):
            for offset, extent in list(shadowed_extents.covered(site.state, number, 0, FILE_BYTES_MAX)):
                copy = site.segment(site.written[extent.segment][extent.at : extent.at + extent.length])
                pieces = (PackedRange(number, offset, extent.length, 0),)
                self.uncovered += site.do(RestoreShadowed(ROOT_REALM, site.state.index, copy, pieces)).value

    def inherit(self, one: Region, home: Region, *, passing: bool = False) -> None:
        """What witnesses have of the home's commands, up to the first that needs bytes, or that is not passable."""
        for number in self.others(one):
            witness, record = self.regions[number], region_rows.find_region(one.site.state, home.id)
            kept = region_rows.find_region(witness.site.state, home.id)
            is_free = not self.cut & {(one.id, number), (number, one.id)}
            if (
                record is None
                or kept is None
                or record.torn
                or not is_free
                or not region_rows.is_witness(witness.site.state)
            ):
                continue
            entries = []
            for entry in witness_log.handed_on(witness.site.state, kept, record.applied):
                if names_bytes(entry.operation) and not passing:
                    break
                self.passed += entry.passable
                entries.append(passed(entry))
            if entries:
                one.site.do(Replicate(home.id, record.applied, tuple(entries), entries[-1].index))

    def choose(self, one: Region) -> None:
        """An operator ends it, or has others decide from now on; that may be too early, and is refused then."""
        if not one.is_home:
            return
        if one.realm.former_voters and is_known(one.site.state, one.realm) and self.holds(one):
            one.site.do(EndVoting(ROOT_REALM, one.realm.epoch))
        chosen = self.draw.sample(list(self.regions), self.draw.randint(3, len(self.regions)))
        voters = () if one.realm.voters else tuple(sorted({one.id, *chosen}))
        one.site.outcome(replace(shown(one.realm), voters=voters))

    def write(self, one: Region) -> None:
        """A user changes something; it is not acknowledged yet."""
        if not one.is_home:
            return
        self.names += 1
        name = b"%d" % self.names
        inode = one.site.make(name)
        if self.draw.random() >= 0.4:
            one.pending.append(((one.realm.reached, 0), one.site.state.index, one.with_bytes, name, b""))
            return
        written = [known for known, last in self.acknowledged.items() if last and one.site.find(known)]
        is_again = bool(written) and self.draw.random() < (0.8 if self.gives_up else 0.3)
        if is_again:
            name = self.draw.choice(written)
            inode = one.site.find(name) or inode
        for turn in range(2 if is_again and self.gives_up else 1):
            content = b"%05d%d" % (self.names, turn)
            one.site.write(inode.number, 0, content)
            own, row = one.site.state.index, outbox.find(one.site.state, one.site.state.index)
            if row is not None and holds_up(row):
                one.with_bytes = own
            one.pending.append(((one.realm.reached, one.realm.epoch), own, own, name, content))

    def acknowledge(self, one: Region) -> None:
        """As Levels has it: enough voters have it, and the lease holds; where nobody votes, at once."""
        state = one.site.state
        if not (one.is_home and self.holds(one)):
            return
        is_leased = region_rows.is_leased(one.realm)
        others = [record for record in region_rows.regions(state) if record.id in self.others(one)]
        data, witnesses = ([r.acked for r in others if r.witness == kind] for kind in (False, True))
        for entry in list(one.pending):
            since, index, with_bytes, name, content = entry
            if since not in {(one.realm.reached, 0), (one.realm.reached, one.realm.epoch)}:
                one.pending.remove(entry)  # it was lost, and is the home again
            elif not is_leased or is_kept(index, with_bytes, data, witnesses, strong=False):
                one.pending.remove(entry)
                self.alone |= set() if is_leased else {content}
                kept = content if is_leased or content not in self.gone else b""  # a daemon would wait for a majority
                self.acknowledged[name] = max(kept, self.acknowledged.get(name, b""))

    def pull(self, one: Region, other: Region) -> None:
        """Have some of what another has, by a whole sync if it must be."""
        record = region_rows.find_region(one.site.state, other.id)
        is_witness = region_rows.is_witness(one.site.state)
        if record is None or region_rows.is_witness(other.site.state) or one.id in self.slow:
            return
        if is_witness and not outbox.reaches_back(other.site.state, record.applied):
            begins = other.site.state.volume.outbox_after
            one.site.do(Replicate(other.id, record.applied, (), begins, everywhere=begins))
        elif record.torn or not outbox.reaches_back(other.site.state, record.applied):
            if not self.cut & {(one.id, other.id), (other.id, one.id)}:
                sync(other.site, one.site)
        else:
            sent = parcel(other.site, one.site, self.draw.randint(1, 9))
            entries = sent.entries if is_witness else tuple(self.as_given(other, sent.entries))
            upto = entries[-1].index if entries else sent.after
            self.send(other, one.id, lambda: self.apply(one, other, replace(sent, entries=entries, upto=upto)))

    def as_given(self, origin: Region, entries: Iterable[Shipped]) -> Iterator[Shipped]:
        """Up to the first whose bytes are gone, as they may be whenever it is asked: it comes without them."""
        for entry in entries:
            row = outbox.find(origin.site.state, entry.index)
            segment = row.operation.segment if row is not None and isinstance(row.operation, StoreData) else None
            is_dead = segment is not None and origin.site.state.find_segment(segment.id) is None
            content = origin.site.written[segment.id] if segment is not None and is_dead else b""
            if content and self.gives_up and content not in self.alone:
                self.gone.add(content)
                yield passed(entry)
                return
            yield entry

    def apply(self, one: Region, other: Region, sent: Replicate) -> None:
        """What came, and say so."""
        if sent.entries:
            one.site.do(sent)
        record = region_rows.find_region(one.site.state, other.id)
        if record is None or is_given_up(one.site.state, other.id):
            return
        if one.realm.home == other.id and one.missing - other.missing:
            self.slow |= {one.id} if self.gives_up else set()  # so that the home may be lost meanwhile
            return  # as hold_up_word() has it

        def acked() -> None:
            other.site.do(Acked(one.id, record.applied))

        self.send(one, other.id, acked)

    def restart(self, one: Region) -> None:
        """Its memory is gone."""
        one.site.restart()
        one.words, one.lease = GrantTimers(), PrimaryLease()
        one.votes.clear()
        one.pending.clear()
        one.with_bytes = one.site.state.index  # there may be some in any of it

    def cut_some(self) -> None:
        """Or mend all."""
        every = list(self.regions)
        self.slow = {one for one in every if self.draw.random() < 0.4}
        if self.draw.random() < 0.4:
            self.cut.clear()
        elif self.draw.random() < 0.5:
            alone = self.draw.choice(every)
            self.cut |= {pair for one in every for pair in ((one, alone), (alone, one)) if one != alone}
        else:
            self.cut |= {(self.draw.choice(every), self.draw.choice(every)) for _ in range(3)}

    def step(self) -> None:
        """Anything."""
        one, other = self.draw.sample(list(self.regions.values()), 2)
        home = self.draw.choice([each for each in self.regions.values() if each.is_home] or [one])
        choice = self.draw.random()
        if choice < 0.45:
            for _ in range(self.draw.randint(1, 5)):
                self.deliver()
        elif choice < 0.55:
            self.time += self.draw.randint(0, self.draw.choice([1, 1, 1, 9]) * NS_PER_S)
        elif choice < 0.65:
            self.renew(home)
        elif choice < 0.72:
            (self.choose if self.draw.random() < 0.07 else self.write)(home)
        elif choice < 0.92:
            self.pull(one, home if one is not home else other)
        elif choice < 0.97:
            self.stand(one)
        elif choice < 0.99:
            self.cut_some()
        else:
            self.restart(one)
        for each in self.regions.values():
            self.acknowledge(each)
        holding = [r.id for r in self.regions.values() if r.is_home and self.holds(r)]
        assert len(holding) <= 1, f"regions {holding} acknowledge at once"

    def holds(self, one: Region) -> bool:
        """Whether it may acknowledge now."""
        if not region_rows.is_leased(one.realm):
            return True
        return one.lease.holds(one.realm.epoch, self.others(one), self.now(one))


def _histories(count: int, *, gives_up: bool) -> Iterator[World]:
    for seed in range(count):
        world = World(random.Random(seed), gives_up=gives_up)
        for _ in range(STEPS):
            try:
                world.step()
            except AssertionError as error:
                raise AssertionError(f"history {seed}: {error}") from error
        yield world


def test_one_acknowledges_and_nothing_goes() -> None:
    """In every history; and some of them have what this is about."""
    takeovers = acknowledged = passed_by = 0
    for world in _histories(HISTORIES, gives_up=False):
        passed_by += world.passed
        takeovers += world.takeovers
        acknowledged += len(world.acknowledged)
    assert takeovers > HISTORIES / 2
    assert acknowledged > HISTORIES
    assert passed_by > HISTORIES / 20


def test_missing_bytes_cost_none_that_were_acknowledged() -> None:
    """Every new home has those, or later ones; some only because they were kept under the missing ones."""
    assert sum(world.uncovered for world in _histories(HISTORIES // 3, gives_up=True)) > 0


@pytest.mark.parametrize(("after", "expected"), [(HELD_NS - 1, True), (HELD_NS, False)])
def test_a_lease_ends_by_itself(after: int, *, expected: bool) -> None:
    """Counted from when it was asked for, with most of three regions."""
    lease, others = PrimaryLease(), (RegionId(2), RegionId(3))
    assert not lease.holds(1, others, 5)
    lease.given(RegionId(2), 1, 5)
    assert lease.holds(1, others, 5 + after) == expected
    assert not lease.holds(2, others, 5 + after)  # it was another epoch's


def test_a_word_is_kept() -> None:
    """Also after a start, for what was promised before it is not known."""
    words = GrantTimers()
    realm = replace(region_rows.realms(found().state)[ROOT_REALM], renewed=LogIndex(3))
    assert not words.is_free(realm, 7)
    assert not words.is_free(realm, 7 + LEASE_NS)
    assert words.is_free(realm, 8 + LEASE_NS)
    assert not words.is_free(replace(realm, renewed=LogIndex(4)), 8 + LEASE_NS)
