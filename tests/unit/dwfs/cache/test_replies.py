"""Answers that last: the client gives them again only while the daemon would."""

import socket
from pathlib import Path

import pytest
import trio

from dwd.codec.frame import encode_header
from dwd.model.ids import ROOT, InodeNumber, LogIndex
from dwd.model.inode import Inode
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.wire import messages as wire
from dwfs.cache.replies import ANSWERS_MAX, ReplyCache
from tests.unit.dwfs.client.test_client import World, connected

_INODE = Inode(LogIndex(5), InodeNumber(9), 0o100644, 1, 0, 0, 1, 1, 1)
_LOOKUP = wire.Lookup(ROOT, b"name")


async def _is_asked(world: World, question: wire.Request = _LOOKUP) -> bool:
    before = world.daemon.asked.count(question)
    assert await world.client.call(question) == wire.Found(_INODE)
    return world.daemon.asked.count(question) > before


def _say(world: World, *messages: wire.Push) -> None:
    """At once and together: the client has had no turn to read it."""
    bodies = map(wire.encode_message, messages)
    with world.daemon.streams[-1].socket.dup() as copy, socket.socket(fileno=copy.detach()) as plain:
        plain.sendall(b"".join(encode_header(0, len(body), 0) + body for body in bodies))


async def test_only_what_lasts_is_not_asked_again(tmp_path: Path) -> None:
    """What a name has led to is known by its number, too."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.Found(_INODE)
        assert [await _is_asked(world) for _ in range(2)] == [True, True]
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        assert [await _is_asked(world) for _ in range(2)] == [True, False]
        assert not await _is_asked(world, wire.GetInode(_INODE.number))
        assert await _is_asked(world, wire.Lookup(ROOT, b"other"))


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize("said", [[wire.CacheInvalidated()], [wire.Orphaned(())] * 40], ids=["stirred", "perhaps full"])
async def test_it_ends_with_the_daemons_word(tmp_path: Path, said: list[wire.Push], *, is_read: bool) -> None:
    """Also before that is read; and with so much else that the word may not have had room in the socket."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _is_asked(world)
        _say(world, *said)
        if is_read:
            await trio.sleep(0.05)
        assert await _is_asked(world)


async def test_it_ends_with_the_connection(tmp_path: Path) -> None:
    """The next daemon knows of no promise."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _is_asked(world)
        await world.daemon.lose()
        await world.client.call(wire.GetInode(ROOT))
        assert await _is_asked(world)


async def test_a_question_comes_behind_the_mounts_own_changes(tmp_path: Path) -> None:
    """The daemon may not have heard of them yet."""
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda _: wire.CacheableFound(_INODE)
        await _is_asked(world)
        world.client.tell(RemoveDirectory(ROOT, b"name"), 1, lambda _: None)
        assert await _is_asked(world)


def test_not_more_than_so_many_are_kept() -> None:
    """However many files are looked at while nothing changes."""
    answers = ReplyCache()
    questions = [wire.Lookup(ROOT, b"%d" % number) for number in range(3 * ANSWERS_MAX)]
    for question in questions:
        answers.keep(question, wire.CacheableFound(None))
    assert 0 < sum(answers.recall(question) is not None for question in questions) <= ANSWERS_MAX
