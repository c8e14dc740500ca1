"""A directory that is too large to be known whole: free names are not asked for, and no other is taken for one."""

import pytest
from msgspec.structs import replace
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.ids import ROOT
from dwd.statemachine.namespace import queries
from dwd.statemachine.schema.commands import Rename
from dwd.wire.messages import Hashes, Lookup, Recall
from dwfs.cache.name_filters import MISSES_LEAST
from dwfs.client.calls import Call
from dwfs.engine import directories, name_filter_loader
from tests.unit.dwfs.engine.conftest import World

_STORED = [b"stored-%d" % number for number in range(30)]


@pytest.fixture(autouse=True)
def _large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directories, "LEARNT_MAX", 10)
    monkeypatch.setattr(name_filter_loader, "LEARNT_MAX", 10)
    monkeypatch.setattr(queries, "HASHES_MAX", 8)


async def _begin(world: World) -> None:
    for name in _STORED:
        world.client.volume.make(name)
    world.welcome(exclusive=True)
    await world.namespace.attributes(ROOT)
    await _asked_for_free(world, b"first")


async def _asked_for_free(world: World, prefix: bytes) -> int:
    before = world.client.asked_for(Lookup)
    for number in range(MISSES_LEAST):
        assert await world.namespace.lookup(ROOT, b"%s-%d" % (prefix, number)) is None
    return world.client.asked_for(Lookup) - before


def _answer(call: Call, reply: Hashes) -> None:
    assert call.heard is not None
    call.reply = reply
    call.heard(call)


def _answer_all(world: World) -> None:
    while world.client.surveys:
        _answer(*world.client.surveys.popleft())


async def _assert_there(world: World, *names: bytes) -> None:
    for name in names:
        assert await world.namespace.lookup(ROOT, name) is not None, name


async def test_a_create_waits_for_nobody(world: World, autojump_clock: MockClock) -> None:
    """Neither for its lookup nor for the change."""
    await _begin(world)
    _answer_all(world)
    assert await _asked_for_free(world, b"third") == 0
    await world.make(b"new")
    assert len(world.client.told) == 1
    await _assert_there(world, b"new", *_STORED)


async def test_what_is_changed_during_the_survey_is_found(world: World, autojump_clock: MockClock) -> None:
    """Also what the daemon has not come to yet. One page is asked for at a time."""
    await _begin(world)
    _answer(*world.client.surveys.popleft())
    await _assert_there(world, *_STORED[10:])
    moved = [b"moved-" + name for name in _STORED[:10]]
    for name, new in zip(_STORED, moved, strict=False):
        await world.namespace.rename(Rename(ROOT, name, ROOT, new))
    await _asked_for_free(world, b"more")
    assert len(world.client.surveys) == 1
    _answer_all(world)
    await _assert_there(world, *moved)


@pytest.mark.parametrize("is_over", [False, True])
async def test_what_another_mount_made_is_found(world: World, autojump_clock: MockClock, *, is_over: bool) -> None:
    """Beside it, and when the volume is ours again."""
    await _begin(world)
    if is_over:
        _answer_all(world)
    world.listener.pushed(Recall())
    theirs = [b"theirs-%d" % number for number in range(20)]
    for name in theirs:
        world.client.volume.make(name)
    await _assert_there(world, *theirs[:10])
    world.welcome(exclusive=True)
    _answer_all(world)
    await _assert_there(world, *theirs)


@pytest.mark.parametrize("fails", [False, True])
async def test_a_survey_that_is_of_no_use_is_made_anew(world: World, autojump_clock: MockClock, *, fails: bool) -> None:
    """One that has failed, and one by another seed; after as many misses as the first."""
    await _begin(world)
    call, reply = world.client.surveys.popleft()
    if fails:
        world.client.fail(call, Unreachable("no answer"))
    else:
        _answer(call, replace(reply, seed=reply.seed + 1))
    assert not world.client.surveys
    assert await _asked_for_free(world, b"second") == MISSES_LEAST
    _answer_all(world)
    assert await _asked_for_free(world, b"third") == 0


async def test_an_older_daemon_is_not_asked(world: World, autojump_clock: MockClock) -> None:
    """It would hang up."""
    world.client.seed_of_hashes = None
    await _begin(world)
    assert not world.client.surveys
