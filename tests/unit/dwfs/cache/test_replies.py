"""Cacheable replies: the client reuses one only while the daemon would send the same."""

import socket
from pathlib import Path

import pytest
import trio

from dwd.codec.frame import encode_header
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.wire import messages as wire
from dwfs.cache.replies import REPLIES_MAX, ReplyCache
from tests.unit.dwfs.client.scripted_daemon import World, connected

_INODE = Inode(LogIndex(5), InodeNumber(9), 0o100644, 1, 0, 0, 1, 1, 1)
_LOOKUP = wire.Lookup(ROOT, b"name")


async def _reaches_daemon(world: World, request: wire.Request = _LOOKUP) -> bool:
    before = world.daemon.asked.count(request)
    assert await world.client.call(request) == wire.Found(_INODE)
    return world.daemon.asked.count(request) > before


def _push(world: World, *messages: wire.Push) -> None:
    """Send the messages in one write, without giving the client a chance to read them."""
    bodies = map(wire.encode_message, messages)
    with world.daemon.streams[-1].socket.dup() as copy, socket.socket(fileno=copy.detach()) as plain:
        plain.sendall(b"".join(encode_header(0, len(body), 0) + body for body in bodies))


async def test_only_cacheable_replies_are_reused(tmp_path: Path) -> None:
    """The result of a lookup is also cached by inode number."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.Found(_INODE)
        assert [await _reaches_daemon(world) for _ in range(2)] == [True, True]
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        assert [await _reaches_daemon(world) for _ in range(2)] == [True, False]
        assert not await _reaches_daemon(world, wire.GetInode(_INODE.number))
        assert await _reaches_daemon(world, wire.Lookup(ROOT, b"other"))


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize(
    "pushes", [[wire.CacheInvalidated()], [wire.Orphaned(())] * 40], ids=["stirred", "perhaps full"]
)
async def test_an_invalidation_clears_the_cache(tmp_path: Path, pushes: list[wire.Push], *, is_read: bool) -> None:
    """This holds before the push is read, and when the socket is so full that the push may not have fit."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _reaches_daemon(world)
        _push(world, *pushes)
        if is_read:
            await trio.sleep(0.05)
        assert await _reaches_daemon(world)


async def test_a_lost_connection_clears_the_cache(tmp_path: Path) -> None:
    """The next daemon does not know that it must send an invalidation."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _reaches_daemon(world)
        await world.daemon.disconnect()
        await world.client.call(wire.GetInode(ROOT))
        assert await _reaches_daemon(world)


async def test_a_local_mutation_bypasses_the_cache(tmp_path: Path) -> None:
    """The daemon may not have received the mutation yet."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _reaches_daemon(world)
        world.client.mutate_nowait(RemoveDirectory(ROOT, b"name"), 1, lambda _: None)
        assert await _reaches_daemon(world)


def test_the_reply_cache_is_bounded() -> None:
    cache = ReplyCache()
    requests = [wire.Lookup(ROOT, b"%d" % number) for number in range(3 * REPLIES_MAX)]
    for request in requests:
        cache.keep(request, wire.CacheableFound(None))
    assert 0 < sum(cache.recall(request) is not None for request in requests) <= REPLIES_MAX
