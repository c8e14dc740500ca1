"""Messages between mount and daemon: round trips, pinned bytes, and any bytes at all."""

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
from dwd.model.ids import Epoch, InodeNumber, LeaseId, LogIndex, RequestNumber, SessionId, VolumeId
from dwd.model.inode import Inode
from dwd.model.protection import Protection
from dwd.model.trace import Span
from dwd.statemachine.namespace.queries import ListedEntry
from dwd.statemachine.schema.commands import FileData, LeaveWhiteout, MakeNode, Rename, ReturnLeases, TakeLease
from dwd.statemachine.schema.outcomes import Done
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
ANSWERS: list[wire.Reply | wire.Push] = [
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
        tells_hashes=True,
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
ANSWERS_OF_1_8: Final = len(ANSWERS)
ANSWERS.append(wire.Granted())
ANSWERS.append(wire.Leased(LeaseId(300), (NUMBER,), (INODE,), InodeNumber(20), InodeNumber(36)))
ANSWERS.append(wire.LeaseStatusReply((LeaseId(300),), (LeaseId(301),)))
ANSWERS.append(wire.LeasesRecalled((LeaseId(301),)))
ANSWERS.append(wire.Logged(RequestNumber(6)))
ANSWERS += [
    wire.CacheableFound(INODE),
    wire.CacheInvalidated(),
    wire.Hashes((5, 1 << 54), complete=False, seed=1 << 60),
]


LOCK = FileLock(-7, False, True, 10, 20, 4321)
REQUESTS += [wire.GetLock(NUMBER, LOCK), wire.FindData(NUMBER, 4096)]
REQUESTS += [wire.GetQuota(9), wire.TryReadDirectory(9, 0, 10)]
ANSWERS += [wire.LeasedInRegion(3, (9,), (), 0, 0, (9,), True)]
ANSWERS += [wire.QuotaUsage(True, 1, 2, 3, 4, 5)]
ANSWERS += [wire.LockFound(LOCK), wire.DataRun(1, 2, True), wire.VersionRaised(2), wire.LocksAvailable(NUMBER)]
ANSWERS += [wire.LocksLost(), wire.FlushRequested(3), wire.SnapshotOpened(9, ANSWERS[0])]
REQUESTS += [wire.Flushed(3), wire.OpenSnapshot(1, "nightly", 9)]
REQUESTS += [wire.GetPartitionMap(16), wire.GetPartitionQuota(9, NUMBER), wire.OpenGroup(1, 2, "/mnt")]
ANSWERS += [wire.PartitionMap((1, 2), (wire.MovedPartition(16, 2, 3, 4),), True), wire.PartitionsChanged()]


def test_released_messages_decode_to_the_same_values() -> None:
    """The fields that cluster version 2 adds have defaults."""
    for line in (GOLDEN / "mount_messages_v1.15.txt").read_text().splitlines()[:-1]:
        name, raw = line.split()
        is_request = name in map(label_of, REQUESTS)
        decoded = (wire.decode_request if is_request else wire.decode_answer)(bytes.fromhex(raw))
        assert decoded in (REQUESTS if is_request else ANSWERS)


def test_every_message_has_an_example() -> None:
    """A message that is added is tested by what follows."""
    assert {type(m) for m in REQUESTS} == set(get_args(wire.Request))
    assert {type(m) for m in ANSWERS} == set(get_args(wire.Reply)) | set(get_args(wire.Push))


def test_round_trips() -> None:
    """What is said is what is heard; a request is no answer, and the other way round."""
    for request in REQUESTS:
        raw = wire.encode_message(request)
        assert wire.decode_request(raw) == request
        with pytest.raises(BadRequest):
            wire.decode_answer(raw)
    for answer in ANSWERS:
        raw = wire.encode_message(answer)
        assert wire.decode_answer(raw) == answer
        with pytest.raises(BadRequest):
            wire.decode_request(raw)


def test_bytes_have_not_changed() -> None:
    """A mount and a daemon of different builds understand each other: docs/internals/formats.md has the tags."""
    said = [f"{label_of(m)} {wire.encode_message(m).hex()}" for m in (*REQUESTS, *ANSWERS)]
    said.append(f"Traced {wire.encode_traced(REQUESTS[1], CONTEXT).hex()}")
    added = (GOLDEN / "mount_messages_v1.20.txt").read_text().splitlines()
    added += (GOLDEN / "mount_messages_v1.21.txt").read_text().splitlines()
    assert set(added) <= set(said)
    assert [one for one in said if one not in added] == (GOLDEN / "mount_messages_v1.19.txt").read_text().splitlines()
    for line in set((GOLDEN / "mount_messages_v1.18.txt").read_text().splitlines()) - set(said):  # no retention flags
        assert wire.decode_answer(bytes.fromhex(line.split()[1])) in ANSWERS
    before = set((GOLDEN / "mount_messages_v1.17.txt").read_text().splitlines())
    assert before > set((GOLDEN / "mount_messages_v1.16.txt").read_text().splitlines())
    for line in before - set(said):  # inodes without a content version and a project
        assert wire.decode_answer(bytes.fromhex(line.split()[1])) in ANSWERS


def test_what_was_said_before_hashes_were_told_and_files_were_read_only() -> None:
    """A daemon of then is not asked for any, and says it of none; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (14, 15))
    old = {wire.decode_answer(bytes.fromhex(line.split()[1])) for line in set(before) - set(now)}
    assert isinstance(ANSWERS[0], wire.Welcome)
    found = {wire.Found(INODE, read_only=False), wire.Found(None, read_only=False)}
    assert old == {replace(ANSWERS[0], tells_hashes=False), *found}


def test_what_was_said_before_answers_lasted() -> None:
    """A mount of then takes none; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (13, 14))
    (old,) = set(before) - set(now)
    hello = wire.decode_request(bytes.fromhex(old.removeprefix("Hello ")))
    assert isinstance(hello, wire.Hello)
    assert (hello, hello.takes_lasting) == (REQUESTS[0], False)


