"""Several regions in one process: each is a volume with its own log, and the test replicates between them."""

from collections.abc import Generator
from typing import Protocol, TypeAlias

import attrs
from msgspec.structs import replace

from dwd.geo.core import resync_scope, resync_source
from dwd.geo.core.resync_scope import SilentDivergence
from dwd.geo.core.resync_target import Fetch, Merge, MerkleDiffResult, Piece, ResyncStepResult, Step, catch_up
from dwd.geo.regions import admin_state_command
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber, LogIndex, SegmentId, VolumeId
from dwd.model.region import RealmId, RegionAdminState, RegionId
from dwd.statemachine.geo import constraints, merge, merkle, outbox, partial_resync, regions
from dwd.statemachine.geo.comparison import realms_of
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.resync_messages import ResyncQuery, SuspectInodes
from dwd.statemachine.geo.witness_quorum import passed
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import (
    FileData,
    LeaveWhiteout,
    MakeNode,
    Operation,
    Replicate,
    Shipped,
    StoreData,
    Transfer,
)
from dwd.statemachine.schema.file_commands import MakeUnnamed
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, CreateRegionGroup, JoinRegionGroup, PutRegion
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.volume import Volume

GROUP = b"g" * 16
View: TypeAlias = dict[InodeNumber, tuple[object, ...]]  # attributes, xattrs, names, bytes


class Site(Volume):
    """A region. `view_history` holds the views of each realm it was primary for, by epoch and log index."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.view_history: dict[tuple[RealmId, int], list[tuple[LogIndex, View]]] = {}
        self.terms: dict[tuple[RealmId, int], RealmRecord] = {}  # each realm's record at the start of those epochs

    @property
    def region(self) -> RegionId:
        """The region's id."""
        return self.state.volume.region

    def outcome(
        self, operation: Operation, session: bytes = b"", request: int = 0, answered: int = 0, stamp: int = 0
    ) -> Outcome:
        """Log and apply a command, using the region's own inode numbers."""
        if isinstance(operation, MakeNode | MakeUnnamed | LeaveWhiteout):
            operation = replace(operation, number=self.next_number)
        outcome = super().outcome(operation, session, request, answered, stamp)
        for realm in region_rows.realms(self.state).values():
            if realm.primary == self.region:
                self.keep(realm.id, realm.epoch)
        return outcome

    def keep(self, realm: RealmId, epoch: int) -> None:
        """Record the current view of a realm."""
        kept, now = self.view_history.setdefault((realm, epoch), []), self.view(realm)
        self.terms.setdefault((realm, epoch), region_rows.realms(self.state)[realm])
        if not kept or kept[-1][1] != now:
            kept.append((LogIndex(len(self.log)), now))

    def view(self, realm: RealmId | None = None) -> View:
        """Return everything that users can see of a realm, or of all realms."""
        seen: View = {}
        for _, raw in self.store.range(*keys.table(b"I")):
            inode = records.INODE.decode(raw)
            if inode.links and realm in {None, inode.realm}:
                normalized = replace(inode, changed=LogIndex(0), protection=None, read_level=None, content=0, project=0)
                xattrs = [(key, records.XATTR.decode(row).value) for key, row in self.rows_of(b"X", inode.number)]
                names = [
                    (keys.entry_name(key), records.ENTRY.decode(row).number)
                    for key, row in self.rows_of(b"D", inode.number)
                ]
                content = self.read(inode.number) if inode.is_regular else b""
                seen[inode.number] = (normalized, xattrs, sorted(names), content)
                if constraints.exist(self.state, inode):
                    seen[inode.number] += constraints.compared(self.state, inode.number)
        return seen

    def rows_of(self, letter: bytes, number: InodeNumber) -> list[tuple[bytes, bytes]]:
        """The rows of an inode."""
        return list(self.store.range(*keys.rows_of(letter, number)))

    def restart(self) -> None:
        """Reload the state from the store."""
        self.state = State(self.store)

    def segment_id(self) -> SegmentId:
        """Return the next segment id."""
        return SegmentId((1 << 40) + len(self.written) + 1)


