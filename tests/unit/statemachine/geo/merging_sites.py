"""Regions in memory that may all change one tree: what one did reaches another when a test says so."""

import copy
import errno
import stat
from itertools import accumulate, count, permutations

from msgspec.structs import replace

from dwd.geo.core import resync_source
from dwd.geo.core.resync_target import Fetch, Merge, MerkleDiffResult, ResyncStepResult, Step, catch_up, opening
from dwd.maintenance.core.metadata_check import survey
from dwd.model.ids import EVERY_INODE, ROOT, BrickId, Epoch, InodeNumber, LogIndex, SegmentId, VolumeId, segment_id
from dwd.model.protection import Protection
from dwd.model.region import ROOT_REALM, GeoLevel, RealmMode, RegionAdminState, RegionId
from dwd.model.segment import Extent, Segment
from dwd.statemachine.apply import apply
from dwd.statemachine.geo import merge, outbox, stable_cut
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
from tests.unit.maintenance.core.compaction import plan_compaction, plan_inline
from tests.unit.statemachine.geo.sites import descended

SEED = 7
GROUP = bytes(range(16))
NAMES = {1: "eu", 2: "us", 3: "asia", 4: "asia-again"}
FILE, DIRECTORY, LINK = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755, stat.S_IFLNK | 0o777
_NONE = Protection(1, 0)
_segments = count(1)
WRITTEN: dict[SegmentId, bytes] = {}  # of all sites


def stored(payload: bytes) -> Segment:
    """A segment as a daemon has written it."""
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
        of: int,
        skew: int = 0,
        mode: RealmMode = RealmMode.ACTIVE_ACTIVE,
        realms: tuple[PutRealm, ...] = (),
    ) -> None:
        """`realms`: what it is told when it joins, if there are more than the root's."""
        self.number = RegionId(number)
        self.skew = skew  # of its clock, in ns
        self.state = State(MemoryStore())
        self.group: dict[RegionId, Site] = {self.number: self}  # whom it can ask: one map for all
        self.index = 0
        self.clock = 0
        realm = PutRealm(ROOT_REALM, ROOT, RegionId(1), 1, mode, GeoLevel.LOCAL)
        regions = tuple(_region(n + 1) for n in range(of))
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
        """Log a command at a time, as this region's clock has it."""
        self.index += 1
        self.clock = max(self.clock, now + self.skew if now else 0)
        return apply(self.state, LogIndex(self.index), Command(self.clock, operation))

    def do(self, operation: Operation, now: int) -> Done:
        """What must succeed."""
        outcome = self.outcome(operation, now)
        assert isinstance(outcome, Done), (operation, outcome)
        return outcome

    def next_number(self) -> InodeNumber:
        """For a new inode."""
        return InodeNumber(self.state.volume.next_number)

    def about(self, region: RegionId, standing: RegionAdminState) -> PutRegion:
        """Say how another region stands."""
        return replace(_region(region), standing=standing)

    def cursor(self, other: "Site") -> LogIndex:
        """How far this region has the outbox of another."""
        record = region_rows.find_region(self.state, other.number)
        assert record is not None
        return record.applied

    def is_member(self, other: "Site") -> bool:
        """Whether another region knows this one, and has not removed it."""
        record = region_rows.find_region(other.state, self.number)
        return record is not None and record.is_present

    def is_torn(self, other: "Site") -> bool:
        """Whether a whole sync of another has to come, or to end."""
        record = region_rows.find_region(self.state, other.number)
        return record is not None and record.torn

    def replicate(self, operation: Replicate, now: int) -> None:
        """It may be refused only for a stamp that is far ahead of our clock."""
        outcome = self.outcome(operation, now)
        is_ahead = any(merge.is_ahead(entry, self.clock) for entry in operation.entries)
        assert isinstance(outcome, Done) or (is_ahead and outcome.number == errno.ETIME), (operation, outcome)

    def fetch(self, other: "Site", now: int, limit: int = 1000) -> int:
        """Have some of what another region did, with its bytes in segments of our own; says how much came."""
        after = self.cursor(other)
        entries = _shipped(other, after, limit)
        if not entries:
            return 0
        self.replicate(Replicate(other.number, after, entries, entries[-1].index), now)
        return sum(entry.index <= self.cursor(other) for entry in entries)

    def repeat(self, other: "Site", now: int) -> None:
        """Have something again that has come before: it is void. Its bytes may be collected by now, so none come."""
        entries = _rows(other, LogIndex(0), 3)
        if entries and entries[-1].index <= self.cursor(other):
            before = self.tree()
            self.do(Replicate(other.number, other.begun, entries, entries[-1].index), now)
            assert self.tree() == before

    def restart(self) -> None:
        """A crash: what is not in the store is gone."""
        self.state = State(self.state.store)

    def housekeep(self, now: int, *, has_room: bool = False) -> None:
        """What a region does for itself: it forgets what was removed, and packs bytes anew.

        `has_room`: for dead segments that another region has not said to have.
        """
        self.do(Reap(tuple(self.state.orphans())), now)
        for plan in (plan_inline(self.state, _NONE), plan_compaction(self.state, SegmentId(0), _NONE)[0]):
            if plan.moves:
                segment = stored(b"".join(self._bytes(move.extent) for move in plan.moves))
                ends = accumulate((move.extent.length for move in plan.moves), initial=0)
                moves = tuple(move.relocation(at) for move, at in zip(plan.moves, ends, strict=False))
                self.do(Relocate(segment, moves), now)
        awaited = PinnedSegments(self.state)
        while has_room and awaited.read_on():
            pass
        garbage = tuple(one.id for one in self.state.segments(b"G") if not (has_room and awaited.is_awaited(one)))
        for number in garbage:
            del WRITTEN[number]
        self.do(ForgetSegments(garbage), now)

    def _bytes(self, extent: Extent) -> bytes:
        return extent.data if extent.inline else WRITTEN[extent.segment][extent.at : extent.at + extent.length]

    def tree(self) -> dict[bytes, object]:
        """All that users see, by path."""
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
        """Files and links by path, with what is in them; directories with a slash."""
        return {path: one[-1] if not path.endswith(b"/") else b"" for path, one in self.tree().items()}  # type: ignore[index]

    def check(self) -> None:
        """Whether a survey finds nothing."""
        assert survey(self.state, lambda _: None).defects == []

    def kept(self) -> int:
        """How many changes are remembered."""
        return sum(1 for _ in self.state.store.range(*keys.table(b"L")))