def test_what_was_said_before_there_were_early_words() -> None:
    """A mount of then takes none; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (12, 13))
    (old,) = set(before) - set(now)
    hello = wire.decode_request(bytes.fromhex(old.removeprefix("Hello ")))
    assert isinstance(hello, wire.Hello)
    assert (hello, hello.takes_logged) == (REQUESTS[0], False)


def test_what_was_said_before_there_were_disk_caches() -> None:
    """A mount of then counts less, and a daemon passes over figures that it does not know; all else is as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (11, 12))
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, now, strict=True) if old != new)
    told = wire.decode_request(bytes.fromhex(new))
    assert isinstance(told, wire.Measured)
    fewer = replace(told.figures, disk_hits=0, disk_misses=0)
    assert wire.decode_request(bytes.fromhex(old)) == replace(told, figures=fewer)
    tag, operations, figures = msgspec.msgpack.decode(bytes.fromhex(new))
    assert wire.decode_request(msgspec.msgpack.encode([tag, operations, [*figures, 13]])) == told


def test_what_was_said_before_there_were_realms() -> None:
    """An inode without one is in the root's; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (6, 7))
    changed = [(old.split(), new.split()) for old, new in zip(before, now, strict=True) if old != new]
    assert changed
    for (name, old), (_, new) in changed:
        assert wire.decode_answer(bytes.fromhex(old)) == wire.decode_answer(bytes.fromhex(new)), name


def test_what_was_said_before_numbers_were_lent() -> None:
    """It is understood: an older mount says no stamp and counts less, an older daemon lends nothing."""
    now = iter([*REQUESTS, *ANSWERS])
    for line in (GOLDEN / "mount_messages_v1.5.txt").read_text().splitlines()[:-1]:
        name, said = line.split()
        message = next(now)
        while label_of(message) != name:
            message = next(now)
        raw = bytes.fromhex(said)
        old = wire.decode_request(raw) if message in REQUESTS else wire.decode_answer(raw)
        assert old == _as_before(message)


def _as_before(message: object) -> object:
    match message:
        case wire.Welcome():
            return replace(message, lends=False, seed=None, leaves_whiteouts=False, leases=False, tells_hashes=False)
        case wire.Measured():
            return replace(message, figures=MountCounters(1, 2, 3, 4, 5, 0.5, 6))
        case _:
            return message


def test_what_was_said_before_there_were_traces() -> None:
    """A daemon of then wants none, so it is told of none; all else is said as it was."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.4.txt").read_text().splitlines()]
    now = [line.split() for line in (GOLDEN / "mount_messages_v1.5.txt").read_text().splitlines()]
    kept = [line for line in now if line[0] not in {"Spans", "Traced"}]
    changed = [(old, new) for old, new in zip(before, kept, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_answer(bytes.fromhex(said)) for _, said in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, tracing=None)


def test_what_was_said_before_the_seed_was_told() -> None:
    """A mount asks such a daemon for each listing; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (7, 8))
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, now, strict=True) if old != new)
    welcome = wire.decode_answer(bytes.fromhex(new))
    assert isinstance(welcome, wire.Welcome)
    assert wire.decode_answer(bytes.fromhex(old)) == replace(welcome, seed=None)


def test_what_was_said_before_the_volume_was_granted() -> None:
    """A mount of then takes no grants; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (8, 9))
    kept = [line for line in now if line.split()[0] != "Granted"]
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, kept, strict=True) if old != new)
    assert wire.decode_request(bytes.fromhex(old)) == wire.decode_request(bytes.fromhex(new)) == REQUESTS[0]


