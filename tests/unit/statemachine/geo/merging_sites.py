"""In-memory regions that can all change one tree; the test decides when changes are replicated."""

import copy
import errno
import stat
from itertools import accumulate, count, permutations

from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.resync_target import Fetch, Merge, MerkleDiffResult, ResyncStepResult, Step, catch_up, opening
from dwd.model.ids import EVERY_INODE, ROOT, BrickId, Epoch, InodeNumber, LogIndex, SegmentId, VolumeId, segment_id
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState, RegionId
from dwd.model.segment import Extent, Segment
from dwd.statemachine.apply import apply
from dwd.statemachine.geo import hybrid_clock, merge, outbox, stable_cut
from dwd.statemachine.geo.pinned_segments import PinnedSegments
from dwd.statemachine.geo.resync_messages import ResyncQuery, ResyncSnapshot
from dwd.statemachine.namespace.queries import extents_within, list_directory, list_xattrs
from dwd.statemachine.schema import keys, merge_rows, region_rows
from dwd.statemachine.schema.commands import (
    Command,
    FileData,
    ForgetSegments,
    MakeNode,
    MakeVolume,
    Operation,
    Reap,
    Relocate,
    Replicate,
    Shipped,
    StoreData,
    Transfer,
)
from dwd.statemachine.schema.outcomes import Done, Outcome, Refused
from dwd.statemachine.schema.region_commands import (
    AwaitSync,
    Confirm,
    CreateRegionGroup,
    DeferCopy,
    JoinRegionGroup,
    MergeByName,
    PutRealm,
    PutRegion,
)
from dwd.statemachine.schema.state import State
from dwd.statemachine.schema.store_memory import MemoryStore
from dwd.storage.maintenance.core.metadata_check import survey
from tests.unit.statemachine.geo.sites import run_merkle_diff
from tests.unit.storage.maintenance.core.compaction import plan_compaction, plan_inline

SEED = 7
GROUP = bytes(range(16))
NAMES = {1: "eu", 2: "us", 3: "asia", 4: "asia-again"}
FILE, DIRECTORY, LINK = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777
_NONE = Protection(1, 0)
_segments = count(1)
WRITTEN: dict[SegmentId, bytes] = {}  # shared by all sites


def stored(payload: bytes) -> Segment:
    """Return a segment record as a daemon would write it, and remember its payload."""
    number = segment_id(Epoch(0), next(_segments))
    WRITTEN[number] = payload
    return Segment(LogIndex(0), number, _NONE, len(payload), 0, (BrickId(1),), bytes(32))


def _region(number: int) -> PutRegion:
    return PutRegion(RegionId(number), NAMES[number], (), VolumeId(b""), b"", RegionAdminState.ACTIVE)