def create_first_region(name: str = "one") -> Site:
    """Create a region group and return its first region."""
    site = Site(name)
    site.do(CreateRegionGroup(GROUP, name))
    return site


def add_region(name: str, members: list[Site], *, witness: bool = False) -> Site:
    """Join a new region to the group: the members register it, and it registers them."""
    site, number = Site(name), regions.next_region(members[0].state)
    put_region = PutRegion(number, name, (), VolumeId(b""), b"", RegionAdminState.ACTIVE, witness)
    for member in members:
        member.do(put_region)
    known = [
        PutRegion(
            region.id,
            region.name,
            region.addresses,
            region.volume,
            region.ca_certificates,
            region.admin_state,
            region.witness,
        )
        for region in region_rows.regions(members[0].state)
    ]
    realms = tuple(map(shown, region_rows.realms(members[0].state).values()))
    site.do(JoinRegionGroup(GROUP, number, members[0].state.volume.seed, tuple(known), realms))
    return site


def three_sites() -> tuple[Site, Site, Site]:
    """Return three regions, of which the first is the primary."""
    site = create_first_region()
    two = add_region("two", [site])
    return site, two, add_region("three", [site, two])


def synced_sites() -> tuple[Site, Site, Site]:
    """Return three regions that have completed their first resync from the primary."""
    sites = three_sites()
    for site in sites[1:]:
        sync(sites[0], site)
    return sites


def catch_up_after_joining(primary: Site, site: Site) -> None:
    """Bring a new region, which may be a witness, up to date with the primary."""
    begins = primary.state.volume.outbox_after
    if region_rows.is_witness(site.state):
        site.do(Replicate(primary.region, cursor(site, primary), (), begins, everywhere=begins))
    else:
        sync(primary, site)
    ship(primary, site)


def cursor(site: Site, origin: Site) -> LogIndex:
    """Return how far a region has applied another region's outbox."""
    record = region_rows.find_region(site.state, origin.region)
    assert record is not None
    return record.applied


def next_batch(origin: Site, site: Site, rows: int) -> Replicate:
    """Return the next batch to replicate, with its data in segments of the receiver."""
    after = cursor(site, origin)
    assert outbox.reaches_back(origin.state, after)
    entries: list[Shipped] = []
    upto = after
    for index, row in outbox.shipped(origin.state, after, rows, 1 << 20):
        operation = row.operation
        if isinstance(operation, StoreData) and operation.segment is not None:
            operation = replace(operation, segment=site.segment(origin.written[operation.segment.id]))
        entries.append(Shipped(index, row.time, operation, row.seen, passable=row.passable))
        upto = index
    if len(entries) < rows:
        upto = origin.state.volume.changed
    return Replicate(origin.region, after, tuple(entries), upto)


def ship(origin: Site, site: Site, rows: int = 1000) -> LogIndex:
    """Replicate up to `rows` outbox rows and return the receiver's new position."""
    done = site.do(next_batch(origin, site, rows))
    origin.do(Acked(site.region, LogIndex(done.value)))
    return LogIndex(done.value)


def ship_without_data(origin: Site, site: Site) -> None:
    """Replicate the commands without their data, as when the origin has dropped its segments."""
    batch = next_batch(origin, site, 1000)
    site.do(replace(batch, entries=tuple(map(passed, batch.entries)), upto=batch.entries[-1].index))


def fetched(origin: Site, site: Site, pieces: tuple[Piece, ...]) -> StoreData:
    """Return the origin's current data for the pieces, with zeros where it no longer exists."""
    content = b""
    files: list[FileData] = []
    for number, offset, length in pieces:
        inode = origin.state.find_inode(number)
        data = b"" if inode is None else origin.read(number, offset, length)
        files.append(FileData(number, ((offset, length, len(content)),)))
        content += data.ljust(length, b"\0")
    return StoreData(site.segment(content), tuple(files))


