"""Messages between mount and daemon: round trips, golden encodings and arbitrary input."""

import tracemalloc
from pathlib import Path
from typing import Final, get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from dwd.model.cluster import ReadLevel
from dwd.model.errors import BadRequest
from dwd.model.file_lock import FileLock
from dwd.model.identity import Identity
from dwd.model.ids import Epoch, InodeNumber, LeaseId, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.mount_audit import Action, AuditPolicy, Principal
from dwd.model.protection import Protection
from dwd.model.scope import Scope
from dwd.model.trace import Span
from dwd.model.write_fences import FenceStage
from dwd.statemachine.namespace.prefetch import TreeDirectory, TreeEntry
from dwd.statemachine.namespace.queries import ListedEntry
from dwd.statemachine.schema.commands import FileData, LeaveWhiteout, MakeNode, Rename, ReturnLeases, TakeLease
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.statemachine.schema.records import JournalMark
from dwd.wire import messages as wire
from dwd.wire.mount_counters import MountCounters, OperationTimes
from tests.unit.fixtures.golden_labels import label_of

GOLDEN = Path(__file__).parents[2] / "golden"
INODE: Final = Inode(
    *(LogIndex(300), InodeNumber(2), 0o100644, 1, 1000, 1000, 7, 8, 9, 10, 10),
    protection=Protection(4, 2),
    read_level=ReadLevel.LOCAL,
)
NUMBER: Final = InodeNumber(2)
REQUESTS: list[wire.Request] = [
    wire.Hello(1, SessionId(b"s" * 16), "/mnt", RequestNumber(1), (NUMBER,)),
    wire.Lookup(NUMBER, b"\xff"),
    wire.GetInode(NUMBER),
    wire.ReadDirectory(NUMBER, 3, 100),
    wire.GetXattr(NUMBER, b"user.a"),
    wire.ListXattrs(NUMBER),
    wire.Read(NUMBER, 1 << 40, 4096),
    wire.VolumeSpace(),
    wire.Mutate(RequestNumber(5), RequestNumber(4), Rename(NUMBER, b"a", NUMBER, b"b", replace=False)),
    wire.Store(RequestNumber(6), RequestNumber(4), (FileData(NUMBER, ((0, 5, 0),), ((9, b"x"),), 1, 2),), durable=True),
    wire.Barrier(),
    wire.Release((NUMBER,)),
    wire.Goodbye(),
    wire.Recalled(),
]
REQUESTS_OF_1_3: Final = len(REQUESTS)
REQUESTS.append(
    wire.Measured(
        (OperationTimes("read", (0, 2, 1), 0.5, 1),), MountCounters(1, 2, 3, 4, 5, 0.5, 6, 7, 8, 9, 10, 11, 12)
    ),
)
SPAN: Final = Span(b"t" * 16, b"s" * 8, b"p" * 8, "read", 2, 1 << 60, (1 << 60) + 5, "unreachable", {"brick": 3})
REQUESTS.append(wire.Spans((SPAN,), 7))
REQUESTS.append(
    wire.Mutate(RequestNumber(7), RequestNumber(6), MakeNode(NUMBER, b"a", InodeNumber(9), 0o100644, 0, 0), 1 << 60)
)
WHITEOUT: Final = LeaveWhiteout(NUMBER, b"a", NUMBER, b"b", True, InodeNumber(0), 1000, 1001)
REQUESTS.append(wire.Mutate(RequestNumber(8), RequestNumber(7), WHITEOUT))
REQUESTS_OF_1_10: Final = len(REQUESTS)
REQUESTS.append(wire.Renew())
REQUESTS.append(wire.Mutate(RequestNumber(9), RequestNumber(8), TakeLease((NUMBER,), writes=True, count=16)))
REQUESTS.append(wire.Mutate(RequestNumber(10), RequestNumber(9), ReturnLeases((LeaseId(300),))))
REQUESTS.append(wire.ReadHashes(NUMBER, 1 << 54))
CONTEXT: Final = b"t" * 16 + b"s" * 8
REPLIES: list[wire.Reply | wire.Push] = [
    wire.Welcome(
        1,
        VolumeId(b"v" * 16),
        Epoch(3),
        True,
        (NUMBER,),
        1 << 40,
        ("brick 3 is missing",),
        5.0,
        wire.TracingPolicy(0.25, 1.0),
        lends=True,
        seed=1 << 60,
        leaves_whiteouts=True,
        leases=True,
        lists_hashes=True,
    ),
    wire.Found(INODE),
    wire.Found(None),
    wire.Entries((ListedEntry(b"\xff", 4, INODE),), complete=True),
    wire.Value(b"value"),
    wire.Names((b"user.a", b"user.b")),
    wire.Bytes(),
    wire.Space(3, 2, 1),
    wire.Changed(Done((INODE,), (NUMBER,), 7)),
    wire.Stored((INODE,), 9),
    wire.Acknowledged(),
    wire.Failed("no-space", 28, "full"),
    wire.Recall(),
    wire.Orphaned((NUMBER,)),
]
REPLIES_OF_1_8: Final = len(REPLIES)
REPLIES.append(wire.Granted())
REPLIES.append(wire.Leased(LeaseId(300), (NUMBER,), (INODE,), InodeNumber(20), InodeNumber(36)))
REPLIES.append(wire.LeaseStatusReply((LeaseId(300),), (LeaseId(301),)))
REPLIES.append(wire.LeasesRecalled((LeaseId(301),)))
REPLIES.append(wire.Logged(RequestNumber(6)))
REPLIES += [
    wire.CacheableFound(INODE),
    wire.CacheInvalidated(),
    wire.Hashes((5, 1 << 54), complete=False, seed=1 << 60),
]


