"""Data is stored under a lease, the reply is late, the lease is lost, and another mount truncates the file."""

import os
from collections.abc import Awaitable, Callable

import pytest
import trio
from trio.testing import MockClock

from dwd.model.ids import ROOT, InodeNumber, LeaseId
from dwd.model.limits import LEASE_TERM_S
from dwd.statemachine.schema.commands import SetAttributes
from dwfs.cache.leases import Lease
from tests.unit.dwfs.engine.conftest import World
from tests.unit.dwfs.engine.kernel import listed

_SizeProbe = Callable[[World, InodeNumber], Awaitable[int]]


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


@pytest.mark.parametrize("probe", [_stat, _lookup, _listing, _chmod, _link, _read, _append])
@pytest.mark.parametrize("is_recalled", [True, False], ids=["recalled", "run out"])
async def test_the_file_has_the_size_that_the_other_mount_set(
    world: World, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, probe: _SizeProbe, *, is_recalled: bool
) -> None:
    """The write that still appears to be in flight must not extend it."""
    commit, is_stored = world.client.commit, trio.Event()

    def late(request, payload, on_complete):
        async def reply(call):
            await trio.sleep(LEASE_TERM_S + 1)
            on_complete(call)

        def applied(call):
            is_stored.set()
            world.nursery.start_soon(reply, call)

        return commit(request, payload, applied)

    monkeypatch.setattr(world.client, "commit", late)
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
    if is_recalled:
        leases.remove(lease)
        world.inodes.drop(made.number)
    world.client.volume.do(SetAttributes(made.number, size=3))
    assert await probe(world, made.number) == 3
