"""Messages between daemons: round trips, golden encodings, arbitrary input and version negotiation."""

from itertools import pairwise
from pathlib import Path
from typing import get_args

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dwd.codec.wrapped_key import WrappedKey
from dwd.model.errors import BadRequest, ProtocolMismatch
from dwd.model.ids import (
    LogIndex,
    NodeId,
    Term,
    VolumeId,
)
from dwd.model.protection import Protection
from dwd.model.tiers import Availability, PlacementSettings, Tier
from dwd.model.topology import Level
from dwd.raft.types import Append, Entry, EntryKind, Grant, Heartbeat, HeartbeatReply, Message
from dwd.wire import brick_messages as brick
from dwd.wire import peer_messages as wire
from dwd.wire.region_messages import EncryptedJoinRegion
from tests.unit.fixtures.golden_labels import label_of
from tests.unit.wire import repair_examples
from tests.unit.wire.brick_examples import BRICK_REPLIES, BRICK_REQUESTS, OPERATION, REQUESTS, TRACED
from tests.unit.wire.region_examples import REGION_REPLIES

SINCE_5: dict[str, dict[str, object]] = {  # defaults of the fields that earlier versions lack
    "JoinRegion": {"witness": False},
    "AskFeed": {"rate": 0, "origin": 0},
    "FetchSegment": {"rate": 0},
    "AskSync": {"rate": 0},
    "FetchFiles": {"rate": 0},
    "RegionAccepted": {},
    "SyncBegun": {},
    "Feed": {"everywhere": 0},
}
SINCE_7: dict[str, dict[str, object]] = {
    "AskFeed": {"stream": 0},
    "TellAcked": {"primaries": ()},
    "Feed": {"after": None, "window": 1, "along": ()},
}
GOLDEN = Path(__file__).parents[2] / "golden"
VOLUME = VolumeId(b"v" * 16)
HELLO = wire.PeerHello(1, 2, VOLUME, NodeId(3), wire.Purpose.CALLS)
REPLIES: list[wire.PeerReply] = [
    wire.PeerWelcome(1, NodeId(3)),
    wire.PeerFailed("overloaded", 11, "ask later"),
    wire.PeerDone(),
    wire.Accepted(),
    wire.NotLeaderReply(NodeId(2)),
    wire.SnapshotPiece((1 << 64) - 1),
    wire.StateHash(b"d" * 32, rows=b"r" * 24),
    wire.AdminAnswer(b"\x80"),
    wire.Renewed(b"certificate"),
    wire.AuthorityAnswer(b"certificate"),
    wire.JoinAccepted(
        NodeId(3),
        VOLUME,
        7,
        Protection(4, 2),
        b"certificate",
        b"ca",
        b"key",
        ((NodeId(1), "10.0.0.1:7420"),),
        PlacementSettings(Tier.SMB, Availability.GEO_REDUNDANT, Level.ZONE),
    ),
    wire.CaStatusReply((b"a" * 32, b"b" * 32), b"b" * 32, (b"a" * 32,), current=True),
    *REGION_REPLIES,
]
CONTEXT = b"t" * 16 + b"s" * 8
RAFT: Message = Append(
    NodeId(1),
    NodeId(2),
    Term(3),
    LogIndex(4),
    Term(2),
    (Entry(Term(3), LogIndex(5), EntryKind.COMMAND, b"x"),),
    LogIndex(4),
)

LEASE_GRANT = Heartbeat(
    NodeId(1), NodeId(2), Term(3), LogIndex(4), 5, Grant((1 << 62) + 6, 450_000_000, LogIndex(4)), 7
)
LEASE_REQUEST = HeartbeatReply(NodeId(2), NodeId(1), Term(3), 5, (1 << 62) + 6, 7)


BUCKET_JOIN = wire.BucketJoinAccepted(
    NodeId(3), VOLUME, 7, Protection(4, 2), b"certificate", b"ca", b"key", (), version=3, bucket="s3://b/p"
)


def test_the_reply_to_a_joiner_of_a_bucket_volume_has_not_changed() -> None:
    raw = bytes.fromhex((GOLDEN / "bucket_join_v3.txt").read_text().split()[1])
    assert (wire.encode_peer(BUCKET_JOIN), wire.decode_peer_reply(raw)) == (raw, BUCKET_JOIN)


