"""Failover under delay, loss and partitions: one region acknowledges at a time, and no acknowledged write is lost.

Regions with real state and drifting clocks campaign, vote, take over and restart at any time. Links are cut in one
direction or both, and overwritten data may be collected before it is shipped. The decisions are made by the same code
as in a daemon.
"""

import random
from collections.abc import Callable, Iterable, Iterator

import attrs
import pytest
from msgspec.structs import replace

from dwd.geo.core.leases import HELD_NS, LEASE_NS, GrantTimers, PrimaryLease, may_grant_lease, why_not
from dwd.geo.core.quorum import is_kept, majority
from dwd.model.ids import InodeNumber, LogIndex
from dwd.model.limits import FILE_BYTES_MAX
from dwd.model.region import ROOT_REALM, GeoLevel, RegionId
from dwd.model.segment import PackedRange
from dwd.model.units import NS_PER_S
from dwd.statemachine.geo import missing_data as missing
from dwd.statemachine.geo import outbox, witness_log
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.votes import ballot, is_deposed, is_known, latest
from dwd.statemachine.geo.witness_quorum import names_bytes, passed, restricts_later_commits
from dwd.statemachine.namespace import shadowed_extents
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import Replicate, Shipped, StoreData
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, Ballot, CastVote, EndVoting, Promise, RestoreShadowed
from tests.harness.sizes import size
from tests.unit.statemachine.geo.sites import (
    Site,
    add_region,
    catch_up_after_joining,
    create_first_region,
    next_batch,
    sync,
)

HISTORIES = size(50, 150, "DWFS_HISTORIES")
STEPS = 400
NOTHING = LogIndex(0)


@attrs.define(eq=False)
class Region:
    """A site with its clock rate and the volatile state of its single node."""

    site: Site
    pace: float
    words: GrantTimers = attrs.field(factory=GrantTimers)
    lease: PrimaryLease = attrs.field(factory=PrimaryLease)
    votes: dict[int, set[RegionId]] = attrs.field(factory=dict)  # votes received, by epoch
    with_bytes: LogIndex = NOTHING  # the last command whose data later commands wait for
    # Each entry: (primary since, epoch of a write), index, last command whose data it needs, name, content.
    pending: list[tuple[tuple[LogIndex, int], LogIndex, LogIndex, bytes, bytes]] = attrs.field(factory=list)

    @property
    def id(self) -> RegionId:
        """The region's ID."""
        return self.site.region

    @property
    def realm(self) -> RealmRecord:
        """This region's record of the root realm."""
        return region_rows.realms(self.site.state)[ROOT_REALM]

    @property
    def is_primary(self) -> bool:
        """Whether this region believes that it is the primary."""
        return self.realm.primary == self.id

    @property
    def missing(self) -> set[InodeNumber]:
        """The linked files that have missing data."""
        files = missing.files_after(self.site.state, InodeNumber(0), 0)
        return {number for number, _ in files if missing.realm_of(self.site.state, number) is not None}