LOCK = FileLock(-7, False, True, 10, 20, 4321)
REQUESTS += [wire.GetLock(NUMBER, LOCK), wire.FindData(NUMBER, 4096)]
REQUESTS += [wire.GetQuota(9), wire.TryReadDirectory(9, 0, 10), wire.FindOldData(9, 4096, 7)]
REPLIES += [wire.LeasedInRegion(3, (9,), (), 0, 0, (9,), True)]
REPLIES += [wire.QuotaUsage(True, 1, 2, 3, 4, 5)]
REPLIES += [wire.LockFound(LOCK), wire.DataRun(1, 2, True), wire.VersionRaised(2), wire.LocksAvailable(NUMBER)]
REPLIES += [wire.LocksLost(), wire.FlushRequested(3), wire.SnapshotOpened(9, REPLIES[0])]
REQUESTS += [wire.Flushed(3), wire.OpenSnapshot(1, "nightly", 9)]
REQUESTS += [wire.GetPartitionMap(16), wire.GetPartitionQuota(9, NUMBER), wire.OpenGroup(1, 2, "/mnt")]
REPLIES += [wire.PartitionMap((1, 2), (wire.MovedPartition(16, 2, 3, 4),), True), wire.PartitionsChanged()]
REQUESTS += [
    wire.Batch(11, 10, ((Rename(NUMBER, b"a", NUMBER, b"b"), 5),), (FileData(NUMBER, ((0, 5, 0),)),), 6, True, (9,))
]
REPLIES += [wire.BatchApplied((Done((INODE,)), Refused(5)), 9), wire.SpaceChanged(9)]
REQUESTS += [wire.ReadTree(9, (10,), 256, True), wire.ReadNeighbors(9), wire.GetAccess(9), wire.MapShards(9, 0, 5)]
REQUESTS += [wire.Locate(9, 0, 5), wire.ReadLocated(9, 0, 5, 7), wire.OpenReader(1, 2, "host:/mnt")]
REQUESTS += [wire.Confine(Scope(Identity("web", 5, 6), 9, 7, True, True))]
REQUESTS += [wire.GetFingerprints(9, 0, 2)]
REQUESTS += [wire.SetFence(9, FenceStage.FROZEN), wire.CheckFences(9), wire.ReportWriters((7,), (9,))]
REPLIES += [wire.FenceStatus(FenceStage.SURVEY, "a", "b", 9), wire.FencesChanged(True, (7,))]
REQUESTS += [wire.Identify(Principal("host", "web", True))]
REQUESTS += [wire.Access(Action.RENAME, 5, 6, 9, b"a", (9, b"b"), ((9, 1, b"d"),), False, True)]
REPLIES += [wire.Accessed(1.5), wire.AuditChanged(AuditPolicy(True, b"ab"))]
REQUESTS += [wire.ListSnapshots(9)]
REPLIES += [wire.SnapshotVersions((("daily", 7, INODE),)), wire.TrashChanged(True)]
REQUESTS += [wire.MarkedBatch(11, 10, (), (FileData(9),), 6, False, (), 16, 7, b"o" * 16)]
REQUESTS += [wire.ClaimJournal(b"o" * 16, 16, True), wire.GetJournalKey(b"o" * 16)]
REPLIES += [wire.JournalClaimed(JournalMark(9, 7, 5))]
REQUESTS += [wire.GetDataCertificate()]
REPLIES += [wire.DataCertificate(b"cas", b"certificate", b"key")]
REQUESTS += [wire.MapReads(9, 0, 5, b"h" * 32, True), wire.ReportReads(2, 5)]
REQUESTS += [wire.MapNeighbors(9, b"h" * 32, True), wire.IdentifyLocal(Principal("host"), 2)]
REPLIES += [wire.NeighborMap((wire.Neighbor(9, 7, 0, 5),), ((0, b"place"),))]
REPLIES += [wire.ReadMap(7, 5, ((0, b"place"),), 30.0)]
REPLIES += [wire.Fingerprints(7, (b"ab", b""))]
REPLIES += [wire.Located(7, 2, ((0, 5, "node:7420"),), True)]
REPLIES += [wire.ShardMap((wire.ShardPlace(0, 5, b"/shard", 7, bytes(32), 4, 1),))]
REPLIES += [wire.Tree((TreeDirectory(9, (TreeEntry(b"a", 10, True),)),)), wire.Neighbors((wire.Neighbor(9, 7, 0, 5),))]