KEYED_JOINS = (
    wire.KeyedJoinRequest(b"s" * 32, b"csr", "c", "10.0.0.3:7420", "eu", "a", "r1", False, 4, "0123456789abcdef"),
    EncryptedJoinRegion(b"s" * 32, VOLUME, "eu", ("10.0.0.3:7420",), b"ca", version=4),
)
ENCODED_JOIN = wire.EncodedJoinAccepted(
    NodeId(3), VOLUME, 7, Protection(4, 2), b"certificate", b"ca", b"key", (), version=4,
    key=WrappedKey("0123456789abcdef", b"sealed", 5), compresses=True,
)  # fmt: skip


def test_the_joins_of_an_encrypted_volume_have_not_changed() -> None:
    stored = [bytes.fromhex(line) for line in (GOLDEN / "encrypted_join_v4.txt").read_text().split()]
    for message, raw in zip((*KEYED_JOINS, ENCODED_JOIN), stored, strict=True):
        fields = msgspec.msgpack.decode(raw)  # a release ignores any later ones
        assert msgspec.msgpack.decode(wire.encode_peer(message))[: len(fields)] == fields
        assert msgspec.msgpack.decode(raw, type=type(message)) == message
    assert wire.decode_peer_reply(stored[-1]) == ENCODED_JOIN


def test_every_message_has_an_example() -> None:
    """This ensures that the tests below cover every new message."""
    assert {
        type(m)
        for m in (
            *REQUESTS,
            *KEYED_JOINS,
            *repair_examples.PEER_REQUESTS,
            wire.AskMetadataSpace(),
            wire.RenewExpired(b"", b""),
        )
    } == set(get_args(wire.PeerRequest))
    assert {type(m) for m in (*REPLIES, BUCKET_JOIN, ENCODED_JOIN, wire.MetadataSpace(1))} == set(
        get_args(wire.PeerReply)
    )
    assert {type(m) for m in (*BRICK_REQUESTS, *repair_examples.BRICK_REQUESTS)} == set(get_args(brick.BrickRequest))
    assert {type(m) for m in (*BRICK_REPLIES, *repair_examples.BRICK_REPLIES)} == set(get_args(brick.BrickReply))


def test_the_encodings_of_the_metadata_space_messages() -> None:
    assert wire.decode_peer_request(bytes.fromhex("9150")) == wire.AskMetadataSpace()
    assert wire.decode_peer_reply(bytes.fromhex("925107")) == wire.MetadataSpace(7)


def test_the_encoding_of_the_renewal_of_an_expired_certificate() -> None:
    assert wire.decode_peer_request(bytes.fromhex("935ac40161c40162")) == wire.RenewExpired(b"a", b"b")


def test_every_message_round_trips() -> None:
    assert wire.decode_hello(wire.encode_peer(HELLO)) == HELLO
    assert [wire.decode_peer_request(wire.encode_peer(m)) for m in REQUESTS] == REQUESTS
    assert [wire.decode_peer_reply(wire.encode_peer(m)) for m in REPLIES] == REPLIES
    assert [brick.decode_brick_request(brick.encode_brick(m)) for m in BRICK_REQUESTS] == BRICK_REQUESTS
    assert [brick.decode_brick_reply(brick.encode_brick(m)) for m in BRICK_REPLIES] == BRICK_REPLIES
    assert wire.decode_raft(wire.encode_peer(RAFT)) == RAFT


def test_messages_decode_in_one_direction_only() -> None:
    """A request does not decode as a reply, nor a reply as a request."""
    for request in REQUESTS:
        with pytest.raises(BadRequest):
            wire.decode_peer_reply(wire.encode_peer(request))
    for reply in REPLIES:
        with pytest.raises(BadRequest):
            wire.decode_peer_request(wire.encode_peer(reply))