class World:
    """Regions and the messages in flight, each of which may be delivered at any time, twice, or never."""

    def __init__(self, draw: random.Random, *, drops_overwritten: bool) -> None:
        """With `drops_overwritten`, files are overwritten more often, and primaries discard the old data."""
        self.draw = draw
        self.drops_overwritten = drops_overwritten
        self.time = 0  # true time in ns, which no region's clock shows
        first = create_first_region()
        sites = [first]
        for number in range(draw.choice([2, 2, 3] if drops_overwritten else [2, 2, 3, 4, 4])):
            is_witness = number > 0 and draw.random() < (0.8 if drops_overwritten else 0.5)
            sites.append(add_region(f"r{number + 2}", sites, witness=is_witness))
        self.regions = {site.region: Region(site, draw.uniform(1, LEASE_NS / HELD_NS)) for site in sites}
        self.in_flight: list[tuple[RegionId, RegionId, Callable[[], None]]] = []
        self.cut: set[tuple[RegionId, RegionId]] = set()
        self.slow: set[RegionId] = set()  # regions that fetch nothing for a while
        self.acknowledged: dict[bytes, bytes] = {}  # the latest content by name; later contents compare greater
        self.alone: set[bytes] = set()  # contents acknowledged while the realm had no voters
        self.gone: set[bytes] = set()  # contents that some region never received
        self.restored = 0
        self.takeovers = 0
        self.passed = 0  # writes that were inherited without their data
        self.names = 0
        realm = shown(region_rows.realms(first.state)[ROOT_REALM])
        first.do(replace(realm, level=GeoLevel.QUORUM, voters=tuple(self.regions)))
        if drops_overwritten:
            self.acknowledged[b"0"] = b"000000"
            first.write(first.make(b"0").number, 0, b"000000")
        for other in sites[1:]:
            catch_up_after_joining(first, other)

    def now(self, region: Region) -> int:
        """Return the time on a region's clock."""
        return round(self.time * region.pace)

    def others(self, region: Region) -> list[RegionId]:
        """Return the other voters of the realm, as far as this region knows."""
        return [other for other in region.realm.voters or region.realm.former_voters if other != region.id]

    def send(self, sender: Region, to: RegionId, action: Callable[[], None]) -> None:
        """Queue a message. It arrives only if the link is up both when it is sent and when it is delivered."""
        if (sender.id, to) not in self.cut:
            self.in_flight.append((sender.id, to, action))

    def deliver(self) -> None:
        """Deliver a random message."""
        if not self.in_flight:
            return
        index = self.draw.randrange(len(self.in_flight))
        sender, to, action = self.in_flight[index]
        if self.draw.random() < 0.9:
            self.in_flight.pop(index)
        if (sender, to) not in self.cut:
            action()

    # ---- region actions ----

    def renew(self, region: Region) -> None:
        """Have a primary ask all other voters to renew its lease."""
        if not region.is_primary:
            return
        epoch, requested_at = region.realm.epoch, self.now(region)
        for number in self.others(region):
            other = self.regions[number]

            def respond(other: Region = other) -> None:
                if not may_grant_lease(other.words, other.realm, region.id, self.now(other)):
                    return
                self.promise(other, Promise(region.id, ((ROOT_REALM, epoch),)))
                if latest(other.realm) == (epoch, region.id):
                    self.send(other, region.id, lambda: region.lease.record_grant(other.id, epoch, requested_at))

            self.send(region, number, respond)

    def promise(self, region: Region, promise: Promise | CastVote) -> None:
        """Log a grant or a vote, and record its time."""
        region.site.do(promise)
        region.words.see(region.realm, self.now(region))

    def vote(self, region: Region, proposal: Ballot) -> bool:
        """Cast a vote if the region may, and return whether it did."""
        if why_not(region.site.state, region.words, proposal, self.now(region)):
            return False
        self.promise(region, CastVote(proposal, region.realm.renewed))
        return True

    def stand(self, region: Region) -> None:
        """Request votes from all voters, without waiting until that is justified."""
        if region.realm.primary in self.regions and not region.is_primary:
            self.inherit(region, self.regions[region.realm.primary])
        proposal = ballot(region.site.state, region.realm, latest(region.realm)[0] + 1)
        if proposal is None or not self.vote(region, proposal):
            return
        if not region.is_primary:
            self.inherit(region, self.regions[region.realm.primary], passing=True)
        proposal = ballot(region.site.state, region.realm, proposal.epoch)
        if proposal is None:
            return
        region.votes[proposal.epoch] = {region.id}
        for number in self.others(region):
            other = self.regions[number]

            def respond(other: Region = other) -> None:
                if self.vote(other, proposal):
                    self.send(other, region.id, lambda: self.count(region, proposal, other.id))

            self.send(region, number, respond)

    def count(self, region: Region, proposal: Ballot, voter: RegionId) -> None:
        """Count a vote, and take over with a majority."""
        votes = region.votes.get(proposal.epoch, set())
        votes.add(voter)
        if len(votes) < majority(len(region.realm.voters)) or region.realm.epoch >= proposal.epoch:
            return
        region.votes.clear()
        with_data = sum(not region_rows.is_witness(member.site.state) for member in self.regions.values())
        if region.missing and not region.is_primary and with_data > 2:
            return  # as in may_be_elsewhere()
        taken = replace(shown(region.realm), primary=region.id, epoch=proposal.epoch, is_frozen=False)
        if isinstance(region.site.outcome(taken), Done):
            self.takeovers += 1
            self.restore_shadowed(region)
            for name, last in self.acknowledged.items():
                inode = region.site.find(name)
                assert inode is not None, f"{name!r} was acknowledged, and region {region.id} took over without it"
                found = region.site.read(inode.number)
                assert not last or (found.isdigit() and found >= last), f"{name!r} had {last!r}, and has {found!r}"

    def restore_shadowed(self, region: Region) -> None:
        """Restore shadowed extents, as a new primary does when the former one is unreachable."""
        site = region.site
        for number in sorted(region.missing):
            for offset, extent in list(shadowed_extents.shadowed_in(site.state, number, 0, FILE_BYTES_MAX)):
                copy = site.segment(site.written[extent.segment][extent.at : extent.at + extent.length])
                pieces = (PackedRange(number, offset, extent.length, 0),)
                self.restored += site.do(RestoreShadowed(ROOT_REALM, site.state.index, copy, pieces)).value

    def inherit(self, region: Region, primary: Region, *, passing: bool = False) -> None:
        """Fetch the primary's commands from witnesses, up to the first that needs data or is not passable."""
        for number in self.others(region):
            witness, record = self.regions[number], region_rows.find_region(region.site.state, primary.id)
            kept = region_rows.find_region(witness.site.state, primary.id)
            is_connected = not self.cut & {(region.id, number), (number, region.id)}
            if (
                record is None
                or kept is None
                or record.partially_resynced
                or not is_connected
                or not region_rows.is_witness(witness.site.state)
            ):
                continue
            entries = []
            for entry in witness_log.inheritable_commands(witness.site.state, kept, record.applied):
                if names_bytes(entry.operation) and not passing:
                    break
                self.passed += entry.passable
                entries.append(passed(entry))
            if entries:
                region.site.do(Replicate(primary.id, record.applied, tuple(entries), entries[-1].index))

    def choose(self, region: Region) -> None:
        """Disable voting or choose new voters, as an operator would. The change is refused if it comes too early."""
        if not region.is_primary:
            return
        if region.realm.former_voters and is_known(region.site.state, region.realm) and self.holds(region):
            region.site.do(EndVoting(ROOT_REALM, region.realm.epoch))
        chosen = self.draw.sample(list(self.regions), self.draw.randint(3, len(self.regions)))
        voters = () if region.realm.voters else tuple(sorted({region.id, *chosen}))
        region.site.outcome(replace(shown(region.realm), voters=voters))

    def write(self, region: Region) -> None:
        """Make a user's change, which is not yet acknowledged."""
        if not region.is_primary:
            return
        self.names += 1
        name = b"%d" % self.names
        inode = region.site.make(name)
        if self.draw.random() >= 0.4:
            region.pending.append(((region.realm.reached, 0), region.site.state.index, region.with_bytes, name, b""))
            return
        written = [known for known, last in self.acknowledged.items() if last and region.site.find(known)]
        is_overwrite = bool(written) and self.draw.random() < (0.8 if self.drops_overwritten else 0.3)
        if is_overwrite:
            name = self.draw.choice(written)
            inode = region.site.find(name) or inode
        for repetition in range(2 if is_overwrite and self.drops_overwritten else 1):
            content = b"%05d%d" % (self.names, repetition)
            region.site.write(inode.number, 0, content)
            own, row = region.site.state.index, outbox.find(region.site.state, region.site.state.index)
            if row is not None and restricts_later_commits(row):
                region.with_bytes = own
            region.pending.append(((region.realm.reached, region.realm.epoch), own, own, name, content))

    def acknowledge(self, region: Region) -> None:
        """Acknowledge changes that enough voters have while the lease holds, or immediately without voters."""
        state = region.site.state
        if not (region.is_primary and self.holds(region)):
            return
        is_leased = region_rows.is_leased(region.realm)
        others = [record for record in region_rows.regions(state) if record.id in self.others(region)]
        data, witnesses = ([r.acked for r in others if r.witness == kind] for kind in (False, True))
        for entry in list(region.pending):
            since, index, with_bytes, name, content = entry
            if since not in {(region.realm.reached, 0), (region.realm.reached, region.realm.epoch)}:
                region.pending.remove(entry)  # the region has lost the primary role and regained it
            elif not is_leased or is_kept(index, with_bytes, data, witnesses, strong=False):
                region.pending.remove(entry)
                self.alone |= set() if is_leased else {content}
                kept = content if is_leased or content not in self.gone else b""  # a daemon would wait for a majority
                self.acknowledged[name] = max(kept, self.acknowledged.get(name, b""))

    def pull(self, region: Region, other: Region) -> None:
        """Fetch some of another region's changes, by a full resync if necessary."""
        record = region_rows.find_region(region.site.state, other.id)
        is_witness = region_rows.is_witness(region.site.state)
        if record is None or region_rows.is_witness(other.site.state) or region.id in self.slow:
            return
        if is_witness and not outbox.reaches_back(other.site.state, record.applied):
            begins = other.site.state.volume.outbox_after
            region.site.do(Replicate(other.id, record.applied, (), begins, everywhere=begins))
        elif record.partially_resynced or not outbox.reaches_back(other.site.state, record.applied):
            if not self.cut & {(region.id, other.id), (other.id, region.id)}:
                sync(other.site, region.site)
        else:
            sent = next_batch(other.site, region.site, self.draw.randint(1, 9))
            entries = sent.entries if is_witness else tuple(self.shipped_entries(other, sent.entries))
            upto = entries[-1].index if entries else sent.after
            self.send(other, region.id, lambda: self.apply(region, other, replace(sent, entries=entries, upto=upto)))

    def shipped_entries(self, origin: Region, entries: Iterable[Shipped]) -> Iterator[Shipped]:
        """Yield entries up to the first whose data was collected, which is shipped without its data."""
        for entry in entries:
            row = outbox.find(origin.site.state, entry.index)
            segment = row.operation.segment if row is not None and isinstance(row.operation, StoreData) else None
            is_dead = segment is not None and origin.site.state.find_segment(segment.id) is None
            content = origin.site.written[segment.id] if segment is not None and is_dead else b""
            if content and self.drops_overwritten and content not in self.alone:
                self.gone.add(content)
                yield passed(entry)
                return
            yield entry

    def apply(self, region: Region, other: Region, sent: Replicate) -> None:
        """Apply received entries, and acknowledge them."""
        if sent.entries:
            region.site.do(sent)
        record = region_rows.find_region(region.site.state, other.id)
        if record is None or is_deposed(region.site.state, other.id):
            return
        if region.realm.primary == other.id and region.missing - other.missing:
            # so that the primary may be lost in the meantime
            self.slow |= {region.id} if self.drops_overwritten else set()
            return  # the daemon also withholds its acknowledgment while data is missing

        def acked() -> None:
            other.site.do(Acked(region.id, record.applied))

        self.send(region, other.id, acked)

    def restart(self, region: Region) -> None:
        """Restart a region, which loses its volatile state."""
        region.site.restart()
        region.words, region.lease = GrantTimers(), PrimaryLease()
        region.votes.clear()
        region.pending.clear()
        region.with_bytes = region.site.state.index  # any earlier command may have data

    def change_links(self) -> None:
        """Cut some links, or restore all of them."""
        all_regions = list(self.regions)
        self.slow = {region for region in all_regions if self.draw.random() < 0.4}
        if self.draw.random() < 0.4:
            self.cut.clear()
        elif self.draw.random() < 0.5:
            isolated = self.draw.choice(all_regions)
            self.cut |= {
                pair
                for region in all_regions
                for pair in ((region, isolated), (isolated, region))
                if region != isolated
            }
        else:
            self.cut |= {(self.draw.choice(all_regions), self.draw.choice(all_regions)) for _ in range(3)}

    def step(self) -> None:
        """Take a random step, and check that at most one region can acknowledge."""
        region, other = self.draw.sample(list(self.regions.values()), 2)
        primary = self.draw.choice([member for member in self.regions.values() if member.is_primary] or [region])
        choice = self.draw.random()
        if choice < 0.45:
            for _ in range(self.draw.randint(1, 5)):
                self.deliver()
        elif choice < 0.55:
            self.time += self.draw.randint(0, self.draw.choice([1, 1, 1, 9]) * NS_PER_S)
        elif choice < 0.65:
            self.renew(primary)
        elif choice < 0.72:
            (self.choose if self.draw.random() < 0.07 else self.write)(primary)
        elif choice < 0.92:
            self.pull(region, primary if region is not primary else other)
        elif choice < 0.97:
            self.stand(region)
        elif choice < 0.99:
            self.change_links()
        else:
            self.restart(region)
        for member in self.regions.values():
            self.acknowledge(member)
        holding = [r.id for r in self.regions.values() if r.is_primary and self.holds(r)]
        assert len(holding) <= 1, f"regions {holding} acknowledge at once"

    def holds(self, region: Region) -> bool:
        """Return whether the region may acknowledge now."""
        if not region_rows.is_leased(region.realm):
            return True
        return region.lease.holds(region.realm.epoch, self.others(region), self.now(region))