def test_what_was_said_before_there_were_whiteouts() -> None:
    """A daemon of then is not asked for one; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (9, 10))
    kept = [line for line in now if wire.encode_message(REQUESTS[REQUESTS_OF_1_10 - 1]).hex() not in line]
    ((old, new),) = ((old.split()[1], new.split()[1]) for old, new in zip(before, kept, strict=True) if old != new)
    welcome = wire.decode_answer(bytes.fromhex(new))
    assert isinstance(welcome, wire.Welcome)
    assert wire.decode_answer(bytes.fromhex(old)) == replace(welcome, leaves_whiteouts=False)


def test_what_was_said_before_there_were_leases() -> None:
    """A daemon of then is not asked for one; all else is said as it was."""
    before, now = ((GOLDEN / f"mount_messages_v1.{version}.txt").read_text().splitlines() for version in (10, 11))
    (old,) = set(before) - set(now)
    assert isinstance(ANSWERS[0], wire.Welcome)
    assert wire.decode_answer(bytes.fromhex(old.split()[1])) == replace(ANSWERS[0], leases=False, tells_hashes=False)


def test_a_request_in_an_envelope() -> None:
    """It is the same request; the context has its length, an envelope holds no other, and is itself no request."""
    for request in REQUESTS:
        assert wire.decode_traced(wire.encode_message(request)) == (request, b"")
        assert wire.decode_traced(wire.encode_traced(request, CONTEXT)) == (request, CONTEXT)
    twice = wire.encode_traced(REQUESTS[1], CONTEXT)
    nested = msgspec.msgpack.encode(wire.Traced(CONTEXT, msgspec.Raw(twice)))
    for raw in (nested, wire.encode_traced(REQUESTS[1], b"short"), msgspec.msgpack.encode([16, CONTEXT, 5]), b"\xc1"):
        with pytest.raises(BadRequest):
            wire.decode_traced(raw)
    with pytest.raises(BadRequest):
        wire.decode_request(twice)


def test_what_was_said_before_mounts_told_what_they_count() -> None:
    """A daemon of then asks for no figures, so it is told none; all else is said as it was."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.3.txt").read_text().splitlines()]
    now = [line.split() for line in (GOLDEN / "mount_messages_v1.4.txt").read_text().splitlines()]
    kept = [line for line in now if line[0] != "Measured"]
    changed = [(old, new) for old, new in zip(before, kept, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_answer(bytes.fromhex(said)) for _, said in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, measure_s=0.0, tracing=None)


def test_inodes_of_before_they_had_a_read_level() -> None:
    """They have the volume's; all else is said as it was then."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.2.txt").read_text().splitlines()]
    now = [line.split() for line in (GOLDEN / "mount_messages_v1.3.txt").read_text().splitlines()]
    changed = [(old, new) for old, new in zip(before, now, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Found", "Entries", "Changed", "Stored"]
    assert wire.decode_answer(bytes.fromhex(changed[0][0][1])) == wire.Found(replace(INODE, read_level=None))


def test_a_welcome_of_before_it_told_problems() -> None:
    """It tells none; all else is said as it was then."""
    before = [line.split() for line in (GOLDEN / "mount_messages_v1.1.txt").read_text().splitlines()]
    now = [line.split() for line in (GOLDEN / "mount_messages_v1.2.txt").read_text().splitlines()]
    changed = [(old, new) for old, new in zip(before, now, strict=True) if old != new]
    assert [name for (name, _), _ in changed] == ["Welcome"]
    old, new = (wire.decode_answer(bytes.fromhex(said)) for _, said in changed[0])
    assert isinstance(new, wire.Welcome)
    assert old == replace(new, problems=(), measure_s=0.0, tracing=None)


def test_what_was_said_before_fields_were_added() -> None:
    """A mount or daemon of before inodes had a protection is understood: the inode has the volume's."""
    lines = [line.split() for line in (GOLDEN / "mount_messages_v1.txt").read_text().splitlines()]
    old, requests = [bytes.fromhex(said) for _, said in lines], REQUESTS_OF_1_3
    assert [wire.decode_request(said) for said in old[:requests]] == REQUESTS[:requests]
    found = wire.decode_answer(old[requests + 1])
    assert found == wire.Found(replace(INODE, protection=None, read_level=None))
    assert [type(wire.decode_answer(said)) for said in old[requests:]] == [
        type(answer) for answer in ANSWERS[:ANSWERS_OF_1_8]
    ]


def test_by_hand() -> None:
    """A message is an array of its tag and its fields."""
    assert wire.encode_message(wire.Lookup(InodeNumber(1), b"a")) == b"\x93\x02\x01\xc4\x01a"
    assert wire.encode_message(wire.Barrier()) == b"\x91\x0b"
    assert wire.encode_message(wire.Failed("x", 2, "")) == b"\x94\x2a\xa1x\x02\xa0"
    assert wire.decode_request(b"\x94\x02\x01\xc4\x01a\xa5later") == wire.Lookup(InodeNumber(1), b"a")


def decodes_or_refuses(raw: bytes) -> None:
    """Any bytes are a message or a BadRequest."""
    for decode in (wire.decode_request, wire.decode_answer, lambda raw: wire.decode_traced(raw)[0]):
        try:
            wire.encode_message(decode(raw))
        except BadRequest:
            continue


@given(st.binary(max_size=60))
def test_any_bytes(raw: bytes) -> None:
    """Noise never gets further than BadRequest."""
    decodes_or_refuses(raw)


@given(st.sampled_from((*REQUESTS, *ANSWERS)), st.integers(0, 200), st.binary(min_size=1, max_size=4), st.booleans())
def test_any_damage(message: wire.Request | wire.Reply | wire.Push, at: int, noise: bytes, cut: bool) -> None:
    """Nor does a message with other bytes somewhere, or cut short."""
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
def test_any_fields(tag: int, fields: list[object]) -> None:
    """A true tag with fields of any type and number is a message or a BadRequest."""
    decodes_or_refuses(msgspec.msgpack.encode([tag, *fields]))


@pytest.mark.parametrize("opening", [b"\x91", b"\x81", b"\xdd\0\0\0\1"])
def test_nesting_is_bounded(opening: bytes) -> None:
    """A field that nests deeper than the decoder goes is BadRequest too."""
    deep = opening * (1 << 18)
    for start in (b"\x93\x0c\x90", b"\x92\x0c", b"\x94\x21\xc0", b""):
        decodes_or_refuses(start + deep)
        with pytest.raises(BadRequest):
            wire.decode_request(start + deep)


@pytest.mark.parametrize(
    "raw", [b"\x92\x0c\xdd\xff\xff\xff\xff", b"\xdd\xff\xff\xff\xff\x0c", b"\x93\x02\x01\xc6\xff\xff\xff\xff"]
)
def test_claimed_sizes_cost_nothing(raw: bytes) -> None:
    """An array or string that claims to have four thousand million members takes no memory for them."""
    tracemalloc.start()
    with pytest.raises(BadRequest):
        wire.decode_request(raw)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 1 << 20