def _rows(origin: Site, after: LogIndex, limit: int) -> tuple[Shipped, ...]:
    rows = outbox.shipped(origin.state, after, limit, 1 << 30)
    return tuple(Shipped(index, row.time, row.operation, row.seen, row.meant) for index, row in rows)


def _shipped(origin: Site, after: LogIndex, limit: int) -> tuple[Shipped, ...]:
    """What a region lacks: the bytes of that must still be there."""
    return tuple(map(_ours, _rows(origin, after, limit)))


def _ours(entry: Shipped) -> Shipped:
    """With its bytes in a segment of the region that fetches them."""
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
    """So many regions that share an empty tree; the last, if they are `late`, need a whole sync of it first."""
    made = [Site(n + 1, number, skews[n], mode) for n in range(number)]
    group = {site.number: site for site in made}
    for site in made:
        site.group = group
    for site in made[1 : number - late]:
        for other in made:
            if other is not site:
                site.do(Transfer(other.number, other.begun, EVERY_INODE), 0)
    for other in made[1:]:
        made[0].do(Transfer(other.number, other.begun, EVERY_INODE), 0)
    return made


def copy_rows(site: Site, origin: Site, now: int) -> None:
    """A whole sync that brings active-active realms: it is tried until the home has heard enough for a cut."""
    for _ in range(3):
        sync(site, origin, now)
        if not site.is_torn(origin):
            return
        quieten([one for one in origin.group.values() if one.is_member(origin)], now)
    raise AssertionError("it does not end")


def sync(site: Site, origin: Site, now: int) -> None:
    """Have all rows of another region as they are there, with their bytes in segments of our own."""
    found = descended(origin.state, site)
    drive(site, origin, now, found[0] if found else None)


def _opened(site: Site, origin: Site, now: int) -> tuple[Site, ResyncSnapshot] | None:
    """What a whole sync is made from, as ResyncClient has it. None: it cannot begin yet."""
    origin.outcome(AwaitSync(site.number), now)
    begun, copied = resync_source.begin(origin.state), merge.copied_from(site.state)
    if origin.number not in copied:
        if not copied:
            return origin, begun
        site.do(opening(site.state, origin.number, begun), now)
        _merge(site, origin, begun.upto, now)
        return None
    snapshot = copy.copy(origin)
    snapshot.state, cut = stable_cut.cut(origin.state, site.number)
    begun = replace(begun, cut=cut)
    first = opening(site.state, origin.number, begun)
    if site.outcome(first, now) == Refused(errno.ETIME):
        return None
    asked = ((origin.group[region], after) for region, after in stable_cut.to_ask(site.state, first))
    answers = (site.is_member(one) and outbox.reaches_back(one.state, after) for one, after in asked)
    is_ready = not stable_cut.lacks_ours(site.state, first) and stable_cut.is_enough(site.state, first) and all(answers)
    is_put_off = not is_ready and stable_cut.is_behind(site.state, _turns(site, now))
    if is_put_off != merge_rows.is_put_off(site.state, origin.number):
        site.do(DeferCopy(origin.number, is_put_off), now)
    if is_ready:
        return snapshot, begun
    _merge(site, origin, begun.upto, now)
    return None


