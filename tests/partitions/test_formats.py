"""The stored and wire formats of partitions."""

from typing import get_args

from msgspec import msgpack

from dwd.model.cluster import ReadLevel
from dwd.model.partition_ids import epoch_of, first_index, inode_in, partition_of, segment_in, segment_partition
from dwd.statemachine.schema import partition_commands as steps
from dwd.statemachine.schema import partition_table as table
from dwd.statemachine.schema import records
from dwd.statemachine.schema.commands import Command, decode_command
from dwd.wire import group_messages as wire
from dwd.wire.peer_messages import PeerFailed
from tests.unit.statemachine.schema.version_2_examples import pinned

ROOT_OF_16 = inode_in(16, 3)
TOTALS = table.Totals(1, 2, 3, 4)
RECORD = table.PartitionRecord(9, 16, ROOT_OF_16, table.Residency.FROZEN, 1, True, 2, 3, 4, TOTALS, b"p", b"n", 5, 6, 7)
OPERATIONS = (
    steps.EnablePartitions(2),
    steps.SyncGroup(1, 2, (3, 4), 6, ReadLevel.STRONG, ((b"K", b"v"),)),
    steps.RemovePartitionRoot(ROOT_OF_16),
    steps.RemovePartitionStub(ROOT_OF_16),
    steps.PlanMove(16, 1),
    steps.BeginImport(16, 9, ROOT_OF_16, 1),
    steps.ImportRows(16, 9, ((b"a", b"v"), (b"b", None))),
    steps.DrainPartition(16, 9),
    steps.FreezePartition(16, 9),
    steps.ActivatePartition(16, 9, 100, ((b"s" * 16, "/mnt"),), 2, True),
    steps.CancelImport(16, 9, ROOT_OF_16),
    steps.CancelExport(16, 9, True),
    steps.ReleasePartition(16, 9, TOTALS),
    steps.PublishMove(16, 9, True),
    steps.PurgePartition(16),
)
COUNTS = table.FeatureCounts(1, 2, 3, 4, {"case": 5}, {6: (7, 8, 9)})
QUOTA = records.QuotaRecord(*range(1, 12))
SNAPSHOT = records.SnapshotRecord(1, "name", "series", 2, 3, 4, 5, 6)
INHERITANCE = steps.Inheritance((0, 9), (SNAPSHOT,), QUOTA, (records.HoldRecord(1, "case", "why", 2, 3),))
SPANNING = (
    *(steps.BeginBarrier(), steps.DrainForBarrier(9), steps.PauseForBarrier(9), steps.EndBarrier(9)),
    *(steps.SnapshotGroup(9, "name", "series", 1, 2), steps.ForgetSnapshots((9,))),
    steps.SyncQuotas((steps.QuotaShare(1, 2, 3, 4, 5, 6, (16,)),), (7,)),
    *(steps.PinStubs((ROOT_OF_16,)), steps.UnpinStubs((ROOT_OF_16,), 9)),
    steps.ActivatePartition(16, 9, 100, (), 2, True, INHERITANCE),
    steps.ReleasePartition(16, 9, TOTALS, COUNTS, 7),
)
SPANNING_VALUES = (
    *SPANNING,
    table.HandoverRecord(9, 7),
    *(table.ArrivalRecord(9, COUNTS, (0, 1, 2)), table.BarrierRecord(9, 8, table.BarrierStage.PAUSED)),
    *(wire.ReadFeatures((16,)), wire.Features((9,), {2: QUOTA}, {16: wire.PartitionFeatures(False, 2, True, False)})),
    *(wire.ReadRows(9, b"a", b"b", 1, True), wire.ReadSnapshotData(9, 1, 2, 3), wire.Data(b"data")),
    *(wire.ChangeFiles(b"s" * 16, "label", None, (1, 2, b"data")), wire.ReadCounters(), wire.Counters(1, {"a": 2})),
)
ROWS = {"Partition": (table.PARTITION, RECORD), "Group": (table.GROUP, table.GroupRecord(9, 1, 17, (2, 3), 4))}


def _as_in_version_6(value):
    """Return the encoded fields, without those that version 7 has appended and that older releases ignore."""
    fields = msgpack.decode(msgpack.encode(value))
    return fields[: len(fields) - len({"inheritance", "counts", "activated"}.intersection(value.__struct_fields__))]


def test_commands_and_rows_have_not_changed():
    golden = pinned("commands_v6.txt") | pinned("records_v6.txt")
    assert {type(operation) for operation in (*OPERATIONS, *SPANNING)} == set(get_args(steps.PartitionOperation))
    for operation in OPERATIONS:
        command, raw = Command(1, operation), golden[type(operation).__name__]
        assert (_as_in_version_6(operation), decode_command(raw)) == (msgpack.decode(raw)[1], command)
    for label, (form, row) in ROWS.items():
        assert (form.encode(row), form.decode(golden[label])) == (golden[label], row)


def test_the_formats_of_version_7_have_not_changed():
    golden = pinned("partitions_v7.txt")
    for value in SPANNING_VALUES:
        raw = golden[type(value).__name__]
        assert (msgpack.encode(value), msgpack.decode(raw, type=type(value))) == (raw, value)


def test_identifiers_have_not_changed():
    segment = segment_in(16, 1, 2, 3)
    assert (ROOT_OF_16, segment, first_index(1)) == (0x8_0000_0000_0003, 0x4008_0800_0400_0003, 1 << 46)
    assert (partition_of(ROOT_OF_16), segment_partition(segment), epoch_of(segment)) == (16, 16, 2)
    assert (table.directory_key(2), table.partition_key(16)) == (b"ed\0\0\0\0\0\0\0\2", b"ep\0\x10")


REQUESTS = (
    *(wire.Apply(OPERATIONS[-1]), wire.Inspect(), wire.FindPartition(16), wire.BeginExport(16, 9)),
    *(wire.ExportRows(16, 9, b"k"), wire.ExportChanges(16, 9, True), wire.FinishExport(16, 9)),
    wire.TransferLeadership(2),
)
REPLIES = (
    *(wire.Applied(1), wire.PartitionFound(RECORD, "why"), wire.Rows(((b"a", None),), 2)),
    wire.Handover(((b"a", b"v"),), 100, ((b"s" * 16, "/mnt"),), True),
    PeerFailed("code", 5, "text"),
)


def test_group_messages_have_not_changed():
    golden = pinned("group_messages_v1.txt")
    for messages, decode in ((REQUESTS, wire.decode_group_request), (REPLIES, wire.decode_group_reply)):
        for message in messages:
            raw = golden[type(message).__name__]
            assert (_as_in_version_6(message), decode(raw)) == (msgpack.decode(raw), message)
