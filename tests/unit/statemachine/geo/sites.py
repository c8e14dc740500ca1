"""Several regions in one process: each a volume with a log of its own, and what goes from one to the other by hand."""

from collections.abc import Generator
from typing import Protocol, TypeAlias

import attrs
from msgspec.structs import replace

from dwd.geo.core import resync_scope, resync_source
from dwd.geo.core.resync_scope import SilentDivergence
from dwd.geo.core.resync_target import Fetch, Merge, MerkleDiffResult, Piece, ResyncStepResult, Step, catch_up
from dwd.geo.regions import standing_so
from dwd.model.errors import RegionRefused
from dwd.model.ids import InodeNumber, LogIndex, SegmentId, VolumeId
from dwd.model.region import RealmId, RegionAdminState, RegionId
from dwd.statemachine.geo import merge, merkle, outbox, partial_resync, regions
from dwd.statemachine.geo.comparison import realms_of
from dwd.statemachine.geo.realms import shown
from dwd.statemachine.geo.resync_messages import ResyncQuery, SuspectInodes
from dwd.statemachine.schema import keys, records, region_rows
from dwd.statemachine.schema.commands import FileData, MakeNode, Operation, Replicate, Shipped, StoreData, Transfer
from dwd.statemachine.schema.outcomes import Outcome
from dwd.statemachine.schema.records import RealmRecord
from dwd.statemachine.schema.region_commands import Acked, CreateRegionGroup, JoinRegionGroup, PutRegion
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from tests.unit.statemachine.volume import Volume

GROUP = b"g" * 16
View: TypeAlias = dict[InodeNumber, tuple[object, ...]]  # attributes, xattrs, names, bytes


class Site(Volume):
    """A region. `moments`: what its users saw of each realm that was at home here, by its epoch, since when."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self.name = name
        self.moments: dict[tuple[RealmId, int], list[tuple[LogIndex, View]]] = {}

    @property
    def region(self) -> RegionId:
        """Which one it is."""
        return self.state.volume.region

    def outcome(
        self, operation: Operation, session: bytes = b"", request: int = 0, answered: int = 0, stamp: int = 0
    ) -> Outcome:
        """Log a command and apply it; numbers are the region's own."""
        if isinstance(operation, MakeNode):
            operation = replace(operation, number=self.next_number)
        outcome = super().outcome(operation, session, request, answered, stamp)
        for realm in region_rows.realms(self.state).values():
            if realm.home == self.region:
                self.keep(realm.id, realm.epoch)
        return outcome

    def keep(self, realm: RealmId, epoch: int) -> None:
        """Note what is seen of a realm now."""
        kept, now = self.moments.setdefault((realm, epoch), []), self.view(realm)
        if not kept or kept[-1][1] != now:
            kept.append((LogIndex(len(self.log)), now))

    def view(self, realm: RealmId | None = None) -> View:
        """All that users see of a realm, or of everything."""
        seen: View = {}
        for _, raw in self.store.range(*keys.table(b"I")):
            inode = records.INODE.decode(raw)
            if inode.links and realm in {None, inode.realm}:
                ours = replace(inode, changed=LogIndex(0), protection=None, read_level=None)
                xattrs = [(key, records.XATTR.decode(row).value) for key, row in self.rows_of(b"X", inode.number)]
                names = [
                    (keys.entry_name(key), records.ENTRY.decode(row).number)
                    for key, row in self.rows_of(b"D", inode.number)
                ]
                content = self.read(inode.number) if inode.is_regular else b""
                seen[inode.number] = (ours, xattrs, sorted(names), content)
        return seen

    def rows_of(self, letter: bytes, number: InodeNumber) -> list[tuple[bytes, bytes]]:
        """The rows of an inode."""
        return list(self.store.range(*keys.rows_of(letter, number)))

    def restart(self) -> None:
        """Begin again with what the store has."""
        self.state = State(self.store)

    def segment_id(self) -> SegmentId:
        """The next one."""
        return SegmentId((1 << 40) + len(self.written) + 1)


def found(name: str = "one") -> Site:
    """The first region."""
    site = Site(name)
    site.do(CreateRegionGroup(GROUP, name))
    return site


def enter(name: str, members: list[Site], *, witness: bool = False) -> Site:
    """One more: each that is there hears of it, and it of them."""
    site, number = Site(name), regions.next_region(members[0].state)
    about = PutRegion(number, name, (), VolumeId(b""), b"", RegionAdminState.ACTIVE, witness)
    for member in members:
        member.do(about)
    known = [
        PutRegion(one.id, one.name, one.addresses, one.volume, one.authority, one.standing, one.witness)
        for one in region_rows.regions(members[0].state)
    ]
    realms = tuple(map(shown, region_rows.realms(members[0].state).values()))
    site.do(JoinRegionGroup(GROUP, number, members[0].state.volume.seed, tuple(known), realms))
    return site


