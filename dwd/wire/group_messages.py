"""The protocols between the root group and the processes of other groups (ADR 63).

A node's daemon starts each of its group processes with a GroupStart frame on standard input, followed by a
GroupSettings frame whenever they change. Requests go to a replica's control socket, one at a time. Tags and field order
are part of the wire format.
"""

from typing import Final, TypeAlias

import msgspec

from dwd.codec.budget import Budget
from dwd.codec.undecodable import UNDECODABLE
from dwd.codec.volume_identity import VolumeIdentity
from dwd.model.errors import BadRequest
from dwd.model.ids import InodeNumber, NodeId, SessionId
from dwd.model.mount_audit import AuditPolicy
from dwd.model.tiers import Availability, Tier
from dwd.model.topology import Level
from dwd.model.units import MIB
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import Inheritance, PartitionOperation, SyncGroup
from dwd.statemachine.schema.partition_table import FeatureCounts, PartitionRecord
from dwd.statemachine.schema.records import QuotaRecord
from dwd.wire.messages import Mutation
from dwd.wire.peer_messages import PeerFailed

GROUP_BODY_BYTES_MAX: Final = 8 * MIB


class GroupOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of the node's daemon that apply to its groups, under the same names."""

    metadata_mirrors: int | None
    tier: Tier | None
    availability: Availability | None
    failure_domain: Level | None
    scrub_days: int | None
    snapshot_entries: int | None
    snapshot_mib: int | None
    snapshot_hours: int | None
    checkpoint_interval_s: int | None
    metrics_interval_s: float | None
    log_format: str | None
    cache_mib: int | None = None


class GroupSettings(msgspec.Struct, frozen=True, array_like=True):
    """What a group process must know even while its group has no leader."""

    replicas: tuple[NodeId, ...]
    addresses: tuple[tuple[NodeId, str], ...]  # of all nodes
    certificates: bytes  # changes when the node's certificate or its trusted CAs do
    budget: Budget = Budget()  # the node's limits for background work
    sharers: int = 1  # the node's processes, including its daemon
    audit: AuditPolicy | None = None


class GroupStart(msgspec.Struct, frozen=True, array_like=True):
    """Everything that a group process needs to start."""

    directory: bytes  # its data directory
    identity: VolumeIdentity  # with absolute brick paths
    key: bytes | None  # the volume key
    options: GroupOptions
    settings: GroupSettings
    seed: int  # of the name hashes
    founding: SyncGroup | None  # if this replica is to create the group
    former_term: int | None = (
        0  # if it has no files: a bound on the terms in which it voted, or None if that is unknown
    )


