"""Probes and measurements of the many remote bricks of a large cluster."""

import threading
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from dwd.model.errors import BrickFault, VolumeMismatch
from dwd.model.topology import default_domain
from dwd.model.units import GIB
from dwd.ports import BrickSpace
from dwd.storage.bricks.bricks import Bricks
from dwd.storage.bricks.reprobe import RemoteBrickProber, seek
from tests.unit.fixtures.brick_set import record, vanished

NUMBERS = range(2, 22)


def remote_bricks(reopen):
    bricks = Bricks()
    for number in NUMBERS:
        bricks.expect(record(number, b"", node=number), partial(reopen, number), "not contacted")
    return bricks


def brick(space=lambda: None, probe=lambda: None):
    return SimpleNamespace(uuid=b"u", probe=probe, space=space)


@pytest.fixture
def no_threads(monkeypatch):
    """Run blocking calls in the event loop, so that no time passes during them."""

    async def run_sync(function, **_):
        return function()

    monkeypatch.setattr(trio.to_thread, "run_sync", run_sync)


async def test_bricks_that_hang_do_not_make_a_healthy_one_time_out():
    *hung, healthy = NUMBERS
    released = threading.Event()

    def reopen(number):
        if number in hung:
            released.wait(60)
        return brick()

    bricks = remote_bricks(reopen)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(seek, bricks, hung)
        await trio.sleep(0.1)
        is_online = await bricks.inspect(healthy)
        released.set()
    assert is_online


async def test_bricks_that_stay_offline_are_probed_less_often(no_threads, autojump_clock):
    probes = Counter()
    bricks = remote_bricks(lambda number: probes.update([number]) or vanished())
    with trio.move_on_after(80):
        await bricks.run()
    assert all(10 <= probes[number] <= 15 for number in NUMBERS), probes


async def test_suspected_and_flapping_bricks_cause_few_probes(no_threads, autojump_clock):
    suspected, flapping, healthy = NUMBERS[:3]
    probes = Counter()
    bricks = remote_bricks(lambda number: brick(probe=partial(probes.update, [number])))
    await seek(bricks, NUMBERS)
    for _ in range(3):
        bricks.report(suspected, None, BrickFault("I/O error"))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks.run)
        for _ in range(100):
            assert not probes or bricks.is_suspect(suspected)
            bricks.renew(flapping)
            await trio.sleep(1)
        assert probes[suspected] <= 30
        assert probes[healthy] <= 4
        await trio.sleep(25)
        assert not bricks.is_suspect(suspected)
        nursery.cancel_scope.cancel()


async def test_writes_find_bricks_that_return_after_a_long_outage(no_threads, autojump_clock):
    returned = set()
    bricks = remote_bricks(lambda number: brick() if number in returned else vanished())
    bricks.set_location(1, default_domain(1))
    prober = RemoteBrickProber(bricks)
    await prober.seek(set())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bricks.run)
        await trio.sleep(100.5)
        returned.add(2)
        await prober.seek(set())
        assert set(bricks.online()) == returned
        returned.add(3)
        await trio.sleep(1)
        assert set(bricks.online()) == returned
        nursery.cancel_scope.cancel()


async def test_a_failed_measurement_keeps_the_value_and_is_not_repeated_at_once(no_threads, autojump_clock):
    calls = Counter()

    def space(number):
        calls[number] += 1
        if calls[number] > 1:
            raise BrickFault("timed out")
        return BrickSpace(100 * GIB, 90 * GIB, number)

    bricks = remote_bricks(lambda number: brick(partial(space, number)))
    await seek(bricks, NUMBERS)
    for _ in range(5):
        await bricks.measure()
    assert (set(calls.values()), set(bricks.spaces())) == ({2}, set(NUMBERS))


async def test_a_change_in_the_cause_does_not_restart_an_outage(no_threads, autojump_clock):
    errors = [BrickFault("timed out"), VolumeMismatch("another brick")] * 3

    def reopen(_):
        if errors:
            raise errors.pop()
        return brick()

    bricks = remote_bricks(reopen)
    while errors:
        assert not await bricks.inspect(2)
        await trio.sleep(100)
    assert await bricks.inspect(2)
    assert bricks.absence(2) == 600