def test_released_messages_decode_to_the_same_values() -> None:
    """The fields that cluster version 2 adds have defaults."""
    for line in (GOLDEN / "mount_messages_v1.15.txt").read_text().splitlines()[:-1]:
        name, raw = line.split()
        is_request = name in map(label_of, REQUESTS)
        decoded = (wire.decode_request if is_request else wire.decode_reply)(bytes.fromhex(raw))
        assert decoded in (REQUESTS if is_request else REPLIES)


def test_every_message_has_an_example() -> None:
    """This ensures that the tests below cover every new message."""
    assert {type(m) for m in REQUESTS} == set(get_args(wire.Request))
    assert {type(m) for m in REPLIES} == set(get_args(wire.Reply)) | set(get_args(wire.Push))


def test_messages_round_trip_and_decode_in_one_direction_only() -> None:
    """A request does not decode as a reply, nor a reply as a request."""
    for request in REQUESTS:
        raw = wire.encode_message(request)
        assert wire.decode_request(raw) == request
        with pytest.raises(BadRequest):
            wire.decode_reply(raw)
    for reply in REPLIES:
        raw = wire.encode_message(reply)
        assert wire.decode_reply(raw) == reply
        with pytest.raises(BadRequest):
            wire.decode_request(raw)


def test_encodings_match_the_golden_files() -> None:
    """Mounts and daemons of different builds must interoperate. The tags are in docs/reference/formats.md."""
    lines = [f"{label_of(m)} {wire.encode_message(m).hex()}" for m in (*REQUESTS, *REPLIES)]
    lines.append(f"Traced {wire.encode_traced(REQUESTS[1], CONTEXT).hex()}")
    added = (GOLDEN / "mount_messages_v1.20.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v1.21.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v1.22.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v1.23.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v1.24.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v8_journals.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v8_certificates.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v8_maps.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v8_neighbors.txt").read_text().splitlines()
    for fewer_counters in [line for line in added if line.startswith("Measured")][:-1]:
        assert wire.decode_request(bytes.fromhex(fewer_counters.split()[1])) in REQUESTS
        added.remove(fewer_counters)
    assert set(added) <= set(lines)
    earlier = (GOLDEN / "mount_messages_v1.19.txt").read_text().splitlines()
    without_batches = [line for line in earlier if line.startswith(("Welcome", "SnapshotOpened"))]
    (without_version,) = (line for line in earlier if line.startswith("OpenSnapshot"))
    assert wire.decode_request(bytes.fromhex(without_version.split()[1])) in REQUESTS
    earlier.remove(without_version)
    earlier.remove(without_inode := "Barrier 910b")
    assert wire.decode_request(bytes.fromhex(without_inode.split()[1])) == wire.Barrier()
    unchanged = [line for line in earlier if line not in without_batches and not line.startswith("Measured")]
    assert [line for line in lines if line not in added] == unchanged
    assert all(wire.decode_reply(bytes.fromhex(line.split()[1])) in REPLIES for line in without_batches)
    (measured,) = (line for line in earlier if line.startswith("Measured"))  # without unstored incidents
    assert wire.decode_request(bytes.fromhex(measured.split()[1])) in REQUESTS
    lines += (measured, without_version, without_inode)
    for line in set((GOLDEN / "mount_messages_v1.18.txt").read_text().splitlines()) - set(lines):  # no retention flags
        assert wire.decode_reply(bytes.fromhex(line.split()[1])) in REPLIES
    before = set((GOLDEN / "mount_messages_v1.17.txt").read_text().splitlines())
    assert before > set((GOLDEN / "mount_messages_v1.16.txt").read_text().splitlines())
    for line in before - set(lines):  # inodes without a content version and a project
        assert wire.decode_reply(bytes.fromhex(line.split()[1])) in REPLIES


