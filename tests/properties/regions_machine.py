"""A state machine of regions that exchange records in any order."""

from collections.abc import Callable, Iterator
from itertools import permutations

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from msgspec.structs import replace

from dwd.geo.core import divergence, resync_source
from dwd.geo.core.resync_target import catch_up
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber, LogIndex, SessionId
from dwd.model.region import NO_REGION
from dwd.statemachine.geo import merkle, outbox, primary_change
from dwd.statemachine.geo.realms import is_partially_resynced, may_change, next_realm, shown
from dwd.statemachine.schema import region_rows
from dwd.statemachine.schema.commands import (
    Command,
    FileData,
    Link,
    MakeNode,
    Operation,
    RaiseVersion,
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
from tests.unit.statemachine.geo.sites import (
    Site,
    View,
    add_region,
    create_first_region,
    cursor,
    drive,
    force_promote,
    next_batch,
    run_merkle_diff,
    ship,
    sync,
)
from tests.unit.statemachine.volume import DIRECTORY, FILE, LINK

NAMES = st.sampled_from([b"a", b"b", b"c"])
SITES = st.integers(0, 2)
NODES = st.integers(0, 99)


class Regions(RuleBasedStateMachine):
    """Whatever happens, a region's view of a remote realm is a state that the realm once had."""

    def __init__(self, version: int = NEWEST) -> None:
        super().__init__()
        first = create_first_region()
        first.do(RaiseVersion(version))
        first.make(b"old")
        first.make(b"d", DIRECTORY)
        self.sites = [first]
        for name in ("two", "three"):
            site = add_region(name, self.sites)
            site.do(RaiseVersion(version))
            self.sites.append(site)
            sync(first, site)

    # User operations

    def node(self, site: Site, which: int, *, directory: bool = False) -> InodeNumber:
        """Select an inode."""
        numbers = [number for number in sorted(site.view()) if not directory or site.inode(number).is_directory]
        return numbers[which % len(numbers)]

    def change(self, site: int, operation: Operation) -> None:
        """Submit a user's operation, which may be refused."""
        self.sites[site].outcome(operation)

    @rule(site=SITES, parent=NODES, name=NAMES, mode=st.sampled_from([FILE, FILE, DIRECTORY, LINK]))
    def make(self, site: int, parent: int, name: bytes, mode: int) -> None:
        """Create a file, directory or symbolic link."""
        where = self.node(self.sites[site], parent, directory=True)
        self.change(site, MakeNode(where, name, InodeNumber(0), mode, 1, 2, target=b"t" if mode == LINK else b""))

    @rule(
        site=SITES, node=NODES, offset=st.integers(0, 9), data=st.binary(min_size=1, max_size=6), inline=st.booleans()
    )
    def write(self, site: int, node: int, offset: int, data: bytes, inline: bool) -> None:
        """Write to a segment or inline, only in the primary region."""
        local = self.sites[site]
        number = self.node(local, node)
        probe = StoreData(None, (FileData(number),))
        if local.inode(number).is_regular and may_change(local.state, probe) is None:
            local.write(number, offset, data, inline=inline)

    @rule(site=SITES, parent=NODES, name=NAMES, node=NODES, kind=st.sampled_from(["link", "unlink", "rmdir", "xattr"]))
    def other(self, site: int, parent: int, name: bytes, node: int, kind: str) -> None:
        """Link, unlink, remove a directory, or set an extended attribute."""
        local = self.sites[site]
        where, which = self.node(local, parent, directory=True), self.node(local, node)
        operations: dict[str, Operation] = {
            "link": Link(which, where, name),
            "unlink": Unlink(where, name),
            "rmdir": RemoveDirectory(where, name),
            "xattr": SetXattr(which, b"user." + name, name),
        }
        self.change(site, operations[kind])

    @rule(site=SITES, node=NODES, size=st.sampled_from([None, 0, 3, 20]), name=NAMES)
    def attributes(self, site: int, node: int, size: int | None, name: bytes) -> None:
        """Change mode and size, and remove an extended attribute."""
        number = self.node(self.sites[site], node)
        self.change(site, SetAttributes(number, 0o600, size=size))
        self.change(site, RemoveXattr(number, b"user." + name))

    @rule(site=SITES, parent=NODES, name=NAMES, into=NODES, new=NAMES, exchange=st.booleans())
    def rename(self, site: int, parent: int, name: bytes, into: int, new: bytes, exchange: bool) -> None:
        """Move, replace or exchange."""
        local = self.sites[site]
        source, target = (self.node(local, which, directory=True) for which in (parent, into))
        self.change(site, Rename(source, name, target, new, exchange=exchange))

    # Background work within a region

    @rule(site=SITES)
    def reap(self, site: int) -> None:
        """Reap all orphans, since no mount holds any here."""
        self.sites[site].do(Reap(tuple(self.sites[site].state.orphans())))

    @rule(site=SITES)
    def restart(self, site: int) -> None:
        """Restart a region, which keeps only its store."""
        self.sites[site].restart()

    @rule(site=SITES, node=NODES)
    def compact(self, site: int, node: int) -> None:
        """Move a file's data to another segment, which must not be visible."""
        local = self.sites[site]
        number = self.node(local, node)
        moves = tuple(
            Relocation(number, offset, extent.length, extent.changed, offset)
            for offset, extent in local.state.extents(number, 0, 100)
        )
        if moves:
            local.do(Relocate(local.segment(local.read(number)), moves))

    # Replication between regions

    @rule(origin=SITES, rows=st.integers(0, 3))
    def forget(self, origin: int, rows: int) -> None:
        """Drop rows from an overfull outbox, so that a region that lacks them needs a full resync."""
        local = self.sites[origin]
        state = local.state
        state.begin(LogIndex(len(local.log) + 1), local.now + 1, 0, SessionId(b""))
        outbox.drop(state, state.index, rows)
        state.put_volume()
        local.log.append(Command(local.now + 1, Reap(())))

    @rule(origin=SITES, site=SITES, rows=st.integers(1, 6), again=st.booleans())
    def ship(self, origin: int, site: int, rows: int, again: bool) -> None:
        """Ship part of an outbox. A duplicate delivery has no effect."""
        source, target = self.sites[origin], self.sites[site]
        if source is target or not outbox.reaches_back(source.state, cursor(target, source)):
            return
        sent = next_batch(source, target, rows)
        before = {realm.id for realm in region_rows.realms(target.state).values() if realm.diverged_after is None}
        torn = {region.id for region in region_rows.regions(target.state) if region.partially_resynced}
        had, at = primary_change.seen(target.state), ship(source, target, rows)
        # A region with nothing from any other has no basis when it learns of a primary that is ahead of it.
        is_bare = not had and any(entry.index == at and isinstance(entry.operation, PutRealm) for entry in sent.entries)
        has_diverged = any(realm.diverged_after is not None for realm in region_rows.realms(target.state).values())
        new = [
            region
            for region in region_rows.regions(target.state)
            if region.partially_resynced and region.id not in torn
        ]
        assert has_diverged or is_bare or all(region.basis for region in new)  # otherwise the two have diverged
        for realm in region_rows.realms(target.state).values():
            if realm.id in before and realm.diverged_after is not None and realm.root:
                self.check_divergent_files(target, realm)
        if again and cursor(target, source) != sent.after:
            after = target.rows()
            target.outcome(replace(sent, entries=()))
            assert target.rows() == after

    @rule(origin=SITES, site=SITES, steps=st.integers(0, 30), descends=st.sampled_from([True, True, True, False]))
    def sync(self, origin: int, site: int, steps: int, descends: bool) -> None:
        """Run a full resync, which may be interrupted."""
        if origin != site:
            self.whole(self.sites[origin], self.sites[site], steps, descends=descends)

    @rule(origin=SITES, site=SITES, steps=st.integers(0, 30), which=st.integers(0, 9), event=st.integers(0, 3))
    def sync_with_concurrent_event(self, origin: int, site: int, steps: int, which: int, event: int) -> None:
        """Run a full resync in which a promotion or delivery happens between the diff and the first command."""
        third = 3 - origin - site
        meanwhile = (
            lambda: (self.promote(site, which), self.make(site, which, b"c", FILE)),
            lambda: self.ship(third, site, 6, again=False),
            lambda: self.sync(third, site, steps + which, descends=True),
            lambda: self.ship(origin, site, 1 + which, again=False),
        )
        if origin != site:
            self.whole(self.sites[origin], self.sites[site], steps, meanwhile[event])

    def whole(
        self, source: Site, target: Site, steps: int, meanwhile: Callable[[], object] = tuple, *, descends: bool = True
    ) -> bool:
        """Run a full resync. The diff must report no silent divergence, which would quarantine and resend files."""
        found = run_merkle_diff(source.state, target) if descends else None
        assert found is None or not found[1].suspects.rows
        meanwhile()
        resync = catch_up(
            target.state, source.region, resync_source.begin(source.state), None, found[0] if found else None
        )
        try:
            return drive(resync, source, target, steps)
        except RegionRefused:
            return False

    # Changes of primary

    @rule(site=SITES, which=st.integers(0, 9))
    def promote(self, site: int, which: int) -> None:
        """Promote a realm in the state that this region has."""
        local = self.sites[site]
        realms = [realm for realm in region_rows.realms(local.state).values() if realm.root]
        realm = realms[which % len(realms)]
        self.change(
            site, replace(shown(realm), primary=local.region, epoch=realm.epoch + (realm.primary != local.region))
        )

    @rule(site=SITES, which=st.integers(0, 9), steps=st.sampled_from([1, 99, 99]))
    def force(self, site: int, which: int, steps: int) -> None:
        """Force the promotion of one partially resynced realm, or of all if required. It may be interrupted."""
        local = self.sites[site]
        partial_realms = [
            realm
            for realm in region_rows.realms(local.state).values()
            if realm.root and is_partially_resynced(local.state, realm)
        ]
        if partial_realms and not force_promote(local, [partial_realms[which % len(partial_realms)]], steps):
            force_promote(local, partial_realms, steps)

    @rule(site=SITES, node=NODES, closed=st.booleans())
    def realm(self, site: int, node: int, closed: bool) -> None:
        """Make an empty directory a realm, or freeze or unfreeze an existing realm."""
        local = self.sites[site]
        root = self.node(local, node, directory=True)
        known = next((realm for realm in region_rows.realms(local.state).values() if realm.root == root), None)
        if known is None:
            self.change(site, PutRealm(next_realm(local.state), root, local.region, 1))
        else:
            self.change(site, replace(shown(known), is_frozen=closed))

    # Invariants

    @invariant()
    def each_replica_shows_a_past_state_of_its_primary(self) -> None:
        """The whole realm is exactly as the primary's users saw it at that time."""
        for site in self.sites:
            for realm in region_rows.realms(site.state).values():
                if realm.root and realm.primary != site.region and realm.diverged_after is None:
                    self.check_past_state(site, realm)

    def check_past_state(self, site: Site, realm: RealmRecord) -> None:
        """Check one replica of a realm, unless a full resync is in progress."""
        primary = next(site for site in self.sites if site.region == realm.primary)
        record = region_rows.find_region(site.state, realm.primary)
        assert record is not None
        if record.partially_resynced:
            return
        moments = primary.view_history[realm.id, realm.epoch]
        at = max(record.applied, moments[0][0])
        then = [view for index, view in moments if index <= at][-1]
        assert site.view(realm.id) == then

    def check_divergent_files(self, site: Site, realm: RealmRecord) -> None:
        """Every file is exported unless its contents are a version in the new primary's history."""
        inherited = {(number, seen[3]) for view in self._inherited(realm) for number, seen in view.items()}
        other = {number for number, seen in site.view(realm.id).items() if (number, seen[3]) not in inherited}
        files = {number for number in other if not site.inode(number).is_directory}
        assert files <= divergence.to_keep(site.state, realm)

    def _inherited(self, realm: RealmRecord) -> Iterator[View]:
        """Yield a realm's contents at its promotion, and under each earlier primary up to the point of takeover."""
        sites = {site.region: site for site in self.sites}
        primary, epoch = sites[realm.primary], realm.epoch
        yield primary.view_history[realm.id, epoch][0][1]
        while (taken := primary.terms[realm.id, epoch]).former not in {NO_REGION, primary.region}:
            primary = sites[taken.former]
            epoch = max(earlier for number, earlier in primary.terms if number == realm.id and earlier < epoch)
            yield from (view for index, view in primary.view_history[realm.id, epoch] if index <= taken.forked)

    @invariant()
    def each_region_is_intact(self) -> None:
        """Regions with a full resync in progress are exempt."""
        for site in self.sites:
            if not any(region.partially_resynced for region in region_rows.regions(site.state)):
                site.check()

    def resolve_refused_resyncs(self) -> None:
        """Promote a realm that its primary has dissolved in a region that still has it, by force if necessary."""
        for site, target in permutations(self.sites, 2):
            for realm in [
                candidate
                for candidate in region_rows.realms(site.state).values()
                if candidate.root and candidate.primary == target.region
            ]:
                remote_record = region_rows.realms(target.state).get(realm.id)
                if (
                    remote_record is None
                    or remote_record.root
                    or region_rows.realms(site.state)[realm.id].primary != target.region
                ):
                    continue
                if not is_partially_resynced(site.state, realm):
                    site.do(replace(shown(realm), primary=site.region, epoch=realm.epoch + 1))
                elif not force_promote(site, [realm]):
                    all_realms = region_rows.realms(site.state).values()
                    force_promote(
                        site,
                        [
                            candidate
                            for candidate in all_realms
                            if candidate.root and is_partially_resynced(site.state, candidate)
                        ],
                    )

    def settle(self) -> None:
        """Deliver everything to every region."""
        for round_number in range(12):
            if round_number >= 3:
                self.resolve_refused_resyncs()
            for site, target in permutations(self.sites, 2):
                record = region_rows.find_region(target.state, site.region)
                assert record is not None
                if record.partially_resynced or not outbox.reaches_back(site.state, record.applied):
                    self.whole(site, target, 1 << 30)
                else:
                    ship(site, target)

    def teardown(self) -> None:
        """Check that all regions converge."""
        self.settle()
        assert not any(region.partially_resynced for site in self.sites for region in region_rows.regions(site.state))
        first, *others = self.sites
        for site in others:
            assert site.view() == first.view()
            assert _digests(site) == _digests(first)
        for site in self.sites:
            site.check()


def _digests(site: Site) -> list[bytes]:
    """Return the leaf digests that a comparison between regions would see."""
    return [merkle.leaf(site.state, site.inode(number)).digest for number in site.view()]
