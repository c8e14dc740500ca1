"""How requests and replies refer to partitions (ADR 63). Pure."""

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from dwd.model.inode import STUB, Inode
from dwd.model.partition_ids import partition_of
from dwd.statemachine.schema.commands import TakeLease
from dwd.statemachine.schema.partition_commands import RemovePartitionStub
from dwd.wire.messages import (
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
    Request,
    Store,
)


def partition_for(request: Request) -> int:
    """Return the partition whose group must serve a request, or 0 for the root group. A request has at most one."""
    match request:
        case Mutate(operation=operation):
            return partition_changed(operation)
        case Store(files=files):
            return partition_of(files[0].number) if files else 0
        case Lookup(parent=parent):
            return partition_of(parent)
        case Release(numbers=numbers):
            return partition_of(numbers[0])
        case Flushed():
            return 0
        case _:
            return partition_of(getattr(request, "number", 0))


def partition_changed(operation: Mutation) -> int:
    """Return the partition whose group must apply a mutation, or 0 for the root group."""
    if type(operation) is TakeLease:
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
    if type(reply) is Entries:
        return [entry.inode for entry in reply.entries]
    return reply.inodes if type(reply) is Leased else ()


def stubs_in(reply: Reply) -> list[Inode]:
    """Return the stubs in a reply of the root group, except one that has just been removed."""
    return [one for one in inodes_in(reply) if one.device == STUB and one.is_stub and one.links]


def with_inodes(reply: Reply, substitute: Callable[[Inode], Inode | None]) -> Reply:
    """Return a reply with each of `inodes_in` substituted. None means that the inode does not exist."""
    match reply:
        case Found(inode=inode) | CacheableFound(inode=inode) if inode is not None:
            return Found(substitute(inode))
        case Entries(entries=entries):
            pairs = ((entry, substitute(entry.inode)) for entry in entries)
            return replace(reply, entries=tuple(replace(entry, inode=one) for entry, one in pairs if one is not None))
        case Changed(done=done):
            return Changed(replace(done, inodes=tuple(substitute(one) or one for one in done.inodes)))
        case Leased(inodes=inodes):
            return replace(reply, inodes=tuple(substitute(one) or one for one in inodes))
        case _:
            return reply