def test_messages_from_before_hashes_and_read_only_flags_decode() -> None:
    """Such a daemon offers no hashes and marks no file read-only. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (14, 15))
    old = {wire.decode_reply(bytes.fromhex(line.split()[1])) for line in set(before) - set(current)}
    assert isinstance(REPLIES[0], wire.Welcome)
    found = {wire.Found(INODE, read_only=False), wire.Found(None, read_only=False)}
    assert old == {replace(REPLIES[0], lists_hashes=False), *found}


def test_messages_from_before_cacheable_replies_decode() -> None:
    """Such a mount does not accept cacheable replies. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (13, 14))
    (old,) = set(before) - set(current)
    hello = wire.decode_request(bytes.fromhex(old.removeprefix("Hello ")))
    assert isinstance(hello, wire.Hello)
    assert (hello, hello.takes_cacheable) == (REQUESTS[0], False)


def test_messages_from_before_early_acks_decode() -> None:
    """Such a mount does not accept early acknowledgements. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (12, 13))
    (old,) = set(before) - set(current)
    hello = wire.decode_request(bytes.fromhex(old.removeprefix("Hello ")))
    assert isinstance(hello, wire.Hello)
    assert (hello, hello.takes_logged) == (REQUESTS[0], False)


def test_messages_from_before_disk_caches_decode() -> None:
    """Such a mount reports fewer counters, and a daemon ignores unknown ones. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (11, 12))
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, current, strict=True) if old != new)
    measured = wire.decode_request(bytes.fromhex(new))
    assert isinstance(measured, wire.Measured)
    fewer = replace(measured.counters, disk_hits=0, disk_misses=0)
    assert wire.decode_request(bytes.fromhex(old)) == replace(measured, counters=fewer)
    tag, operations, counters = msgspec.msgpack.decode(wire.encode_message(measured))
    assert wire.decode_request(msgspec.msgpack.encode([tag, operations, [*counters, 13]])) == measured


