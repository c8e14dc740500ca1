"""A kernel request has one deadline, however often the daemon replies or restarts meanwhile. Time is virtual."""

import errno
from unittest.mock import Mock

import pyfuse3
import pytest
import trio

from dwd.model.errors import Unreachable
from dwd.wire.messages import Acknowledged, Barrier
from dwfs.client.calls import Calls
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.waits import WaitRegistry
from dwfs.fuse.allocation_operations import AllocationOperations
from dwfs.fuse.errno_map import fuse_handler
from dwfs.fuse.operations import Operations

TIMEOUT_S = 30


class Daemon:
    """Answers each step after the given time. Unless it is quiet, it restarts and answers another call each second."""

    def __init__(self):
        self.timeouts = TimeoutPolicy(TIMEOUT_S)
        self.calls, self.waits = Calls(self.timeouts), WaitRegistry(self.timeouts)
        self.is_quiet = False

    async def run(self):
        while True:
            await trio.sleep(1)
            for call in self.calls.overdue(trio.current_time()):
                self.calls.abandon(call, Unreachable("timed out"))
            for call in self.calls.unanswered():
                if trio.current_time() >= call.since + call.request.number:
                    self.calls.complete(call.correlation, Acknowledged(), memoryview(b""))
            if not self.is_quiet:
                self.timeouts.daemon_left(trio.current_time())
                self.timeouts.daemon_connected()
                self.timeouts.record_reply()

    async def call(self, seconds, *, no_timeout=False):
        call = self.calls.add(Barrier(seconds), (), no_timeout=no_timeout)
        await self.calls.wait(call)
        call.result()

    async def wait(self, seconds):
        with self.waits.bounded("timed out"):
            await trio.sleep(seconds)


@pytest.fixture
async def daemon(nursery):
    daemon = Daemon()
    nursery.start_soon(daemon.run)
    return daemon


async def seconds_until_eio(request):
    began = trio.current_time()
    with pytest.raises(pyfuse3.FUSEError) as raised:
        await request
    assert raised.value.errno == errno.EIO
    return trio.current_time() - began


@pytest.mark.parametrize("first", [Daemon.call, Daemon.wait])
@pytest.mark.parametrize("second", [Daemon.call, Daemon.wait])
@pytest.mark.parametrize("is_quiet", [False, True])
async def test_the_steps_of_a_request_share_one_deadline(autojump_clock, daemon, first, second, is_quiet):
    @fuse_handler
    async def rename():
        await first(daemon, 20)
        await second(daemon, 20)

    daemon.is_quiet = is_quiet
    assert [await seconds_until_eio(rename()) for _ in range(2)] == [TIMEOUT_S] * 2
    await second(daemon, 20)  # as a blocking lock request does, after its handler has returned


async def test_stores_and_background_tasks_outlast_the_request(autojump_clock, daemon):
    @fuse_handler
    async def write():
        await daemon.call(20)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(daemon.call, 20)
        await daemon.call(100, no_timeout=True)

    await write()


async def test_a_request_over_many_extents_continues_while_each_step_is_answered_in_time(autojump_clock, daemon):
    async def allocate(*_, **__):
        for seconds in (20, 20, 20, 100):
            await daemon.call(seconds)

    operations = AllocationOperations(Mock(allocate=allocate), Mock(is_active=False))
    assert await seconds_until_eio(operations.fallocate(1, (0, 0, 1), False)) == 60 + TIMEOUT_S


async def test_the_kernels_repetition_of_a_read_gets_no_second_timeout(autojump_clock, daemon):
    engine = Mock(files=Mock(read=lambda *_: daemon.call(100)), auditor=Mock(is_active=False))
    operations = Operations(engine, Mock(), Mock())
    assert await seconds_until_eio(operations.read(1, 0, 16384)) == TIMEOUT_S
    assert await seconds_until_eio(operations.read(1, 4096, 4096)) == 2
    assert await seconds_until_eio(operations.read(1, 4096, 4096)) == TIMEOUT_S, "the program tries again"
    assert await seconds_until_eio(operations.read(2, 4096, 4096)) == TIMEOUT_S
