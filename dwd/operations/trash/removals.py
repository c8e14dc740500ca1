"""The paths of the trash's records, and which records one removal consists of. Pure."""

import heapq
import stat
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import lru_cache
from operator import itemgetter
from typing import Final, NamedTuple

import xxhash
from msgspec.structs import replace

from dwd.model.ids import ROOT, InodeNumber
from dwd.model.partition_ids import ROOT_GROUP
from dwd.model.units import NS_PER_S
from dwd.statemachine.namespace.trash import INHERITED_ACTOR
from dwd.statemachine.schema.records import RemovalRecord, RemovedSettings
from dwd.wire.admin.trash import PurgedRemovals

_PROCESS_PAUSE_NS: Final = 120 * NS_PER_S  # a longer pause ends a removal; this covers a failover
_UNKNOWN_PAUSE_NS: Final = 30 * NS_PER_S  # the same if the actor is unknown, as between S3 requests
_PURGED_ACTORS_MAX: Final = 64  # the earlier ones are merged
_CACHED_PATHS: Final = 4096


class Item(NamedTuple):
    """A row of table 0, with the path that its name would have today."""

    group: int
    key: bytes
    record: RemovalRecord
    path: bytes

    @property
    def id(self) -> str:
        """A short name that tells it from the other items with its path."""
        return xxhash.xxh32_hexdigest(self.key)

    @property
    def order(self) -> tuple[int, int, int]:
        """Its position in time."""
        return self.record.time, self.record.changed, self.record.parent_mtime

    @property
    def is_directory(self) -> bool:
        """Whether it was a directory."""
        return stat.S_ISDIR(self.record.kind)


def is_within(path: bytes, top: bytes) -> bool:
    """Return whether a path is `top` or below it. The root's path is empty."""
    return path == top or path.startswith(top + b"/")


class Directories:
    """The directories, removed or not, that lead to the records. Its size depends on their number only."""

    def __init__(self) -> None:
        self.names: dict[InodeNumber, tuple[InodeNumber, bytes]] = {}  # the parent and the name
        self.removed: dict[InodeNumber, RemovalRecord] = {}
        self.hard_links: set[InodeNumber] = set()  # the files that may have several records
        self._latest: dict[InodeNumber, RemovalRecord] = {}  # of each directory's entries
        self._partition_quotas: dict[InodeNumber, tuple[int, int] | None] = {}
        self._sought = {ROOT}
        self.path = lru_cache(_CACHED_PATHS)(self._path)

    def add(self, group: int, record: RemovalRecord) -> None:
        """Learn from a record."""
        if _is_partition_root(group, record):
            self._partition_quotas[record.number] = None if record.settings is None else record.settings.quota
            return
        if record.time >= self._latest.get(record.parent, record).time:
            self._latest[record.parent] = record
        if stat.S_ISDIR(record.kind):
            self.removed[record.number], self.names[record.number] = record, (record.parent, record.name)
        elif not record.is_last_link:
            self.hard_links.add(record.number)

    def settings(self, number: InodeNumber) -> RemovedSettings:
        """Return a removed directory's settings. A partition's quota is in its group, and the rest with its stub."""
        record = self.removed.get(number)
        settings = RemovedSettings() if record is None or record.settings is None else record.settings
        return replace(settings, quota=self._partition_quotas.get(number, settings.quota))

    def take_unnamed(self) -> list[InodeNumber]:
        """Return the directories that must be added to `names`, each only once."""
        unnamed = {*self._latest, *(parent for parent, _ in self.names.values())} - self.names.keys() - self._sought
        self._sought |= unnamed
        return sorted(unnamed)

    def upward(self, number: InodeNumber) -> Iterator[tuple[InodeNumber, bytes]]:
        """Yield a directory and those above it, with their names. One whose record has expired is /?NUMBER."""
        seen = set[InodeNumber]()
        while number != ROOT and number not in seen:  # concurrent renames may look like a cycle
            seen.add(number)
            parent, name = self.names.get(number, (ROOT, b"?%d" % number))
            yield number, name
            number = parent

    def _path(self, number: InodeNumber) -> bytes:
        return b"".join(reversed([b"/" + name for _, name in self.upward(number)]))

    def actor(self, record: RemovalRecord) -> int:
        """Return who removed an entry. The last step in removing a partition's directory does not say."""
        if record.actor != INHERITED_ACTOR:
            return record.actor
        return (self._latest.get(record.number) or self.removed.get(record.parent) or record).actor

    def item(self, group: int, key: bytes, record: RemovalRecord) -> Item:
        """Return a row with its path."""
        if _is_partition_root(group, record):
            return Item(group, key, replace(record, is_hidden=True), self.path(record.number))
        return Item(
            group, key, replace(record, actor=self.actor(record)), self.path(record.parent) + b"/" + record.name
        )