class Site:
    """One region."""

    def __init__(
        self,
        number: int,
        region_count: int,
        skew: int = 0,
        mode: RealmMode = RealmMode.ACTIVE_ACTIVE,
        realms: tuple[PutRealm, ...] = (),
    ) -> None:
        """Create or join the group. `realms` lists the realms sent on joining, if the root is not the only one."""
        self.number = RegionId(number)
        self.skew = skew  # clock skew in ns
        self.state = State(MemoryStore())
        self.group: dict[RegionId, Site] = {self.number: self}  # the regions that it can query; all share one map
        self.index = 0
        self.clock = 0
        realm = PutRealm(ROOT_REALM, ROOT, RegionId(1), 1, mode, GeoLevel.LOCAL)
        regions = tuple(_region(n + 1) for n in range(region_count))
        self.do(MakeVolume(SEED, 0, 0, 0o755), 0)
        if number == 1:
            self.do(CreateRegionGroup(GROUP, NAMES[1]), 0)
            for region in regions[1:]:
                self.do(region, 0)
            self.do(realm, 0)
        else:
            self.do(JoinRegionGroup(GROUP, self.number, SEED, regions, realms or (realm,)), 0)
        self.do(MergeByName(), 0)
        self.begun = LogIndex(self.index)

    def outcome(self, operation: Operation, now: int) -> Outcome:
        """Log and apply a command at time `now`, skewed by this region's clock."""
        self.index += 1
        self.clock = max(self.clock, now + self.skew if now else 0)
        return apply(self.state, LogIndex(self.index), Command(self.clock, operation))

    def do(self, operation: Operation, now: int) -> Done:
        """Apply an operation that must succeed."""
        outcome = self.outcome(operation, now)
        assert isinstance(outcome, Done), (operation, outcome)
        return outcome

    def next_number(self) -> InodeNumber:
        """Return the next free inode number."""
        return InodeNumber(self.state.volume.next_number)

    def region_command(self, region: RegionId, admin_state: RegionAdminState) -> PutRegion:
        """Return a command that sets another region's admin state."""
        return replace(_region(region), admin_state=admin_state)

    def cursor(self, other: "Site") -> LogIndex:
        """Return how far this region has applied another region's outbox."""
        record = region_rows.find_region(self.state, other.number)
        assert record is not None
        return record.applied

    def is_member(self, other: "Site") -> bool:
        """Whether another region knows this one, and has not removed it."""
        record = region_rows.find_region(other.state, self.number)
        return record is not None and record.is_present

    def needs_resync(self, other: "Site") -> bool:
        """Return whether a full resync from another region is pending or in progress."""
        record = region_rows.find_region(self.state, other.number)
        return record is not None and record.partially_resynced

    def replicate(self, operation: Replicate, now: int) -> None:
        """Apply replicated changes, which may be refused only for a stamp far ahead of the local clock."""
        outcome = self.outcome(operation, now)
        is_ahead = any(entry.time > self.clock + hybrid_clock.AHEAD_NS_MAX for entry in operation.entries)
        assert isinstance(outcome, Done) or (is_ahead and outcome.number == errno.ETIME), (operation, outcome)

    def fetch(self, other: "Site", now: int, limit: int = 1000) -> int:
        """Replicate up to `limit` changes of another region into local segments, and return how many applied."""
        after = self.cursor(other)
        entries = _shipped(other, after, limit)
        if not entries:
            return 0
        self.replicate(Replicate(other.number, after, entries, entries[-1].index), now)
        return sum(entry.index <= self.cursor(other) for entry in entries)

    def repeat(self, other: "Site", now: int) -> None:
        """Redeliver applied changes, which must have no effect. No data is sent: it may be collected already."""
        entries = _rows(other, LogIndex(0), 3)
        if entries and entries[-1].index <= self.cursor(other):
            before = self.tree()
            self.do(Replicate(other.number, other.begun, entries, entries[-1].index), now)
            assert self.tree() == before

    def restart(self) -> None:
        """Simulate a crash: everything that is not in the store is lost."""
        self.state = State(self.state.store)

    def run_maintenance(self, now: int, *, has_space: bool = False) -> None:
        """Run the region's local maintenance: reap orphans, compact segments and collect garbage.

        With `has_space`, dead segments that another region has not acknowledged are kept.
        """
        self.do(Reap(tuple(self.state.orphans())), now)
        for plan in (plan_inline(self.state, _NONE), plan_compaction(self.state, SegmentId(0), _NONE)[0]):
            if plan.moves:
                segment = stored(b"".join(self._bytes(move.extent) for move in plan.moves))
                ends = accumulate((move.extent.length for move in plan.moves), initial=0)
                moves = tuple(move.relocation(at) for move, at in zip(plan.moves, ends, strict=False))
                self.do(Relocate(segment, moves), now)
        awaited = PinnedSegments(self.state)
        while has_space and awaited.read_next_rows():
            pass
        garbage = tuple(
            segment.id for segment in self.state.segments(b"G") if not (has_space and awaited.is_awaited(segment))
        )
        for number in garbage:
            del WRITTEN[number]
        self.do(ForgetSegments(garbage), now)

    def _bytes(self, extent: Extent) -> bytes:
        return extent.data if extent.inline else WRITTEN[extent.segment][extent.at : extent.at + extent.length]

    def tree(self) -> dict[bytes, object]:
        """Return everything that users can see, by path."""
        found: dict[bytes, object] = {}
        self._walk(ROOT, b"", found)
        return found

    def _walk(self, number: InodeNumber, path: bytes, found: dict[bytes, object]) -> None:
        state = self.state
        inode = state.inode(number)
        xattrs = {name: state.find_xattr(number, name) for name in list_xattrs(state, number)}
        seen = (
            number,
            inode.mode,
            inode.links,
            inode.uid,
            inode.gid,
            inode.atime,
            inode.mtime,
            inode.ctime,
            inode.size,
        )
        content = self.read(number) if inode.is_regular else inode.target
        found[path or b"/"] = (*seen, inode.allocated, inode.device, inode.parent, inode.xattr_bytes, xattrs, content)
        if inode.is_directory:
            listed, complete = list_directory(state, number, 0, 10_000)
            assert complete
            for entry in listed:
                self._walk(entry.inode.number, path + b"/" + entry.name, found)

    def read(self, number: InodeNumber) -> bytes:
        """The bytes of a file."""
        size = self.state.inode(number).size
        content = bytearray(size)
        for start, extent in extents_within(self.state, number, 0, size):
            raw = self._bytes(extent)
            assert len(raw) == extent.length
            content[start : start + extent.length] = raw
        return bytes(content)

    def contents(self) -> dict[bytes, bytes]:
        """Return the contents of files and symbolic links by path; directories are empty."""
        return {path: row[-1] if not path.endswith(b"/") else b"" for path, row in self.tree().items()}  # type: ignore[index]

    def check(self) -> None:
        """Assert that the metadata check finds no defects."""
        assert survey(self.state, lambda _: None).defects == []

    def kept(self) -> int:
        """Return the number of retained change records."""
        return sum(1 for _ in self.state.store.range(*keys.table(b"L")))