def _turns(site: Site, now: int) -> list[int]:
    """Of all that answer, as RegionGossip does."""
    others = [one for one in (site.group[other.id] for other in stable_cut.others(site.state)) if site.is_member(one)]
    for one in others:
        if stable_cut.says_word(one.state):
            one.do(Confirm(), now)
    return [stable_cut.turn(one.state) for one in others]


def _merge(site: Site, origin: Site, upto: LogIndex, now: int) -> None:
    """Its changes of active-active realms and no others, unless a copy holds them up."""
    if not merge.held_up_by(site.state):
        after = site.cursor(origin)
        entries = tuple(one for one in _shipped(origin, after, 0) if one.meant is not None and one.index <= upto)
        site.replicate(Replicate(origin.number, after, entries, upto), now)


def drive(site: Site, origin: Site, now: int, differing: MerkleDiffResult | None, steps: int = 1 << 30) -> list[Step]:
    """So many steps of a whole sync that goes by that descent, or lists all; says which they were."""
    copied = merge.copied_from(site.state)
    opened = _opened(site, origin, now)
    if opened is None:
        return []
    snapshot, begun = opened
    going = catch_up(site.state, origin.number, begun, None, differing)
    answer: ResyncStepResult = None
    told: list[Step] = []
    for _ in range(steps):
        if len(told) == 1 and merge.copied_from(site.state) != copied:
            return drive(site, origin, now, differing, steps)  # it begins again
        try:
            step = going.send(answer)
        except StopIteration:
            break
        answer = None
        told.append(step)
        match step:
            case ResyncQuery():
                answer = resync_source.answer(snapshot.state, step)
            case Fetch(pieces=pieces):
                raw = [snapshot.read(number)[offset : offset + length] for number, offset, length in pieces]
                ends = list(accumulate(map(len, raw), initial=0))
                files = [FileData(n, ((o, length, at),)) for (n, o, length), at in zip(pieces, ends, strict=False)]
                answer = StoreData(stored(b"".join(raw)), tuple(files))
            case Merge(upto=upto):
                _merge(site, origin, upto, now)
                if site.cursor(origin) != upto:
                    break  # something has to come first: it is broken off
            case _:
                if not _is_logged(site, step, begun, now):
                    break
    return told


def _is_logged(site: Site, step: Transfer, begun: ResyncSnapshot, now: int) -> bool:
    """A copy may be refused, and begins again: at its end, a realm may have left that home meanwhile."""
    is_late = begun.cut is not None and _has_later_rows(site, step)
    outcome = site.outcome(step, now)
    if is_late or (isinstance(outcome, Refused) and step.through and step.cut is not None):
        assert outcome == Refused(errno.ESTALE), (step, outcome)
        return False
    assert isinstance(outcome, Done), (step, outcome)
    return True


def _has_later_rows(site: Site, step: Transfer) -> bool:
    """Of a try that was broken off: less is settled for a while, when the home has heard of one more region."""
    record = region_rows.find_region(site.state, step.region)
    return record is not None and any(moment > step.upto for _, moment in record.copied)


def exchange(all_sites: list[Site], now: int) -> None:
    """Everybody has what everybody did."""
    pairs, before = list(permutations(all_sites, 2)), None
    while (cursors := [site.cursor(other) for site, other in pairs]) != before:
        before = cursors
        for site, other in pairs:
            site.fetch(other, now)


def quieten(all_sites: list[Site], now: int) -> None:
    """Until nobody owes anybody a word."""
    exchange(all_sites, now)
    while [site.do(Confirm(), now) for site in all_sites if merge.owes_word(site.state)]:
        exchange(all_sites, now)


def make(site: Site, name: bytes, now: int, mode: int = FILE, parent: InodeNumber = ROOT) -> InodeNumber:
    """Make a node."""
    target = b"target" if stat.S_ISLNK(mode) else b""
    number = site.next_number()
    site.do(MakeNode(parent, name, number, mode, 1000, 1000, 0, target), now)
    return number


def write(number: InodeNumber, offset: int, data: bytes, *, inline: bool = False) -> StoreData:
    """Bytes of one file."""
    if inline:
        return StoreData(None, (FileData(number, (), ((offset, data),), 5, None),))
    return StoreData(stored(data), (FileData(number, ((offset, len(data), 0),), (), 5, None),))