def test_messages_from_before_realms_decode() -> None:
    """An inode without a realm belongs to the root's realm. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (6, 7))
    changed = [(old.split(), new.split()) for old, new in zip(before, current, strict=True) if old != new]
    assert changed
    for (name, old), (_, new) in changed:
        assert wire.decode_reply(bytes.fromhex(old)) == wire.decode_reply(bytes.fromhex(new)), name


def test_messages_from_before_inode_number_preallocation_decode() -> None:
    """An older mount sends no stamp and fewer counters. An older daemon preallocates no numbers."""
    current = iter([*REQUESTS, *REPLIES])
    for line in (GOLDEN / "mount_messages_v1.5.txt").read_text().splitlines()[:-1]:
        name, hex_body = line.split()
        message = next(current)
        while label_of(message) != name:
            message = next(current)
        raw = bytes.fromhex(hex_body)
        old = wire.decode_request(raw) if message in REQUESTS else wire.decode_reply(raw)
        assert old == _as_in_version_1_5(message)


def _as_in_version_1_5(message: object) -> object:
    match message:
        case wire.Welcome():
            return replace(message, lends=False, seed=None, leaves_whiteouts=False, leases=False, lists_hashes=False)
        case wire.Measured():
            return replace(message, counters=MountCounters(1, 2, 3, 4, 5, 0.5, 6))
        case _:
            return message


def test_messages_from_before_tracing_decode() -> None:
    """Such a daemon does not request spans, so none are sent. Other encodings are unchanged."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.4.txt").read_text().splitlines()]
    current = [line.split() for line in (GOLDEN / "mount_messages_v1.5.txt").read_text().splitlines()]
    kept = [line for line in current if line[0] not in {"Spans", "Traced"}]
    changed = [(old, new) for old, new in zip(before, kept, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_reply(bytes.fromhex(hex_body)) for _, hex_body in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, tracing=None)


def test_messages_from_before_the_hash_seed_decode() -> None:
    """A mount requests every listing from such a daemon. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (7, 8))
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, current, strict=True) if old != new)
    welcome = wire.decode_reply(bytes.fromhex(new))
    assert isinstance(welcome, wire.Welcome)
    assert wire.decode_reply(bytes.fromhex(old)) == replace(welcome, seed=None)


def test_messages_from_before_volume_grants_decode() -> None:
    """Such a mount does not accept grants. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (8, 9))
    kept = [line for line in current if line.split()[0] != "Granted"]
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, kept, strict=True) if old != new)
    assert wire.decode_request(bytes.fromhex(old)) == wire.decode_request(bytes.fromhex(new)) == REQUESTS[0]