def _rows(origin: Site, after: LogIndex, limit: int) -> tuple[Shipped, ...]:
    rows = outbox.shipped(origin.state, after, limit, 1 << 30)
    return tuple(Shipped(index, row.time, row.operation, row.seen, row.meant) for index, row in rows)


def _shipped(origin: Site, after: LogIndex, limit: int) -> tuple[Shipped, ...]:
    """Return the outbox entries that a region lacks. Their data must still exist."""
    return tuple(map(_with_local_segment, _rows(origin, after, limit)))


def _with_local_segment(entry: Shipped) -> Shipped:
    """Copy an entry's data into a segment of the fetching region."""
    operation = entry.operation
    if not isinstance(operation, StoreData) or operation.segment is None:
        return entry
    segment = stored(WRITTEN[operation.segment.id])
    return Shipped(entry.index, entry.time, StoreData(segment, operation.files), entry.seen, entry.meant)


def sites(
    number: int,
    skews: tuple[int, ...] = (0, 0, 0),
    mode: RealmMode = RealmMode.ACTIVE_ACTIVE,
    late: int = 0,
) -> list[Site]:
    """Return regions that share an empty tree. The last `late` of them still need a full resync."""
    created = [Site(n + 1, number, skews[n], mode) for n in range(number)]
    group = {site.number: site for site in created}
    for site in created:
        site.group = group
    for site in created[1 : number - late]:
        for other in created:
            if other is not site:
                site.do(Transfer(other.number, other.begun, EVERY_INODE), 0)
    for other in created[1:]:
        created[0].do(Transfer(other.number, other.begun, EVERY_INODE), 0)
    return created


def copy_rows(site: Site, origin: Site, now: int) -> None:
    """Run a full resync of active-active realms, retrying until the primary can compute a stable cut."""
    for _ in range(3):
        sync(site, origin, now)
        if not site.needs_resync(origin):
            return
        quiesce([member for member in origin.group.values() if member.is_member(origin)], now)
    raise AssertionError("the resync does not finish")


def sync(site: Site, origin: Site, now: int) -> None:
    """Resync all rows from another region, with their data in local segments."""
    found = run_merkle_diff(origin.state, site)
    drive(site, origin, now, found[0] if found else None)


def _begin_resync(site: Site, origin: Site, now: int) -> tuple[Site, ResyncSnapshot] | None:
    """Return the snapshot for a full resync, as ResyncClient does, or None if it cannot start yet."""
    origin.outcome(AwaitSync(site.number), now)
    resync_start, copied = resync_source.begin(origin.state), merge.copied_from(site.state)
    if origin.number not in copied:
        if not copied:
            return origin, resync_start
        site.do(opening(site.state, origin.number, resync_start), now)
        _merge(site, origin, resync_start.upto, now)
        return None
    snapshot = copy.copy(origin)
    snapshot.state, cut = stable_cut.cut(origin.state, site.number)
    resync_start = replace(resync_start, cut=cut)
    first = opening(site.state, origin.number, resync_start)
    if site.outcome(first, now) == Refused(errno.ETIME):
        return None
    to_verify = ((origin.group[region], after) for region, after in stable_cut.regions_to_verify(site.state, first))
    have_outbox = (site.is_member(peer) and outbox.reaches_back(peer.state, after) for peer, after in to_verify)
    is_ready = (
        not stable_cut.lacks_local_changes(site.state, first)
        and stable_cut.is_enough(site.state, first)
        and all(have_outbox)
    )
    is_deferred = not is_ready and stable_cut.is_behind(site.state, _poll_copy_turns(site, now))
    if is_deferred != merge_rows.is_deferred(site.state, origin.number):
        site.do(DeferCopy(origin.number, is_deferred), now)
    if is_ready:
        return snapshot, resync_start
    _merge(site, origin, resync_start.upto, now)
    return None


