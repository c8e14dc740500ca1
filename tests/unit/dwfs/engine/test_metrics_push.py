"""What a mount tells of itself, and how often."""

import math
from typing import cast

import attrs
import pytest
import trio
import trio.testing

from dwd.model.errors import Unreachable
from dwd.wire.checks import check_request
from dwd.wire.messages import Acknowledged, Measured, Reply, Request
from dwd.wire.metrics_mount import OPERATIONS
from dwfs.cache.dirty import WriteBuffer
from dwfs.client.client import Client
from dwfs.engine.metrics import METERS, Traffic
from dwfs.engine.metrics_push import Reporter


@attrs.define
class Daemon:
    """The client's side of one that wants to hear so often."""

    measure_s: float = 5.0
    waiting: int = 2
    connections: int = 3
    failing: bool = False
    told: list[Measured] = attrs.Factory(list)

    async def call(self, request: Request) -> Reply:
        """Hear it."""
        await trio.lowlevel.checkpoint()
        assert isinstance(request, Measured)
        self.told.append(request)
        if self.failing:
            raise Unreachable("away")
        return Acknowledged()


def reporter(daemon: Daemon) -> Reporter:
    """Of a mount that has read ten bytes."""
    traffic = Traffic()
    traffic.read = 10
    return Reporter(cast("Client", daemon), WriteBuffer(), traffic)


async def run(daemon: Daemon, seconds: float) -> None:
    """Let it tell for so long."""
    with trio.move_on_after(seconds):
        await reporter(daemon).run()


async def test_it_is_told_as_often_as_the_daemon_says(autojump_clock: trio.testing.MockClock) -> None:
    """All operations and figures, in a shape that the daemon takes; a daemon that is away is told the next time."""
    daemon = Daemon(failing=True)
    METERS["read"].failed += 1
    await run(daemon, 26)
    assert len(daemon.told) == 5
    told = daemon.told[-1]
    check_request(told)
    assert [one.operation for one in told.operations] == list(OPERATIONS)
    assert (told.figures.read_bytes, told.figures.waiting_calls, told.figures.connections) == (10, 2, 3)
    assert told.figures.resident_bytes > 0
    assert told.figures.cpu_s > 0


@pytest.mark.parametrize("measure_s", [0.0, -1.0, math.inf, math.nan])
async def test_a_daemon_that_does_not_want_it(measure_s: float, autojump_clock: trio.testing.MockClock) -> None:
    """One of before there was such a thing is told nothing, and nonsense is none that anybody wants."""
    daemon = Daemon(measure_s)
    await run(daemon, 100)
    await reporter(daemon).tell()
    assert daemon.told == []


async def test_no_daemon_wants_it_all_the_time(autojump_clock: trio.testing.MockClock) -> None:
    """Whatever it says, there is time for files."""
    daemon = Daemon(1e-9)
    await run(daemon, 1.05)
    assert len(daemon.told) == 10