def test_messages_from_before_whiteouts_decode() -> None:
    """Such a daemon is never asked for a whiteout. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (9, 10))
    kept = [line for line in current if wire.encode_message(REQUESTS[REQUESTS_OF_1_10 - 1]).hex() not in line]
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, kept, strict=True) if old != new)
    welcome = wire.decode_reply(bytes.fromhex(new))
    assert isinstance(welcome, wire.Welcome)
    assert wire.decode_reply(bytes.fromhex(old)) == replace(welcome, leaves_whiteouts=False)


def test_messages_from_before_leases_decode() -> None:
    """Such a daemon is never asked for a lease. Other encodings are unchanged."""
    before, current = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (10, 11))
    (old,) = set(before) - set(current)
    assert isinstance(REPLIES[0], wire.Welcome)
    assert wire.decode_reply(bytes.fromhex(old.split()[1])) == replace(REPLIES[0], leases=False, lists_hashes=False)


def test_a_traced_request_decodes_to_the_request_and_its_context() -> None:
    """The context has a fixed length. An envelope cannot be nested, and does not decode as a plain request."""
    for request in REQUESTS:
        assert wire.decode_traced(wire.encode_message(request)) == (request, b"")
        assert wire.decode_traced(wire.encode_traced(request, CONTEXT)) == (request, CONTEXT)
    traced = wire.encode_traced(REQUESTS[1], CONTEXT)
    nested = msgspec.msgpack.encode(wire.Traced(CONTEXT, msgspec.Raw(traced)))
    for raw in (nested, wire.encode_traced(REQUESTS[1], b"short"), msgspec.msgpack.encode([16, CONTEXT, 5]), b"\xc1"):
        with pytest.raises(BadRequest):
            wire.decode_traced(raw)
    with pytest.raises(BadRequest):
        wire.decode_request(traced)


def test_messages_from_before_mount_metrics_decode() -> None:
    """Such a daemon does not request metrics, so none are sent. Other encodings are unchanged."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.3.txt").read_text().splitlines()]
    current = [line.split() for line in (GOLDEN / "mount_messages_v1.4.txt").read_text().splitlines()]
    kept = [line for line in current if line[0] != "Measured"]
    changed = [(old, new) for old, new in zip(before, kept, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_reply(bytes.fromhex(hex_body)) for _, hex_body in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, measure_s=0.0, tracing=None)


def test_inodes_from_before_read_levels_decode() -> None:
    """They use the volume's level. Other encodings are unchanged."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.2.txt").read_text().splitlines()]
    current = [line.split() for line in (GOLDEN / "mount_messages_v1.3.txt").read_text().splitlines()]
    changed = [(old, new) for old, new in zip(before, current, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Found", "Entries", "Changed", "Stored"]
    assert wire.decode_reply(bytes.fromhex(changed[0][0][1])) == wire.Found(replace(INODE, read_level=None))


def test_a_welcome_from_before_problem_reports_decodes() -> None:
    """It reports no problems. Other encodings are unchanged."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.1.txt").read_text().splitlines()]
    current = [line.split() for line in (GOLDEN / "mount_messages_v1.2.txt").read_text().splitlines()]
    changed = [(old, new) for old, new in zip(before, current, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_reply(bytes.fromhex(hex_body)) for _, hex_body in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, problems=(), measure_s=0.0, tracing=None)


def test_messages_of_the_first_version_decode() -> None:
    """An inode without a protection field uses the volume's protection."""
    lines = [line.split() for line in (GOLDEN / "mount_messages_v1.txt").read_text().splitlines()]
    old, requests = [bytes.fromhex(hex_body) for _, hex_body in lines], REQUESTS_OF_1_3
    assert [wire.decode_request(hex_body) for hex_body in old[:requests]] == REQUESTS[:requests]
    found = wire.decode_reply(old[requests + 1])
    assert found == wire.Found(replace(INODE, protection=None, read_level=None))
    assert [type(wire.decode_reply(hex_body)) for hex_body in old[requests:]] == [
        type(reply) for reply in REPLIES[:REPLIES_OF_1_8]
    ]


def test_a_message_is_encoded_as_an_array_of_tag_and_fields() -> None:
    assert wire.encode_message(wire.Lookup(InodeNumber(1), b"a")) == b"\x93\x02\x01\xc4\x01a"
    assert wire.encode_message(wire.Barrier()) == b"\x92\x0b\x00"
    assert wire.encode_message(wire.Failed("x", 2, "")) == b"\x94\x2a\xa1x\x02\xa0"
    assert wire.decode_request(b"\x94\x02\x01\xc4\x01a\xa5later") == wire.Lookup(InodeNumber(1), b"a")


def decodes_or_refuses(raw: bytes) -> None:
    """Check that the bytes either decode or raise BadRequest."""
    for decode in (wire.decode_request, wire.decode_reply, lambda raw: wire.decode_traced(raw)[0]):
        try:
            wire.encode_message(decode(raw))
        except BadRequest:
            continue


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_bad_request(raw: bytes) -> None:
    decodes_or_refuses(raw)


@given(st.sampled_from((*REQUESTS, *REPLIES)), st.integers(0, 200), st.binary(min_size=1, max_size=4), st.booleans())
def test_a_corrupted_or_truncated_message_decodes_or_raises_bad_request(
    message: wire.Request | wire.Reply | wire.Push, at: int, noise: bytes, cut: bool
) -> None:
    raw = wire.encode_message(message)
    at %= len(raw)
    decodes_or_refuses(raw[:at] + noise + (b"" if cut else raw[at + len(noise) :]))


VALUES = st.recursive(
    st.one_of(
        st.none(), st.booleans(), st.integers(-(1 << 63), (1 << 64) - 1), st.binary(max_size=4), st.text(max_size=4)
    ),
    lambda inner: st.lists(inner, max_size=4),
    max_leaves=10,
)


@given(st.sampled_from([*range(1, 19), *range(32, 45), *range(64, 68)]), st.lists(VALUES, max_size=6))
def test_a_valid_tag_with_arbitrary_fields_decodes_or_raises_bad_request(tag: int, fields: list[object]) -> None:
    decodes_or_refuses(msgspec.msgpack.encode([tag, *fields]))


@pytest.mark.parametrize("opening", [b"\x91", b"\x81", b"\xdd\0\0\0\1"])
def test_nesting_is_bounded(opening: bytes) -> None:
    """A field nested deeper than the decoder's limit raises BadRequest."""
    deep = opening * (1 << 18)
    for start in (b"\x93\x0c\x90", b"\x92\x0c", b"\x94\x21\xc0", b""):
        decodes_or_refuses(start + deep)
        with pytest.raises(BadRequest):
            wire.decode_request(start + deep)


@pytest.mark.parametrize(
    "raw", [b"\x92\x0c\xdd\xff\xff\xff\xff", b"\xdd\xff\xff\xff\xff\x0c", b"\x93\x02\x01\xc6\xff\xff\xff\xff"]
)
def test_a_huge_declared_length_allocates_no_memory(raw: bytes) -> None:
    """The array or string claims to have four billion elements."""
    tracemalloc.start()
    with pytest.raises(BadRequest):
        wire.decode_request(raw)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20
