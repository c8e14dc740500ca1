"""Validation of messages from other nodes and regions, done before anything is looked up or logged.

A valid operation cannot produce a key or record that overflows its format, and applying it cannot violate an invariant.
This matters because every node applies the log, so one bad entry would stop them all. Other Byzantine behavior is not
defended against: members trust each other, as Raft assumes. These functions are pure. See dwd.wire.checks for mount
requests.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from dwd.model.errors import BadRequest
from dwd.model.ids import SessionId
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import MakeNodes, OpenSession, Operation, Replicate, Shipped, StoreData, Transfer
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.region_commands import PromotePartialResync
from dwd.wire.checks import check_file, check_operation
from dwd.wire.messages import Mutation
from dwd.wire.peer_messages import Forward, PeerReply, PeerRequest
from dwd.wire.region_messages import (
    Feed,
    FetchFiles,
    ForwardChange,
    ForwardedChangeReply,
    RegionRequest,
    SegmentBytes,
    StoreThere,
    SyncAnswer,
)

_SESSION_BYTES: Final = 16
_NUMBER_MAX: Final = (1 << 63) - 1  # the sum of two still fits in a key; epochs can use half of their range


def check_peer_request(request: PeerRequest) -> None:
    """Check that every number in a peer request is in range. Raises BadRequest."""
    if not isinstance(request, Forward):
        _check_numbers(request)
        return
    for forwarded in request.operations:
        _check_session(
            forwarded.operation.session if isinstance(forwarded.operation, OpenSession) else forwarded.session
        )
        # a timestamp may be before 1970
        _check_numbers((forwarded.request, forwarded.answered, max(forwarded.stamp, ~forwarded.stamp)))
        _check_operation(forwarded.operation)


def check_region_request(request: RegionRequest) -> None:
    """Validate a request from another region. The data of a StoreThere is checked when it is stored."""
    match request:
        case ForwardChange() | StoreThere():
            _check_session(request.session)
            _check_numbers((request.request, request.answered))
            if isinstance(request, ForwardChange):
                check_operation(request.operation)
        case FetchFiles():
            _check_numbers((request.length, request.rate, request.moment, request.origin))
            for file in request.files:
                check_file(file)
        case _:
            _check_numbers(request)


def check_region_reply(reply: PeerReply) -> None:
    """Validate a reply from another region, much of which is written to the local log."""
    match reply:
        case Feed():
            _check_numbers(replace(reply, entries=()))
            for entry in reply.entries:
                _check_shipped(entry)
        case SyncAnswer(portion=portion):
            _check_numbers((reply.weight, replace(portion, files=())))
            for file in portion.files:
                _check_numbers(replace(file, inode=_without_timestamps(file.inode)))
        case ForwardedChangeReply(outcome=Done() as done):
            _check_numbers((reply.upto, replace(done, inodes=tuple(map(_without_timestamps, done.inodes)))))
        case SegmentBytes():
            _check_numbers(reply.lacking)  # a checksum may be any number
        case _:
            _check_numbers(reply)


def _without_timestamps(inode: Inode) -> Inode:
    """Return the inode with its timestamps zeroed, since they may legitimately be negative."""
    return replace(inode, atime=0, mtime=0, ctime=0)


def _check_shipped(entry: Shipped) -> None:
    _check_numbers((entry.index, entry.time, entry.seen, entry.meant))
    _check_operation(entry.operation)


def _check_session(session: SessionId) -> None:
    """Check the length of a session id. Every operation has one, or opens one."""
    if len(session) != _SESSION_BYTES:
        raise BadRequest(f"a session id must be {_SESSION_BYTES} bytes")


def _check_operation(operation: Operation) -> None:
    match operation:
        case StoreData():
            _check_numbers(operation.segment)
            for file in operation.files:
                check_file(file)
        case _ if isinstance(operation, Mutation | MakeNodes):
            check_operation(operation)
        case Replicate():
            _check_numbers((operation.region, operation.after, operation.upto))
            for entry in operation.entries:
                _check_shipped(entry)
        case Transfer():
            if operation.data is not None:
                _check_operation(operation.data)
            _check_numbers(replace(operation, data=None, inodes=tuple(map(_without_timestamps, operation.inodes))))
        case PromotePartialResync():
            _check_numbers(replace(operation, inodes=tuple(map(_without_timestamps, operation.inodes))))
        case _:
            _check_numbers(operation)


def _check_numbers(value: object) -> None:
    """Check recursively that no integer is negative or too large for a stored field."""
    if isinstance(value, int):
        if not 0 <= value <= _NUMBER_MAX:
            raise BadRequest(f"{value} is not between 0 and {_NUMBER_MAX}")
    elif isinstance(value, tuple):
        for item in value:
            _check_numbers(item)
    elif isinstance(value, dict):
        _check_numbers(tuple(value.items()))
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            _check_numbers(getattr(value, name))
