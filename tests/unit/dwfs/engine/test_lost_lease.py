"""Bytes were stored under a lease, the answer is late, the lease is lost, and another mount has cut the file since."""

import os
from collections.abc import Awaitable, Callable, Sequence

import pytest
import trio
from trio.testing import MockClock

from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.schema.commands import FileData, SetAttributes
from dwd.wire.messages import Stored
from dwfs.cache.leases import Lease
from dwfs.client.client import EarlyAckCallback
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.test_directories import listed

_Look = Callable[[World, InodeNumber], Awaitable[int]]


async def _stat(world: World, number: InodeNumber) -> int:
    return (await world.namespace.attributes(number)).size


async def _lookup(world: World, _: InodeNumber) -> int:
    found = await world.namespace.lookup(ROOT, b"file")
    assert found is not None
    return found.size


async def _listing(world: World, _: InodeNumber) -> int:
    return (await listed(world, world.namespace._directories.open(ROOT)))[-1][1].size


async def _chmod(world: World, number: InodeNumber) -> int:
    return (await world.namespace.set_attributes(SetAttributes(number, mode=0o600))).size


async def _link(world: World, number: InodeNumber) -> int:
    return (await world.namespace.link(number, ROOT, b"other")).size


async def _read(world: World, number: InodeNumber) -> int:
    return len(await world.read(await world.files.open(number, os.O_RDONLY, privileged=False)))


async def _append(world: World, number: InodeNumber) -> int:
    fh = await world.files.open(number, os.O_WRONLY | os.O_APPEND, privileged=False)
    await world.files.write(fh, 0, b"x")
    await world.files.flush(fh)
    return world.stored(number).index(b"x")


@pytest.mark.parametrize("look", [_stat, _lookup, _listing, _chmod, _link, _read, _append])
@pytest.mark.parametrize("is_told", [True, False], ids=["recalled", "run out"])
async def test_the_file_is_as_long_as_the_other_left_it(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, look: _Look, *, is_told: bool
) -> None:
    """Not as long as the bytes that seem to be on their way would make it."""
    store, is_stored = world.client.store, trio.Event()

    async def late(
        files: tuple[FileData, ...], payload: Sequence[bytes | memoryview], *, durable: bool, logged: EarlyAckCallback
    ) -> Stored:
        stored = await store(files, payload, durable=durable, logged=logged)
        is_stored.set()
        await trio.sleep(LEASE_TERM_S + 1)
        return stored

    monkeypatch.setattr(world.client, "store", late)
    made, fh = await world.open(flags=os.O_WRONLY)
    world.welcome(exclusive=False)
    leases, now = world.coherence.leases, trio.current_time()
    lease = Lease(LeaseId(7), True, (made.number,), 0, now, InodeNumber(0), InodeNumber(0))
    leases.add(lease, now)
    await world.files.write(fh, 0, b"written and closed")
    await world.files.flush(fh)
    world.files.release(fh)
    await is_stored.wait()
    await trio.sleep(LEASE_TERM_S)
    if is_told:
        leases.remove(lease)
        world.inodes.drop(made.number)
    world.client.volume.do(SetAttributes(made.number, size=3))
    assert await look(world, made.number) == 3