def _is_partition_root(group: int, record: RemovalRecord) -> bool:
    """Return whether a record only keeps a directory's inode. The record of its stub has its name."""
    return group != ROOT_GROUP and record.parent == ROOT


def continues(earlier: RemovalRecord, later: RemovalRecord) -> bool:
    """Return whether two consecutive records of one actor belong to the same removal."""
    return later.time - earlier.time <= (_PROCESS_PAUSE_NS if later.actor else _UNKNOWN_PAUSE_NS)


def removal_ending_at(items: Sequence[Item], last: Item) -> list[Item]:
    """Return what the actor of `last` removed without a long pause before it. Both lists are newest first."""
    chosen = [last]
    for item in items:
        if item.record.actor == last.record.actor and item is not last:
            # The entries of a directory precede it, even if the clock of their group says otherwise.
            if item.order > last.order and not (last.is_directory and item.group != last.group):
                continue
            if not continues(item.record, chosen[-1].record):
                break
            chosen.append(item)
    return chosen


def with_purged(known: PurgedRemovals, lost: Sequence[RemovalRecord], now: int) -> PurgedRemovals:
    """Add records that are being purged. No time stays later than `now`, because a clock may have been ahead."""
    times = {**known.by_actor, INHERITED_ACTOR: known.others}
    for record in lost:
        if not record.is_hidden:
            times[record.actor] = max(record.time, times.get(record.actor, 0))
    times = {actor: min(time, now) for actor, time in times.items()}
    others = times.pop(INHERITED_ACTOR)
    newest = sorted(times.items(), key=itemgetter(1), reverse=True)
    merged = (time for _, time in newest[_PURGED_ACTORS_MAX:])
    return PurgedRemovals(dict(newest[:_PURGED_ACTORS_MAX]), max([others, *merged]))


def may_lack_files(items: Sequence[Item], purged: PurgedRemovals, since: int | None) -> bool:
    """Return whether records may be gone from one removal, or with `since`, from all removals after that time."""
    if any(item.record.is_cut for item in items):  # marked by release 0.3.0
        return True
    if since is not None:
        return max([purged.others, *purged.by_actor.values()]) >= max(1, since)
    first = min(items, key=lambda item: item.order).record
    latest = max(purged.others, purged.by_actor.get(first.actor, 0))
    return latest > 0 and continues(replace(first, time=latest), first)


def newest_versions(items: Sequence[Item], directories: Directories, *, merges: bool = False) -> list[Item]:
    """Return the first item with each path, without the contents of the directories that this leaves out.

    With `merges`, a directory is not left out in favor of another directory.
    """
    newest: dict[bytes, Item] = {}
    older, omitted = set[InodeNumber](), set[bytes]()
    for item in sorted(items, key=lambda item: len(item.path)):  # directories before their contents
        if older and any(number in older for number, _ in directories.upward(item.record.parent)):
            omitted.add(item.key)
            continue
        first = newest.setdefault(item.path, item)
        if first is not item and not (merges and first.is_directory and item.is_directory):
            omitted.add(item.key)
            if item.is_directory and item.record.number != first.record.number:
                older.add(item.record.number)
    return [item for item in items if item.key not in omitted]


class Listing:
    """The newest items, in which a directory stands for what its actor removed from it."""

    def __init__(self, directories: Directories, top: bytes, limit: int, *, is_flat: bool) -> None:
        self._directories, self._top, self._limit, self._is_flat = directories, top, limit, is_flat
        self._newest: list[tuple[tuple[int, int, int], bytes, Item]] = []
        self.total = 0
        self.items_below, self.bytes_below = Counter[InodeNumber](), Counter[InodeNumber]()

    def add(self, item: Item) -> None:
        """Add an item that is within the listed path."""
        if not self._is_flat and (directory := self._removed_with(item)):
            self.items_below[directory] += 1
            self.bytes_below[directory] += item.record.size if item.record.is_last_link else 0
            return
        self.total += 1
        heapq.heappush(self._newest, (item.order, item.key, item))
        if len(self._newest) > self._limit:
            heapq.heappop(self._newest)

    def _removed_with(self, item: Item) -> InodeNumber | None:
        directories, highest = self._directories, None
        for number, _ in directories.upward(item.record.parent):
            record = directories.removed.get(number)
            if record is None or record.is_hidden or directories.actor(record) != item.record.actor:
                break
            if is_within(directories.path(number), self._top):
                highest = number
        return highest

    def newest_first(self) -> list[Item]:
        """Return the items to list."""
        return [item for _, _, item in sorted(self._newest, reverse=True)]