def _histories(count: int, *, drops_overwritten: bool) -> Iterator[World]:
    for seed in range(count):
        world = World(random.Random(seed), drops_overwritten=drops_overwritten)
        for _ in range(STEPS):
            try:
                world.step()
            except AssertionError as error:
                raise AssertionError(f"history {seed}: {error}") from error
        yield world


def test_one_region_acknowledges_at_a_time_and_no_acknowledged_write_is_lost() -> None:
    """The histories must include enough takeovers, acknowledgments and writes inherited without data."""
    takeovers = acknowledged = inherited_without_data = 0
    for world in _histories(HISTORIES, drops_overwritten=False):
        inherited_without_data += world.passed
        takeovers += world.takeovers
        acknowledged += len(world.acknowledged)
    assert takeovers > HISTORIES / 2
    assert acknowledged > HISTORIES
    assert inherited_without_data > HISTORIES / 20


def test_missing_data_never_loses_an_acknowledged_write() -> None:
    """A new primary has that write or a later one, in some histories only by restoring shadowed extents."""
    assert sum(world.restored for world in _histories(HISTORIES // 3, drops_overwritten=True)) > 0


@pytest.mark.parametrize(("after", "expected"), [(HELD_NS - 1, True), (HELD_NS, False)])
def test_a_primary_lease_expires(after: int, *, expected: bool) -> None:
    """It runs from the time of the request, and needs a majority of the three regions."""
    lease, others = PrimaryLease(), (RegionId(2), RegionId(3))
    assert not lease.holds(1, others, 5)
    lease.record_grant(RegionId(2), 1, 5)
    assert lease.holds(1, others, 5 + after) == expected
    assert not lease.holds(2, others, 5 + after)  # the grant was for another epoch


def test_a_grant_is_honored_for_the_full_lease_period() -> None:
    """The period also runs after a restart, because the time of an earlier grant is unknown."""
    grants = GrantTimers()
    realm = replace(region_rows.realms(create_first_region().state)[ROOT_REALM], renewed=LogIndex(3))
    assert not grants.is_free(realm, 7)
    assert not grants.is_free(realm, 7 + LEASE_NS)
    assert grants.is_free(realm, 8 + LEASE_NS)
    assert not grants.is_free(replace(realm, renewed=LogIndex(4)), 8 + LEASE_NS)