def _poll_copy_turns(site: Site, now: int) -> list[int]:
    """Return the copy turns of all peers that respond, as RegionGossip does."""
    peers = [
        member for member in (site.group[other.id] for other in stable_cut.others(site.state)) if site.is_member(member)
    ]
    for peer in peers:
        if stable_cut.should_confirm(peer.state):
            peer.do(Confirm(), now)
    return [stable_cut.turn(peer.state) for peer in peers]


def _merge(site: Site, origin: Site, upto: LogIndex, now: int) -> None:
    """Apply only the origin's changes to active-active realms, unless a resync blocks them."""
    if not merge.blocking_primaries(site.state):
        after = site.cursor(origin)
        entries = tuple(
            shipped for shipped in _shipped(origin, after, 0) if shipped.meant is not None and shipped.index <= upto
        )
        site.replicate(Replicate(origin.number, after, entries, upto), now)


def drive(site: Site, origin: Site, now: int, differing: MerkleDiffResult | None, steps: int = 1 << 30) -> list[Step]:
    """Run up to `steps` steps of a full resync, by Merkle diff or full listing, and return those steps."""
    copied = merge.copied_from(site.state)
    opened = _begin_resync(site, origin, now)
    if opened is None:
        return []
    snapshot, resync_start = opened
    resync = catch_up(site.state, origin.number, resync_start, None, differing)
    result: ResyncStepResult = None
    executed: list[Step] = []
    for _ in range(steps):
        if len(executed) == 1 and merge.copied_from(site.state) != copied:
            return drive(site, origin, now, differing, steps)  # the resync restarts
        try:
            step = resync.send(result)
        except StopIteration:
            break
        result = None
        executed.append(step)
        match step:
            case ResyncQuery():
                result = resync_source.next_page(snapshot.state, step)
            case Fetch(pieces=pieces):
                raw = [snapshot.read(number)[offset : offset + length] for number, offset, length in pieces]
                ends = list(accumulate(map(len, raw), initial=0))
                files = [FileData(n, ((o, length, at),)) for (n, o, length), at in zip(pieces, ends, strict=False)]
                result = StoreData(stored(b"".join(raw)), tuple(files))
            case Merge(upto=upto):
                _merge(site, origin, upto, now)
                if site.cursor(origin) != upto:
                    break  # an earlier change must arrive first, so the resync is interrupted
            case _:
                if not _log_transfer(site, step, resync_start, now):
                    break
    return executed


def _log_transfer(site: Site, step: Transfer, resync_start: ResyncSnapshot, now: int) -> bool:
    """Log a resync step. It may be refused, restarting the resync, if a realm has changed its primary."""
    is_stale = resync_start.cut is not None and _has_later_rows(site, step)
    outcome = site.outcome(step, now)
    if is_stale or (isinstance(outcome, Refused) and step.through and step.cut is not None):
        assert outcome == Refused(errno.ESTALE), (step, outcome)
        return False
    assert isinstance(outcome, Done), (step, outcome)
    return True


def _has_later_rows(site: Site, step: Transfer) -> bool:
    """Return whether an interrupted attempt copied later rows.

    The stable cut moves back for a while when the primary learns of another region.
    """
    record = region_rows.find_region(site.state, step.region)
    return record is not None and any(index > step.upto for _, index in record.copied)


def exchange(all_sites: list[Site], now: int) -> None:
    """Replicate until every region has the changes of all others."""
    pairs, before = list(permutations(all_sites, 2)), None
    while (cursors := [site.cursor(other) for site, other in pairs]) != before:
        before = cursors
        for site, other in pairs:
            site.fetch(other, now)


def quiesce(all_sites: list[Site], now: int) -> None:
    """Replicate and confirm until no region owes an acknowledgment."""
    exchange(all_sites, now)
    while [site.do(Confirm(), now) for site in all_sites if merge.owes_ack(site.state)]:
        exchange(all_sites, now)


def make(site: Site, name: bytes, now: int, mode: int = FILE, parent: InodeNumber = ROOT) -> InodeNumber:
    """Create a file, directory or other inode."""
    target = b"target" if stat.S_ISLNK(mode) else b""
    number = site.next_number()
    site.do(MakeNode(parent, name, number, mode, 1000, 1000, 0, target), now)
    return number


def write(number: InodeNumber, offset: int, data: bytes, *, inline: bool = False) -> StoreData:
    """Return a StoreData that writes to one file."""
    if inline:
        return StoreData(None, (FileData(number, (), ((offset, data),), 5, None),))
    return StoreData(stored(data), (FileData(number, ((offset, len(data), 0),), (), 5, None),))