class Apply(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Log a command and wait until it is durable. Reply: Applied."""

    operation: PartitionOperation


class Inspect(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Report on this replica, without waiting for a leader. Reply: ReplicaReport."""


class FindPartition(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Read the current record of a partition. Reply: PartitionFound."""

    partition: int


class BeginExport(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Make this replica record which rows of a partition change from now on. Reply: PartitionFound."""

    partition: int
    attempt: int


class ExportRows(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Read a partition's rows from key `start` on. Reply: Rows, which is empty at the end."""

    partition: int
    attempt: int
    start: bytes


class ExportChanges(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """Take some of the changed rows. With `frozen`, wait for the freeze to be applied first. Reply: Rows."""

    partition: int
    attempt: int
    frozen: bool


class FinishExport(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Read what remains of a frozen partition once all its changes have been taken. Reply: Handover."""

    partition: int
    attempt: int


class TransferLeadership(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Ask the leader to hand over to another voter. Reply: Applied, with the value 1 if it has."""

    node: NodeId


class ReadFeatures(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Read a group's part of the snapshots, quotas and seals that span groups. Reply: Features."""

    partitions: tuple[int, ...] | None  # those to describe; None: all


class ReadRows(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Read the first rows, or the last, in a range of one inode's keys. Reply: Rows.

    Directory entries are followed by their inodes. `remaining` is 1 if the range may have more rows.
    """

    snapshot: int  # its volume id; 0: the current files
    start: bytes
    end: bytes
    limit: int  # 0: a full page
    last: bool = False


class ReadSnapshotData(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Read at most one segment's length of a file in a snapshot. Reply: Data."""

    snapshot: int  # 0: the current files and the trash
    number: InodeNumber
    offset: int
    length: int


class ChangeFiles(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Change files in a session that the replica opens on first use. Reply: Changed."""

    session: SessionId
    label: str
    operation: Mutation | None = None
    write: tuple[InodeNumber, int, bytes] | None = None  # with neither: make the changes durable, and close


class ReadCounters(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Read the statistics of this process. Reply: Counters."""


class Applied(msgspec.Struct, frozen=True, array_like=True, tag=40):
    """The value of a command's outcome."""

    value: int


class PartitionFound(msgspec.Struct, frozen=True, array_like=True, tag=41):
    """A group's record of a partition, and why it cannot leave that group, if it cannot."""

    record: PartitionRecord | None
    obstacle: str = ""
    counts: FeatureCounts | None = None  # of its import


class Rows(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """Rows of a partition. A value of None means that the row has been deleted."""

    rows: tuple[tuple[bytes, bytes | None], ...]
    remaining: int = 0  # changed rows that have not been taken


class Handover(msgspec.Struct, frozen=True, array_like=True, tag=43):
    """A partition's rows outside its key ranges, and the arguments of ActivatePartition."""

    rows: tuple[tuple[bytes, bytes | None], ...]
    next_number: int
    sessions: tuple[tuple[SessionId, str], ...]
    has_read_levels: bool
    inheritance: Inheritance | None = None


class Finding(msgspec.Struct, frozen=True, array_like=True):
    """A health symptom, with the name of its code."""

    code: str
    subject: str
    text: str
    count: int
    unnamed: str


class ReplicaReport(msgspec.Struct, frozen=True, kw_only=True, tag=44, array_like=True):
    """The state of one replica."""

    node: NodeId
    pid: int
    is_serving: bool
    leader: NodeId
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    configured: bytes  # a digest of what SyncGroup has given it
    inodes: int
    used_bytes: int
    has_segments: bool  # or rows of snapshots
    unsettled: tuple[PartitionRecord, ...]  # those that are being imported or purged
    removed: tuple[int, ...]  # the partitions whose directories it has removed
    reads: dict[int, int]  # requests since the process started, by partition
    writes: dict[int, int]
    findings: tuple[Finding, ...]
    term: int = 0


class PartitionFeatures(msgspec.Struct, frozen=True, array_like=True):
    """A partition that is included in a group's counters."""

    is_frozen: bool  # the other fields are then unknown
    quota: int = 0  # on or above its directory
    has_seals: bool = False
    has_own_quota: bool = False  # on or below its directory


class Features(msgspec.Struct, frozen=True, array_like=True, tag=45):
    """A group's part of the snapshots, quotas and seals that span groups."""

    snapshots: tuple[int, ...]  # volume ids
    quotas: dict[int, QuotaRecord]
    partitions: dict[int, PartitionFeatures]


class Data(msgspec.Struct, frozen=True, array_like=True, tag=46):
    """File data."""

    data: bytes


class Changed(msgspec.Struct, frozen=True, array_like=True, tag=47):
    """The outcome of ChangeFiles."""

    done: Done


class Counters(msgspec.Struct, frozen=True, array_like=True, tag=48):
    """The values of `dwd statistics` in one process."""

    pid: int
    values: dict[str, int | float]


FileRequest: TypeAlias = ReadRows | ReadSnapshotData | ChangeFiles
GroupRequest: TypeAlias = (
    ReadFeatures
    | FileRequest
    | ReadCounters
    | Apply
    | Inspect
    | FindPartition
    | BeginExport
    | ExportRows
    | ExportChanges
    | FinishExport
    | TransferLeadership
)
GroupReply: TypeAlias = (
    Applied | PartitionFound | Rows | Handover | ReplicaReport | Features | Data | Changed | Counters | PeerFailed
)

encode_group = msgspec.msgpack.Encoder().encode
_request_decoder: Final[msgspec.msgpack.Decoder[GroupRequest]] = msgspec.msgpack.Decoder(GroupRequest)
_reply_decoder: Final[msgspec.msgpack.Decoder[GroupReply]] = msgspec.msgpack.Decoder(GroupReply)


def decode_group_request(body: bytes) -> GroupRequest:
    """Decode a request. Raises BadRequest if it is malformed."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed group request: {error}") from error


def decode_group_reply(body: bytes) -> GroupReply:
    """Decode a reply. Raises BadRequest if it is malformed."""
    try:
        return _reply_decoder.decode(body)
    except UNDECODABLE as error:
        raise BadRequest(f"malformed group reply: {error}") from error