def cursor(site: Site, origin: Site) -> LogIndex:
    """How far a region has another's outbox."""
    record = region_rows.find_region(site.state, origin.region)
    assert record is not None
    return record.applied


def parcel(origin: Site, site: Site, rows: int) -> Replicate:
    """What is to be applied next: the bytes are in a segment of the taker's."""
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
    """Bring some of it over; says where the taker is then."""
    done = site.do(parcel(origin, site, rows))
    origin.do(Acked(site.region, LogIndex(done.value)))
    return LogIndex(done.value)


def fetched(origin: Site, site: Site, pieces: tuple[Piece, ...]) -> StoreData:
    """The bytes as they stand at the origin now; zeros where there is nothing any more."""
    content = b""
    files: list[FileData] = []
    for number, offset, length in pieces:
        there = origin.state.find_inode(number)
        data = b"" if there is None else origin.read(number, offset, length)
        files.append(FileData(number, ((offset, length, len(content)),)))
        content += data.ljust(length, b"\0")
    return StoreData(site.segment(content), tuple(files))


def copy_of(state: State) -> State:
    """A snapshot."""
    store = MemoryStore()
    for key, value in state.store.range(b"", b"\xff"):
        store.put(key, value)
    return State(store)


class _Region(Protocol):
    state: State


def descended(snapshot: State, site: _Region) -> tuple[MerkleDiffResult, SilentDivergence] | None:
    """What a descent before a whole sync from that snapshot comes to; None: all inodes are to be listed."""
    state, region, begun = site.state, snapshot.volume.region, resync_source.begin(snapshot)
    if not resync_scope.is_worth_it(state, region, begun):
        return None
    descent = merkle.MerkleDiff((*merkle.lasts(state), *begun.lasts))
    trees = [
        merkle.MerkleTree(one, realms_of(one, region, single_home=merge.has_merging(state)))
        for one in (state, snapshot)
    ]
    while spans := descent.question:
        descent.take(*(tree.subtrees(spans, lambda _: None) for tree in trees))
    differing, wanted = (
        resync_scope.differing(state, region, descent),
        resync_scope.question(state, region, descent, ()),
    )
    if differing is None:
        return None
    silent = resync_scope.silent(state, descent, resync_source.answer(snapshot, wanted).unchanged)
    return attrs.evolve(differing, doubts=silent.doubts), silent


def sync(
    origin: Site,
    site: Site,
    steps: int = 1 << 30,
    told: list[object] | None = None,
    doubts: SuspectInodes | None = None,
) -> bool:
    """A whole sync; after so many steps it is broken off. Says whether it came to its end; `told`: all steps."""
    snapshot = copy_of(origin.state)
    found = descended(snapshot, site)
    going = catch_up(site.state, origin.region, resync_source.begin(snapshot), doubts, found[0] if found else None)
    return drive(going, origin, site, steps, told)


def listing_sync(origin: Site, site: Site, steps: int = 1 << 30, doubts: SuspectInodes | None = None) -> bool:
    """The same without a descent, as from an older region."""
    return drive(catch_up(site.state, origin.region, resync_source.begin(origin.state), doubts), origin, site, steps)


def drive(
    going: Generator[Step, ResyncStepResult, None],
    origin: Site,
    site: Site,
    steps: int,
    told: list[object] | None = None,
) -> bool:
    """So many steps of a whole sync, while the origin stands still."""
    answer: ResyncStepResult = None
    for _ in range(steps):
        try:
            step = going.send(answer)
        except StopIteration:
            return True
        if told is not None:
            told.append(step)
        match step:
            case ResyncQuery():
                answer = resync_source.answer(origin.state, step)
            case Fetch(pieces):
                answer = fetched(origin, site, pieces)
            case Merge():
                raise AssertionError("active-active realms are synced by merging_sites.py")
            case Transfer():
                answer = None
                site.do(step)
    return False


def take_mixtures(site: Site, realms: list[RealmRecord], steps: int = 1 << 30) -> bool:
    """As `dwd region promote --force` does, or so many of its commands. False: it is refused."""
    try:
        partial_resync.check(site.state, realms)
    except RegionRefused:
        return False
    homes = [one for one in region_rows.regions(site.state) if one.id in {realm.home for realm in realms}]
    for home in homes:
        site.do(replace(standing_so(home, RegionAdminState.PAUSED), seen=None))
    site.do(partial_resync.opening(realms))
    for command in partial_resync.commands(site.state, realms, lambda _: None)[:steps]:
        site.do(command)
    for home in homes:
        site.do(replace(standing_so(home, RegionAdminState.ACTIVE), seen=None))
    return True