def copy_of(state: State) -> State:
    """Return a snapshot of the state."""
    store = MemoryStore()
    for key, value in state.store.range(b"", b"\xff"):
        store.put(key, value)
    return State(store)


class _Region(Protocol):
    state: State


def run_merkle_diff(snapshot: State, site: _Region) -> tuple[MerkleDiffResult, SilentDivergence] | None:
    """Run the Merkle diff that precedes a full resync from `snapshot`. None means list all inodes."""
    state, region, resync_start = site.state, snapshot.volume.region, resync_source.begin(snapshot)
    if not resync_scope.is_diff_worthwhile(state, region, resync_start):
        return None
    diff = merkle.MerkleDiff((*merkle.lasts(state), *resync_start.lasts))
    trees = [
        merkle.MerkleTree(side, realms_of(side, region, single_primary=merge.has_merging(state)))
        for side in (state, snapshot)
    ]
    while spans := diff.question:
        diff.take(*(tree.subtrees(spans, lambda _: None) for tree in trees))
    differing, wanted = (
        resync_scope.differing(state, region, diff),
        resync_scope.question(state, region, diff, ()),
    )
    if differing is None:
        return None
    silent = resync_scope.silent(state, diff, resync_source.next_page(snapshot, wanted).unchanged)
    return attrs.evolve(differing, suspects=silent.suspects), silent


def sync(
    origin: Site,
    site: Site,
    steps: int = 1 << 30,
    executed: list[object] | None = None,
    suspects: SuspectInodes | None = None,
) -> bool:
    """Run a full resync for at most `steps` steps and return whether it finished.

    The steps are appended to `executed`.
    """
    snapshot = copy_of(origin.state)
    found = run_merkle_diff(snapshot, site)
    resync = catch_up(site.state, origin.region, resync_source.begin(snapshot), suspects, found[0] if found else None)
    return drive(resync, origin, site, steps, executed)


def listing_sync(origin: Site, site: Site, steps: int = 1 << 30, suspects: SuspectInodes | None = None) -> bool:
    """Like `sync`, but without a Merkle diff, as from a region with an older version."""
    return drive(catch_up(site.state, origin.region, resync_source.begin(origin.state), suspects), origin, site, steps)


def drive(
    resync: Generator[Step, ResyncStepResult, None],
    origin: Site,
    site: Site,
    steps: int,
    executed: list[object] | None = None,
) -> bool:
    """Run up to `steps` steps of a full resync while the origin is unchanged."""
    result: ResyncStepResult = None
    for _ in range(steps):
        try:
            step = resync.send(result)
        except StopIteration:
            return True
        if executed is not None:
            executed.append(step)
        match step:
            case ResyncQuery():
                result = resync_source.next_page(origin.state, step)
            case Fetch(pieces):
                result = fetched(origin, site, pieces)
            case Merge():
                raise AssertionError("active-active realms are synced by merging_sites.py")
            case Transfer():
                result = None
                site.do(step)
    return False


def force_promote(site: Site, realms: list[RealmRecord], steps: int = 1 << 30) -> bool:
    """Run up to `steps` commands of `dwd region promote --force`. Return False if it is refused."""
    try:
        partial_resync.check(site.state, realms)
    except RegionRefused:
        return False
    primaries = [
        region for region in region_rows.regions(site.state) if region.id in {realm.primary for realm in realms}
    ]
    for primary in primaries:
        site.do(replace(admin_state_command(primary, RegionAdminState.PAUSED), seen=None))
    site.do(partial_resync.opening(realms))
    for command in partial_resync.commands(site.state, realms, lambda _: None)[:steps]:
        site.do(command)
    for primary in primaries:
        site.do(replace(admin_state_command(primary, RegionAdminState.ACTIVE), seen=None))
    return True
