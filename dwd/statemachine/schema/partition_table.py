"""Table e: the partitioned directories, the partitions that a group knows, and the group's own record (ADR 63)."""

from collections.abc import Iterable
from enum import IntEnum
from typing import Final

import msgspec

from dwd.model.ids import InodeNumber, LogIndex, NodeId
from dwd.model.partition_ids import FIRST_PARTITION, ROOT_GROUP, partition_of, segment_generation, segment_partition
from dwd.statemachine.schema.records import Format

GROUP_KEY: Final = b"e"
_ARRIVAL: Final = b"ea"
BARRIER_KEY: Final = b"eb"
_DIRECTORY: Final = b"ed"
_HANDOVER: Final = b"eh"
_PARTITION: Final = b"ep"


class Residency(IntEnum):
    """Whether a group has the rows of a partition. They are visible only in the first two states."""

    ACTIVE = 1
    DRAINING = 2  # about to be frozen: its leases are recalled and no new ones are granted
    FROZEN = 3  # it stays or leaves, depending on whether the target group activates it
    IMPORTING = 4
    PURGING = 5  # another group has it, and the rows here are being removed
    ABSENT = 6


class Totals(msgspec.Struct, frozen=True, array_like=True):
    """What the rows of a partition contribute to the counters of their group."""

    inodes: int = 0
    stored_bytes: int = 0
    inline_bytes: int = 0
    shared_bytes: int = 0


class PartitionRecord(msgspec.Struct, frozen=True, array_like=True):
    """A partition. `name`, `group`, `target` and `plan` are kept only by the root group, which has the map."""

    changed: LogIndex
    id: int  # the bucket of its inode numbers
    root: InodeNumber
    residency: Residency = Residency.ACTIVE
    generation: int = 0
    removed: bool = False  # its directory is gone, but its group may still have open files and segments
    attempt: int = 0  # the latest move in which this group took part
    ended: int = 0  # steps of this and earlier moves are refused
    arrival: int = 0  # the move that brought it to this group
    totals: Totals = Totals()  # of the imported rows
    purged: bytes = b""  # the key at which purging continues
    name: bytes = b""
    group: int = ROOT_GROUP
    target: int = ROOT_GROUP  # of the unfinished move; the root group if there is none
    plan: int = 0  # the log index at which that move was planned, which identifies it

    @property
    def is_visible(self) -> bool:
        """Whether this group serves the partition."""
        return self.residency <= Residency.DRAINING


class GroupRecord(msgspec.Struct, frozen=True, array_like=True):
    """The group that this state belongs to. Absent in a volume without partitions."""

    changed: LogIndex = LogIndex(0)
    id: int = ROOT_GROUP
    next_partition: int = FIRST_PARTITION  # where the search for a free id begins
    replicas: tuple[NodeId, ...] = ()  # the nodes that are to have its replicas; empty in the root group
    synced: int = 0  # the index in the root group's log as of which it has the nodes and bricks


class FeatureCounts(msgspec.Struct, array_like=True):
    """What the rows of a partition contribute to the counts of seals and to quotas."""

    sealed_files: int = 0
    sealed_directories: int = 0
    retained: int = 0
    held: int = 0
    holds: dict[str, int] = {}  # inodes, by legal hold
    usage: dict[int, tuple[int, int, int]] = {}  # bytes, inodes and the bytes of orphans, by quota


class ArrivalRecord(msgspec.Struct, frozen=True, array_like=True):
    """A partition that this group has imported or is importing, from cluster version SPANNING_FEATURES on."""

    changed: LogIndex
    counts: FeatureCounts  # of the imported rows
    tenure: tuple[int, ...] = ()  # the log indexes at which it arrived in and left each group, and arrived here


class HandoverRecord(msgspec.Struct, frozen=True, array_like=True):
    """The latest release of a partition to one other group. It orders the two groups' checkpoints in a bucket."""

    changed: LogIndex
    activated: int  # an index of that group's log at which it had activated all that this group has released to it


class BarrierStage(IntEnum):
    """How far a write barrier has come in one group."""

    ENDED = 0
    DRAINING = 1  # no write lease is granted, and no partition is frozen
    PAUSED = 2  # the changes of mounts wait


