"""The operations that involve both a partition's directory and its stub in the root group (ADR 63)."""

import errno
from typing import Final

import trio

from dwd.model.errors import DwError, NamespaceRefusal
from dwd.model.ids import InodeNumber
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.statemachine.schema.outcomes import Done
from dwd.statemachine.schema.partition_commands import RemovePartitionRoot, RemovePartitionStub
from dwd.wire.messages import CacheableFound, Changed, Found, GetInode, Lookup, Reply
from dwfs.client.client import Client, Observer
from dwfs.client.partition_messages import stubs_in, with_inodes
from dwfs.client.replies import expect

_LISTING_S_MAX: Final = 2.0
_UNPIN_POLLS: Final = 40
_UNPIN_POLL_S: Final = 0.25


async def resolve(client: Client, observer: Observer, reply: Reply) -> Reply:
    """Replace the stubs in a reply with the directories. Raises DwError for a lookup whose group does not respond.

    A listing keeps the stubs of such a group, so that it does not hide the other partitions.
    """
    found: dict[InodeNumber, Inode | None] = {}
    is_lookup = isinstance(reply, Found | CacheableFound)
    calls = [(stub.number, client.request(GetInode(stub.number))) for stub in stubs_in(reply)]
    with trio.move_on_after(float("inf") if is_lookup else _LISTING_S_MAX):
        for _, call in calls:
            try:
                await client.wait_for_reply(call)
            except DwError:
                if is_lookup:
                    raise
    for number, call in calls:
        if isinstance(call.reply, Found):
            found[number] = inode if (inode := call.reply.inode) is not None and inode.links else None
        call.forget()
    for number in [number for number, inode in found.items() if inode is None]:  # another mount was interrupted
        try:
            await _remove_stub(client, number)
        except NamespaceRefusal as refusal:  # a snapshot, a read-only token or a pin leaves it to the root leader
            if refusal.number not in {errno.EROFS, errno.EPERM}:
                raise
        observer.abandoned()  # the parent has changed
    return with_inodes(reply, lambda inode: found.get(inode.number, inode))


async def remove(client: Client, operation: RemoveDirectory) -> Reply | None:
    """Remove a directory that the root group does not serve. Return None if the root group must be asked again."""
    inode = expect(await client.call(Lookup(operation.parent, operation.name)), Found).inode
    if inode is None:
        raise NamespaceRefusal(errno.ENOENT)
    try:
        removed = await client.mutate(RemovePartitionRoot(inode.number))
    except NamespaceRefusal as refusal:
        if refusal.number == errno.ENOENT:
            return None  # its move was canceled, or another mount was faster
        raise
    unlinked = await _remove_stub(client, inode.number)
    return Changed(Done((removed.inodes[0], *unlinked.inodes[1:]), removed.orphans))


async def _remove_stub(client: Client, number: InodeNumber) -> Done:
    await client.barrier(number)  # otherwise a power failure could bring back a partition that has no name
    for _ in range(_UNPIN_POLLS):
        try:
            return await client.mutate(RemovePartitionStub(number))
        except NamespaceRefusal as refusal:
            if refusal.number != errno.EPERM:  # its last seal has just ended; the refusal makes the leader unpin it
                raise
        await trio.sleep(_UNPIN_POLL_S)
    return await client.mutate(RemovePartitionStub(number))
