"""How requests and replies refer to partitions (ADR 63). Pure."""

from collections.abc import Callable, Sequence
from typing import TypeVar

from msgspec.structs import replace

from dwd.model.inode import STUB, Inode
from dwd.model.partition_ids import partition_of
from dwd.statemachine.schema.commands import ReclaimLease, TakeLease
from dwd.statemachine.schema.outcomes import Done, Outcome
from dwd.statemachine.schema.partition_commands import RemovePartitionStub
from dwd.wire.messages import (
    Batch,
    BatchApplied,
    CacheableFound,
    Changed,
    Entries,
    Flushed,
    Found,
    Leased,
    Lookup,
    Mutate,
    Mutation,
    Release,
    Reply,
    ReportReads,
    Request,
    Store,
)

_Outcome = TypeVar("_Outcome", bound=Outcome)


def partition_for(request: Request) -> int:  # noqa: PLR0911  # one per kind of request
    """Return the partition whose group must serve a request, or 0 for the root group. A request has at most one."""
    match request:
        case Mutate(operation=operation):
            return partition_changed(operation)
        case Store(files=files):
            return partition_of(files[0].number) if files else 0
        case Batch(changes=changes, files=files):
            return partition_changed(request.operations[0]) if changes else partition_of(files[0].number)
        case Lookup(parent=parent):
            return partition_of(parent)
        case Release(numbers=numbers):
            return partition_of(numbers[0])
        case ReportReads(partition=partition):
            return partition
        case Flushed():
            return 0
        case _:
            return partition_of(getattr(request, "number", 0))


def partition_changed(operation: Mutation) -> int:
    """Return the partition whose group must apply a mutation, or 0 for the root group."""
    if isinstance(operation, TakeLease | ReclaimLease):
        return partition_of(operation.numbers[0])
    if type(operation) is RemovePartitionStub:
        return 0
    return partition_of(getattr(operation, "parent", 0) or getattr(operation, "number", 0))


def inodes_in(reply: Reply) -> Sequence[Inode]:
    """Return the inodes of a reply that may be directories."""
    if type(reply) is Changed:
        return reply.done.inodes
    if type(reply) is Found or type(reply) is CacheableFound:
        return () if reply.inode is None else (reply.inode,)
    if type(reply) is BatchApplied:
        return [inode for outcome in reply.outcomes if type(outcome) is Done for inode in outcome.inodes]
    if type(reply) is Entries:
        return [entry.inode for entry in reply.entries]
    return reply.inodes if type(reply) is Leased else ()


def stubs_in(reply: Reply) -> list[Inode]:
    """Return the stubs in a reply of the root group, except one that has just been removed."""
    return [inode for inode in inodes_in(reply) if inode.device == STUB and inode.is_stub and inode.links]


def with_inodes(reply: Reply, substitute: Callable[[Inode], Inode | None]) -> Reply:
    """Return a reply with each of `inodes_in` substituted. None means that the inode does not exist."""
    match reply:
        case Found(inode=inode) | CacheableFound(inode=inode) if inode is not None:
            return Found(substitute(inode))
        case Entries(entries=entries):
            pairs = ((entry, substitute(entry.inode)) for entry in entries)
            return replace(
                reply, entries=tuple(replace(entry, inode=inode) for entry, inode in pairs if inode is not None)
            )
        case Changed(done=done):
            return Changed(_with_inodes(done, substitute))
        case BatchApplied(outcomes=outcomes):
            return replace(reply, outcomes=tuple(_with_inodes(outcome, substitute) for outcome in outcomes))
        case Leased(inodes=inodes):
            return replace(reply, inodes=tuple(substitute(inode) or inode for inode in inodes))
        case _:
            return reply


def _with_inodes(outcome: _Outcome, substitute: Callable[[Inode], Inode | None]) -> _Outcome:
    if not isinstance(outcome, Done):
        return outcome
    return replace(outcome, inodes=tuple(substitute(inode) or inode for inode in outcome.inodes))