def test_encodings_match_the_golden_files() -> None:
    """Daemons of different builds must interoperate. The tags are in docs/reference/formats.md."""
    lines = [f"{label_of(m)} {wire.encode_peer(m).hex()}" for m in (HELLO, *REQUESTS, *REPLIES, RAFT)]
    lines += [f"{label_of(m)} {brick.encode_brick(m).hex()}" for m in (*BRICK_REQUESTS, *BRICK_REPLIES)]
    lines += [f"Traced {wire.in_envelope(body, CONTEXT).hex()}" for body in TRACED]
    assert lines == (GOLDEN / "peer_messages_v9.9.txt").read_text().splitlines()
    for version in ("9", "9.1", "9.2", "9.3", "9.4", "9.5", "9.6", "9.7", "9.8"):  # they lack later fields
        for line in set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) - set(lines):
            decode = wire.decode_peer_request if "JoinRegion " in line else wire.decode_peer_reply
            decode = brick.decode_brick_reply if "RoomThere " in line else decode
            decode = wire.decode_hello if "PeerHello " in line else decode
            assert decode(bytes.fromhex(line.split()[1])) in (HELLO, *REQUESTS, *REPLIES, *BRICK_REPLIES)
    older = dict(line.split() for line in (GOLDEN / "peer_messages_v6.1.txt").read_text().splitlines())
    assert wire.decode_peer_request(bytes.fromhex(older["Forward"])) == REQUESTS[0]
    accepted = next(reply for reply in REPLIES if isinstance(reply, wire.JoinAccepted))
    with_defaults = msgspec.structs.replace(accepted, choices=PlacementSettings())
    assert wire.decode_peer_reply(bytes.fromhex(older["JoinAccepted"])) == with_defaults
    before = (GOLDEN / "peer_messages_v6.txt").read_text().splitlines()
    (extended,) = set((GOLDEN / "peer_messages_v5.txt").read_text().splitlines()) - set(before)
    assert wire.decode_peer_reply(bytes.fromhex(extended.removeprefix("SyncAnswer "))) in REPLIES


def test_messages_of_versions_3_and_4_decode() -> None:
    """Each encoding is unchanged, or decodes with defaults for the new fields."""
    current = (GOLDEN / "peer_messages_v5.txt").read_text().splitlines()
    assert set((GOLDEN / "peer_messages_v3.txt").read_text().splitlines()) <= set(current)
    examples = {label_of(message): message for message in (*REQUESTS, *REPLIES)}
    old = dict(
        line.split() for line in (GOLDEN / "peer_messages_v4.txt").read_text().splitlines() if line not in current
    )
    assert old.keys() == SINCE_5.keys()
    for name, absent in SINCE_5.items():
        decode = wire.decode_peer_reply if name in {"Feed", "RegionAccepted", "SyncBegun"} else wire.decode_peer_request
        assert decode(bytes.fromhex(old[name])) == msgspec.structs.replace(
            examples[name], **absent | SINCE_7.get(name, {})
        )


def test_region_messages_of_version_6_decode() -> None:
    """The fields that version 7 adds get their defaults."""
    current = (GOLDEN / "peer_messages_v7.txt").read_text().splitlines()
    examples = {label_of(message): message for message in (*REQUESTS, *REPLIES)}
    old = dict(
        line.split() for line in (GOLDEN / "peer_messages_v6.3.txt").read_text().splitlines() if line not in current
    )
    assert old.keys() - {"JoinAccepted"} == SINCE_7.keys()
    for name, absent in SINCE_7.items():
        decode = wire.decode_peer_reply if name == "Feed" else wire.decode_peer_request
        assert decode(bytes.fromhex(old[name])) == msgspec.structs.replace(examples[name], **absent)


def test_messages_of_version_7_decode() -> None:
    """Only one field of the resync request was added. New requests are not sent to older peers."""
    before, current = (set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (7, 8))
    (extended,) = before - current
    assert wire.decode_peer_request(bytes.fromhex(extended.removeprefix("AskSync "))) in REQUESTS
    new = {line.split()[0] for line in current - before} - {"AskSync"}
    assert {wire.protocol_of(request) for request in REQUESTS if label_of(request) in new} == {8}


def test_messages_from_before_early_acks_decode() -> None:
    """An older follower requests none. An older leader ignores the field, and its reply promises no durability."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in ("8", "8.1")
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert old.keys() == {"Forward", "Traced", "Accepted"}
    assert wire.decode_peer_request(old["Forward"]) == wire.Forward((OPERATION,), durable=False)
    assert wire.decode_peer_reply(old["Accepted"]) == wire.Accepted(durable=False)
    longer = msgspec.msgpack.encode([*msgspec.msgpack.decode(wire.encode_peer(REQUESTS[0])), True])
    assert wire.decode_peer_request(longer) == REQUESTS[0]


def test_messages_from_before_missing_range_reports_decode() -> None:
    """A peer without these fields requests and returns the current data."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.1, 8.2)
    )
    old = dict(line.split() for line in before - current)
    assert {wire.decode_peer_reply(bytes.fromhex(old.pop(name))) in REPLIES for name in ("Feed", "SegmentBytes")} == {
        True
    }
    assert old.keys() == {"FetchSegment", "FetchFiles", "TellAcked"}
    assert all(wire.decode_peer_request(bytes.fromhex(raw)) in REQUESTS for raw in old.values())


