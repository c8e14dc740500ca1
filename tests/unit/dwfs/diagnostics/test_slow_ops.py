"""What is slow is kept, with what it waited for and who asked."""

import os

import pytest
import trio
import trio.testing

from dwd.model.ids import InodeNumber
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.waits import WaitRegistry
from dwfs.diagnostics.reports import ROOM, SLOW_S
from dwfs.diagnostics.slow_ops import LATELY
from dwfs.engine.handles import Handles
from dwfs.engine.metrics import METERS
from dwfs.fuse.errno_map import answering, lasting


class _Mount:
    """A handler that waits for so long as it is told to read."""

    def __init__(self) -> None:
        self.patience = WaitRegistry(TimeoutPolicy(30.0))

    @answering
    async def read(self, fh: int, offset: int, size: int) -> bytes:
        with self.patience.bounded("nothing came", ROOM):
            await trio.sleep(size / 1000)
        return b""


@pytest.fixture(name="fh")
def make_handle(monkeypatch: pytest.MonkeyPatch) -> int:
    """An open file that the mount knows of."""
    handles = Handles()
    monkeypatch.setattr(LATELY, "handles", handles)
    return handles.open_file(InodeNumber(55), 0, durable=False, opener=os.getpid())


async def test_a_slow_operation_is_kept_with_its_waits(fh: int) -> None:
    """One that is quick is not."""
    mount, before = _Mount(), len(LATELY.slow())
    await mount.read(fh, 0, 0)
    await mount.read(fh, 0, 20)
    (kept,) = LATELY.slow()[before:]
    assert (kept.operation, kept.number, kept.pid) == ("read", 55, os.getpid())
    (wait,) = kept.waits
    assert wait.what == ROOM
    assert SLOW_S <= wait.ended - wait.began <= kept.seconds
    METERS["read"].read()
    asked = next(one for one in LATELY.requesters() if one.pid == os.getpid())
    assert asked.program
    assert asked.operations >= 2


async def test_an_operation_that_lasts_is_seen(fh: int) -> None:
    """By the task that waits."""
    mount = _Mount()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mount.read, fh, 0, 10_000)
        await trio.testing.wait_all_tasks_blocked()
        (wait,) = mount.patience.waits()
        seen = lasting(wait.task)
        nursery.cancel_scope.cancel()
    assert seen is not None
    assert (seen.operation, seen.number, wait.what) == ("read", 55, ROOM)