class BarrierRecord(msgspec.Struct, frozen=True, array_like=True):
    """The latest write barrier of a group."""

    changed: LogIndex = LogIndex(0)
    id: int = 0  # the index at which the root group began it
    stage: BarrierStage = BarrierStage.ENDED


ARRIVAL: Final = Format(ArrivalRecord)
BARRIER: Final = Format(BarrierRecord)
GROUP: Final = Format(GroupRecord)
HANDOVER: Final = Format(HandoverRecord)
PARTITION: Final = Format(PartitionRecord)


def directory_key(number: InodeNumber) -> bytes:
    """Return the key that marks a partitioned directory, whose new subdirectories become partitions."""
    return _DIRECTORY + number.to_bytes(8, "big")


def partition_key(partition: int) -> bytes:
    """Return the key of a partition's record."""
    return _PARTITION + partition.to_bytes(2, "big")


def arrival_key(partition: int) -> bytes:
    """Return the key of a partition's ArrivalRecord."""
    return _ARRIVAL + partition.to_bytes(2, "big")


def handover_key(group: int) -> bytes:
    """Return the key of the HandoverRecord for a target group."""
    return _HANDOVER + group.to_bytes(2, "big")


class PartitionTable:
    """An index of table e, kept in sync by dwd.statemachine.namespace.partitions."""

    def __init__(self, rows: Iterable[tuple[bytes, bytes]] = ()) -> None:
        self.in_use = False
        self.group = GroupRecord()
        self.barrier = BarrierRecord()
        self.directories: Final[set[InodeNumber]] = set()
        self.by_id: Final[dict[int, PartitionRecord]] = {}
        self.elsewhere: Final[set[int]] = set()  # known partitions that this group does not serve
        self.hidden: Final[set[int]] = set()  # those of them that have rows here
        self.moving: Final[set[int]] = set()
        self.handovers: Final[dict[int, HandoverRecord]] = {}  # by target group
        for key, raw in rows:
            self.in_use = True
            if key.startswith(_PARTITION):
                self.put(PARTITION.decode(raw))
            elif key.startswith(_DIRECTORY):
                self.directories.add(InodeNumber(int.from_bytes(key[2:], "big")))
            elif key.startswith(_HANDOVER):
                self.handovers[int.from_bytes(key[2:], "big")] = HANDOVER.decode(raw)
            elif key == BARRIER_KEY:
                self.barrier = BARRIER.decode(raw)
            elif key == GROUP_KEY:
                self.group = GROUP.decode(raw)

    @property
    def is_root(self) -> bool:
        """Whether this is the root group."""
        return self.group.id == ROOT_GROUP

    @property
    def spans_groups(self) -> bool:
        """Whether the volume has data in several groups, or is about to."""
        return not self.is_root or bool(self.elsewhere or self.moving)

    @property
    def has_frozen(self) -> bool:
        """Whether a partition is between this group and another."""
        return any(self.by_id[partition].residency is Residency.FROZEN for partition in self.hidden)

    def put(self, record: PartitionRecord) -> None:
        """Add or replace a partition."""
        self.by_id[record.id] = record
        is_hidden = not record.is_visible and record.residency is not Residency.ABSENT
        marks = ((self.elsewhere, not record.is_visible), (self.hidden, is_hidden), (self.moving, record.target))
        for members, is_member in marks:
            (members.add if is_member else members.discard)(record.id)

    def serves(self, partition: int) -> bool:
        """Return whether this group serves a partition. The root group serves all that have not left, and 0."""
        return partition not in self.elsewhere and (self.is_root or partition in self.by_id)

    def generation(self, partition: int) -> int:
        """Return the generation of a partition."""
        record = self.by_id.get(partition)
        return 0 if record is None else record.generation

    def owns_segment(self, segment: int) -> bool:
        """Return whether this group may remove a segment's shards.

        A replica that has yet to learn of a move does not own the segments that the new group has written.
        """
        partition = segment_partition(segment)
        return self.serves(partition) and segment_generation(segment) <= self.generation(partition)

    def rooted_at(self, number: InodeNumber) -> PartitionRecord | None:
        """Return the partition whose directory an inode is, or None."""
        record = self.by_id.get(partition_of(number))
        return record if record is not None and record.root == number and not record.removed else None