def test_messages_from_before_fetches_from_third_regions_decode() -> None:
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.2, 8.3)
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert old.keys() == {"FetchFiles", "SegmentBytes"}
    assert wire.decode_peer_request(old["FetchFiles"]) in REQUESTS
    assert wire.decode_peer_reply(old["SegmentBytes"]) in REPLIES


def test_messages_from_before_merkle_diff_resync_decode() -> None:
    """A peer that names no tree gets no Merkle diff. A peer that names no inodes receives all of them."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.3, 8.4)
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert all(wire.decode_peer_request(old.pop(name)) in REQUESTS for name in ("AskSync", "AskBranches"))
    assert old.keys() == {"SyncBegun", "SyncAnswer", "Branches"}  # the last was only renamed
    assert all(wire.decode_peer_reply(raw) in REPLIES for raw in old.values())


def test_messages_from_before_the_single_primary_tree_decode() -> None:
    """A peer that names no active-active realms has no such tree. One that does not request it gets the full tree."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.4, 8.5)
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert old.keys() == {"AskSubtrees", "SyncBegun"}
    assert wire.decode_peer_request(old["AskSubtrees"]) in REQUESTS
    assert wire.decode_peer_reply(old["SyncBegun"]) in REPLIES


def test_messages_from_before_resync_cuts_decode() -> None:
    """If no cut is requested or returned, the rows are sent as they are."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.6, 8.7)
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert old.keys() == {"BeginSync", "SyncBegun"}
    assert wire.decode_peer_request(old["BeginSync"]) in REQUESTS
    assert wire.decode_peer_reply(old["SyncBegun"]) in REPLIES


def test_messages_from_before_resync_estimates_decode() -> None:
    """By default nothing is estimated, no orphan is held, and no region has a turn to resync."""
    before, current = (
        set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.7, 8.8)
    )
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert all(
        wire.decode_peer_reply(old.pop(name)) in REPLIES for name in ("SyncAnswer", "SessionsThere", "KnownRegions")
    )
    assert old.keys() == {"AskRegions", "AskSync", "AskSessions"}
    assert all(wire.decode_peer_request(raw) in REQUESTS for raw in old.values())


def test_messages_of_version_8_imply_the_baseline_cluster_version() -> None:
    """Version 9 appends a cluster version to six messages and a flag to StoreThere, and adds one request."""
    before, current = (set((GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()) for version in (8.8, 9))
    old = {name: bytes.fromhex(hex_body) for name, hex_body in map(str.split, before - current)}
    assert wire.decode_hello(old.pop(label_of(HELLO))).supports == 1
    assert wire.decode_peer_request(old.pop("JoinRequest")) in REQUESTS
    assert wire.decode_peer_request(old.pop("StoreThere")).append is False
    assert wire.decode_peer_request(old.pop("JoinRegion")).version == 1
    assert [wire.decode_peer_reply(raw) in REPLIES for raw in old.values()] == [True, True, True]
    assert wire.protocol_of(wire.PrepareVersion(2)) == 9


def test_heartbeats_with_and_without_lease_fields_decode() -> None:
    """Current heartbeats grant and request leases. Older ones lack those fields."""
    encoded = [wire.encode_peer(message).hex() for message in (LEASE_GRANT, LEASE_REQUEST)]
    assert encoded == (GOLDEN / "heartbeats_v1.1.txt").read_text().split()
    old = [wire.decode_raft(bytes.fromhex(line)) for line in (GOLDEN / "heartbeats_v1.txt").read_text().split()]
    plain = msgspec.structs.replace
    assert old == [plain(LEASE_GRANT, grant=None, recall=0), plain(LEASE_REQUEST, question=0, returned=0)]
    assert [wire.decode_raft(wire.encode_peer(message)) for message in (LEASE_GRANT, LEASE_REQUEST)] == [
        LEASE_GRANT,
        LEASE_REQUEST,
    ]


@pytest.mark.parametrize(("version", "diverged"), [("6", ()), ("6.1", (NodeId(1), NodeId(5)))])
def test_state_hash_messages_of_earlier_versions_decode(version: str, diverged: tuple[NodeId, ...]) -> None:
    """The added fields get their defaults."""
    current = (GOLDEN / "peer_messages_v6.3.txt").read_text().splitlines()
    before = (GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines()
    old = dict(line.split() for line in before if line not in current)
    assert old.keys() - {"Forward", "Traced"} == {"JudgedState", "StateHash"}
    assert wire.decode_peer_reply(bytes.fromhex(old["StateHash"])) == wire.StateHash(b"d" * 32)
    decoded = wire.decode_peer_request(bytes.fromhex(old["JudgedState"]))
    assert decoded == wire.JudgedState(LogIndex(4096), b"d" * 32, diverged)


def test_a_new_version_only_adds_messages() -> None:
    """Existing encodings are unchanged. Each new request declares its version, so older peers never receive it."""
    lines_by_version = [(GOLDEN / f"peer_messages_v{version}.txt").read_text().splitlines() for version in (1, 2, 3)]
    replies = {label_of(reply) for reply in REPLIES}
    for version, (before, current) in enumerate(pairwise(lines_by_version), 2):
        assert [line for line in current if line in before] == before
        newer = [name for line in current if line not in before and (name := line.split()[0]) not in replies]
        assert newer == [
            *(label_of(request) for request in REQUESTS if wire.protocol_of(request) == version),
            *(["Traced"] * len(TRACED) if version == wire.TRACED_SINCE else []),
        ]


def test_a_traced_request_decodes_to_the_request_and_its_context() -> None:
    """The context has a fixed length, and envelopes cannot be nested."""
    for request in REQUESTS:
        body = wire.encode_peer(request)
        assert wire.decode_traced_peer_request(body) == (request, b"")
        assert wire.decode_traced_peer_request(wire.in_envelope(body, CONTEXT)) == (request, CONTEXT)
    for brick_request in BRICK_REQUESTS:
        body = brick.encode_brick(brick_request)
        assert brick.decode_traced_brick_request(body) == (brick_request, b"")
        assert brick.decode_traced_brick_request(wire.in_envelope(body, CONTEXT)) == (brick_request, CONTEXT)
    for decode in (wire.decode_traced_peer_request, brick.decode_traced_brick_request):
        for body, context in (
            (wire.in_envelope(TRACED[0], CONTEXT), CONTEXT),
            (TRACED[0], b""),
            (TRACED[1], b"x" * 25),
        ):
            with pytest.raises(BadRequest):
                decode(wire.in_envelope(body, context))


def test_unknown_trailing_fields_are_ignored() -> None:
    """A newer daemon may send additional fields."""
    raw = msgspec.msgpack.encode([5, 4096, "later", b"more"])
    assert wire.decode_peer_request(raw) == wire.AskStateHash(LogIndex(4096))


@given(st.binary(max_size=200))
def test_arbitrary_bytes_decode_or_raise_bad_request(raw: bytes) -> None:
    for decode in (
        wire.decode_hello,
        wire.decode_peer_request,
        wire.decode_peer_reply,
        wire.decode_raft,
        brick.decode_brick_request,
        brick.decode_brick_reply,
    ):
        try:
            decode(raw)
        except BadRequest:
            continue


def hello(oldest: int, newest: int) -> wire.PeerHello:
    """Return a PeerHello that supports the given range of versions."""
    return wire.PeerHello(oldest, newest, VOLUME, NodeId(3), wire.Purpose.CALLS)


def test_the_newest_common_version_is_negotiated(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the ranges do not overlap, the peer is refused and the error gives both ranges."""
    monkeypatch.setattr(wire, "PEER_PROTOCOL_LEAST", 3)
    monkeypatch.setattr(wire, "PEER_PROTOCOL_MOST", 5)
    assert [wire.agreed_protocol(hello(*versions)) for versions in ((1, 3), (4, 9), (5, 5), (1, 99))] == [3, 5, 5, 5]
    for oldest, newest in ((1, 2), (6, 9), (5, 4)):
        with pytest.raises(
            ProtocolMismatch, match=f"versions {oldest} to {newest}, but the node that answers supports 3 to 5"
        ):
            wire.agreed_protocol(hello(oldest, newest))
