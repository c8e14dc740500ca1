"""The daemon in memory, as the machine that drives mounts needs it: for several of them, with an eye on foresight."""

import errno
from collections.abc import Callable

import trio
from msgspec.structs import replace

from dwd.model.errors import NamespaceRefusal
from dwd.statemachine.namespace.queries import list_xattrs
from dwd.statemachine.schema.commands import Reap
from dwd.wire import messages as wire
from dwfs.cache.inodes import AHEAD, InodeCache
from dwfs.client.calls import Call
from dwfs.client.client import NamespaceOperation
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.fake_client import FakeClient


class SharedClient(FakeClient):
    """A daemon that several mounts share: it knows who else holds an orphan."""

    def __init__(self, worlds: list[World]) -> None:
        super().__init__()
        self.worlds = worlds  # of all mounts, this one's too
        if worlds:
            self.volume = worlds[0].client.volume
        self.cache: InodeCache | None = None

    def tell(self, operation: NamespaceOperation, stamp: int, heard: Callable[[Call], None]) -> None:
        """What was foreseen is what becomes of it, in all but the index."""
        assert self.cache is not None
        cache, change = self.cache, self.cache.changes

        def checked(call: Call) -> None:
            assert isinstance(call.reply, wire.Changed), call.failure
            for inode in call.reply.done.inodes:
                known = cache._inodes.get(inode.number)
                if known is not None and known.changed == AHEAD + change:
                    assert replace(known, changed=inode.changed, content=inode.content) == inode
            heard(call)

        super().tell(operation, stamp, checked)

    async def call(self, request: wire.Request, payload: object = (), *, patient: bool = False) -> wire.Reply:
        """What the fake does not know, and what concerns the other mount."""
        match request:
            case wire.Release(numbers=numbers):
                await trio.lowlevel.checkpoint()
                self.catch_up()
                holders = [world for world in self.worlds if world.client is not self]
                held = {n for n in numbers for world in holders if n in world.references._lookups}
                for world in holders:
                    world.listener.pushed(wire.Orphaned(tuple(sorted(held))))
                self.volume.do(Reap(tuple(n for n in numbers if n not in held)))
                return wire.Acknowledged()
            case wire.GetXattr(number=number, name=name):
                value = self.volume.state.find_xattr(number, name)
                if value is None:
                    raise NamespaceRefusal(errno.ENODATA)
                return wire.Value(value)
            case wire.ListXattrs(number=number):
                return wire.Names(tuple(list_xattrs(self.volume.state, number)))
            case _:
                return await super().call(request)
