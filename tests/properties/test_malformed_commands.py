"""Commands with arbitrary fields, as a faulty node may send them, are rejected by validation or can be applied."""

import random
import typing
from enum import Enum
from types import NoneType, UnionType
from typing import Any, Final

import msgspec
import pytest
from msgspec.structs import replace

from dwd.model.errors import BadRequest, NamespaceRefusal
from dwd.model.ids import InodeNumber, LogIndex, NodeId, RequestNumber, SegmentId, SessionId, ShardIndex
from dwd.model.inode import Inode
from dwd.model.region import RegionId
from dwd.statemachine.schema.commands import (
    MakeVolume,
    OpenEpoch,
    OpenSession,
    Operation,
    Replicate,
    SetAttributes,
    Shipped,
    Transfer,
    Unlink,
)
from dwd.statemachine.schema.outcomes import Done, Refused
from dwd.wire.peer_checks import check_peer_request
from dwd.wire.peer_messages import Forward, Forwarded, FoundDamaged, ReleaseOrphans, decode_peer_request, encode_peer
from tests.unit.statemachine.volume import Volume

_COMMANDS: Final = 4000
_NUMBERS: Final = [0, 1, 2, 3, 5, 7, 255, 1001, 1 << 20, 1 << 31, 1 << 40, 1 << 47, (1 << 63) - 1]
_EXTREME_NUMBERS: Final = [*_NUMBERS, -1, -(1 << 63), 1 << 63, (1 << 64) - 1]
_BYTES: Final = [b"", b"a", b"b", b"..", b"/", b"\0", b"v" * 16, b"x" * 300, b"user.a", b"system.posix_acl_access"]
_TEXTS: Final = ["", "a", "eu/1/r1/n1", "x" * 5000, "127.0.0.1:70"]
_FLOATS: Final = [0.0, 1.0, -1.0, float("nan"), float("inf"), 1e300]
_SESSION: Final = SessionId(b"s" * 16)


class _Generator:
    """Generates random values of the types that commands consist of."""

    def __init__(self, seed: int, numbers: list[int]) -> None:
        self._rng = random.Random(seed)
        self._simple: dict[object, list[Any]] = {
            int: numbers, bytes: _BYTES, str: _TEXTS, float: _FLOATS, bool: [False, True], NoneType: [None]
        }  # fmt: skip

    def operation(self) -> Operation:
        """Return any operation except MakeVolume, which is never forwarded."""
        kinds = [kind for kind in typing.get_args(Operation) if kind is not MakeVolume]
        made: Operation = self.value(self._rng.choice(kinds))
        return made

    def value(self, kind: Any) -> Any:  # noqa: PLR0911 - one case per kind of type
        """Return a random value of a type."""
        if isinstance(kind, typing.NewType):
            return self.value(kind.__supertype__)
        if kind in self._simple:
            return self._rng.choice(self._simple[kind])
        if typing.get_origin(kind) in {typing.Union, UnionType}:
            return self.value(self._rng.choice(typing.get_args(kind)))
        if typing.get_origin(kind) is tuple:
            inner = typing.get_args(kind)
            kinds = [inner[0]] * self._rng.randrange(5) if inner[-1] is Ellipsis else list(inner)
            return tuple(map(self.value, kinds))
        if typing.get_origin(kind) is dict:
            return dict(map(self.value, typing.get_args(kind)) for _ in range(self._rng.randrange(3)))
        if issubclass(kind, Enum):
            return self._rng.choice(list(kind))
        hints = typing.get_type_hints(kind)
        return kind(**{field.name: self.value(hints[field.name]) for field in msgspec.structs.fields(kind)})


@pytest.mark.parametrize("numbers", [_NUMBERS, _EXTREME_NUMBERS], ids=["in range", "wild"])
def test_every_command_that_passes_validation_can_be_applied(numbers: list[int]) -> None:
    """Otherwise the log could contain an entry that crashes every node that reaches it."""
    generator = _Generator(3, numbers)
    volume = Volume()
    applied = refused = 0
    for _ in range(_COMMANDS):
        forwarded = Forwarded(_SESSION, RequestNumber(1), RequestNumber(0), generator.operation())
        try:
            request = decode_peer_request(encode_peer(Forward((forwarded,))))
            check_peer_request(request)
        except (BadRequest, NamespaceRefusal):
            refused += 1
            continue
        assert isinstance(request, Forward)
        assert isinstance(volume.outcome(request.operations[0].operation), Done | Refused)
        applied += 1
    assert applied > _COMMANDS / 10
    assert refused > _COMMANDS / 20


@pytest.mark.parametrize("number", [-1, 1 << 63])
def test_numbers_outside_the_key_range_are_rejected(number: int) -> None:
    """This holds for inode numbers, segment IDs and shard indexes."""
    with pytest.raises(BadRequest):
        check_peer_request(ReleaseOrphans((InodeNumber(number),)))
    for shard in ((SegmentId(number), ShardIndex(0)), (SegmentId(1), ShardIndex(number))):
        with pytest.raises(BadRequest):
            check_peer_request(FoundDamaged((shard,)))


def test_replicated_commands_may_have_negative_times_but_not_negative_ids() -> None:
    """Files from before 1970 have negative times."""
    inode = Inode(LogIndex(9), InodeNumber(2), 0o100644, 1, 0, 0, -1, -2, -3)
    old = Shipped(LogIndex(5), 7, SetAttributes(inode.number, mtime=-4))
    region, after = RegionId(2), LogIndex(4)
    for operation in (Replicate(region, after, (old,), old.index), Transfer(region, after, inodes=(inode,))):
        check_peer_request(Forward((Forwarded(_SESSION, RequestNumber(1), RequestNumber(0), operation),)))
    for wrong in (replace(old, index=LogIndex(-1)), replace(old, operation=Unlink(InodeNumber(-1), b"a"))):
        operation = Replicate(region, after, (wrong,), old.index)
        with pytest.raises(BadRequest):
            check_peer_request(Forward((Forwarded(_SESSION, RequestNumber(1), RequestNumber(0), operation),)))


def test_a_session_id_of_the_wrong_length_is_rejected() -> None:
    """Session IDs are part of keys."""
    for session in (b"short", b""):
        forwarded = Forwarded(SessionId(session), RequestNumber(1), RequestNumber(0), OpenEpoch(NodeId(2)))
        with pytest.raises(BadRequest):
            check_peer_request(Forward((forwarded,)))


def test_open_session_is_accepted_outside_a_session() -> None:
    """It is every node's first command. The session that it opens must have a valid ID."""
    no_session, no_request = SessionId(b""), RequestNumber(0)
    check_peer_request(
        Forward(
            (Forwarded(no_session, no_request, no_request, OpenSession(_SESSION, "daemon", NodeId(2), daemon=True)),)
        )
    )
    with pytest.raises(BadRequest):
        check_peer_request(
            Forward((Forwarded(no_session, no_request, no_request, OpenSession(no_session, "daemon", NodeId(2))),))
        )
