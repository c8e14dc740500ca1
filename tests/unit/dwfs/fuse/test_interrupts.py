"""Which waits end before their time, and which do not."""

import errno
from collections.abc import Callable, Collection
from typing import Any, Final

import pyfuse3
import pytest
import trio
from trio.testing import MockClock

from dwd.model.errors import Unreachable
from dwd.model.ids import InodeNumber
from dwfs.client.timeout_policy import TimeoutPolicy
from dwfs.client.waits import Interrupted, WaitRegistry
from dwfs.engine.handles import Handles
from dwfs.fuse.errno_map import answering, arguments_of
from dwfs.fuse.inherited_fds import InheritedFdRequest
from dwfs.fuse.interrupts import LOOK_S, Interrupter

_TIMEOUT_S: Final = 30.0
_OURS: Final = 77


class _Mount:
    """Handlers that wait for what never comes."""

    def __init__(self) -> None:
        self.patience = WaitRegistry(TimeoutPolicy(_TIMEOUT_S))
        self.handles = Handles()
        self.seen: list[tuple[object, ...]] = []

    @answering
    async def read(self, fh: int, offset: int, size: int) -> bytes:
        with self.patience.bounded("nothing came"):
            await self._look_and_wait()
        return b""

    async def _look_and_wait(self) -> None:
        self.seen.append(arguments_of(trio.lowlevel.current_task()))
        await trio.sleep_forever()


def _unheard(_: float) -> None:
    """How late a look was is nothing to these tests."""


def _nobody(_: Collection[InheritedFdRequest]) -> Collection[InheritedFdRequest]:
    """Has inherited anything."""
    return ()


def _silent() -> int:
    """No answer has come from the daemon."""
    return 0


async def _outcome(call: Callable[[], Any]) -> tuple[int, float]:
    began = trio.current_time()
    with pytest.raises(pyfuse3.FUSEError) as raised:
        await call()
    return raised.value.errno, trio.current_time() - began


@pytest.mark.parametrize(("opener", "number", "seconds"), [(_OURS, errno.EINTR, 3 * LOOK_S), (78, errno.EIO, 31.0)])
async def test_the_opener_of_a_handle_has_a_signal(
    opener: int, number: int, seconds: float, autojump_clock: MockClock
) -> None:
    """EINTR within a second or so; whoever has none waits for the bound, and is told EIO."""
    mount = _Mount()
    fh = mount.handles.open_file(InodeNumber(5), 0, durable=False, opener=opener)
    looks = Interrupter((mount.patience.waits,), mount.handles, lambda pid, _: pid == _OURS, _unheard, _nobody, _silent)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looks.run)
        found, took = await _outcome(lambda: mount.read(fh, 0, 10))
        nursery.cancel_scope.cancel()
    assert found == number
    assert took <= seconds
    assert not mount.patience.waits()


async def _at_once(work: Callable[..., Any], *arguments: object) -> object:
    """In place of a thread, for which no clock that jumps would wait."""
    await trio.lowlevel.checkpoint()
    return work(*arguments)


async def test_an_heir_of_the_descriptor_has_a_signal(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is looked for once a second, among those whose opener has none; others who wait go on."""
    monkeypatch.setattr(trio.to_thread, "run_sync", _at_once)
    mount, sought = _Mount(), list[list[InheritedFdRequest]]()
    fh, other = (mount.handles.open_file(InodeNumber(each), 0, durable=False, opener=78) for each in (5, 6))

    def heirs(requests: Collection[InheritedFdRequest]) -> Collection[InheritedFdRequest]:
        sought.append(sorted(requests, key=lambda request: request.number))
        return sought[-1][:1] if len(sought) == 3 else ()

    looks = Interrupter((mount.patience.waits,), mount.handles, lambda _, __: False, _unheard, heirs, _silent)
    outcomes: dict[int, tuple[int, float]] = {}

    async def read(handle: int) -> None:
        outcomes[handle] = await _outcome(lambda: mount.read(handle, 0, 10))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(looks.run)
        async with trio.open_nursery() as readers:
            readers.start_soon(read, fh)
            readers.start_soon(read, other)
        nursery.cancel_scope.cancel()
    assert [[(one.opener, one.number) for one in each] for each in sought[:3]] == [[(78, 5), (78, 6)]] * 3
    assert (outcomes[fh][0], outcomes[other][0]) == (errno.EINTR, errno.EIO)
    assert (outcomes[fh][1], outcomes[other][1]) == pytest.approx((3, _TIMEOUT_S))
    assert len(sought) <= _TIMEOUT_S


async def test_a_daemon_that_answers_others_is_not_silent(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is slow in one thing: how long a wait has been one in silence counts from the last answer to anybody."""
    monkeypatch.setattr(trio.to_thread, "run_sync", _at_once)
    mount, silences, answers = _Mount(), list[float](), iter(range(1, 1000))
    fh = mount.handles.open_file(InodeNumber(5), 0, durable=False, opener=_OURS)

    def gives_up(_: int, silent_s: float) -> bool:
        silences.append(silent_s)
        return False

    def answered() -> int:
        return next(answers) if trio.current_time() < _TIMEOUT_S / 2 else 1000

    looks = Interrupter((mount.patience.waits,), mount.handles, gives_up, _unheard, _nobody, answered)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looks.run)
        await _outcome(lambda: mount.read(fh, 0, 10))
        nursery.cancel_scope.cancel()
    assert set(silences[:20]) == {0}
    assert max(silences) == pytest.approx(_TIMEOUT_S / 2, abs=2 * LOOK_S)


async def test_what_nobody_asked_for_goes_on(autojump_clock: MockClock) -> None:
    """A task that answers no request has nobody whose signal could end its wait."""
    mount = _Mount()
    looks = Interrupter((mount.patience.waits,), mount.handles, lambda pid, _: True, _unheard, _nobody, _silent)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(looks.run)
        with pytest.raises(Unreachable), mount.patience.bounded("nothing came"):
            await trio.sleep_forever()
        nursery.cancel_scope.cancel()


async def test_who_is_interrupted_is_told_so(autojump_clock: MockClock) -> None:
    """And what it waited for; a wait that is over is not listed."""
    patience = WaitRegistry(TimeoutPolicy(_TIMEOUT_S))
    async with trio.open_nursery() as nursery:

        @nursery.start_soon
        async def interrupt() -> None:
            await trio.sleep(1)
            (wait,) = patience.waits()
            wait.interrupt()

        with pytest.raises(Interrupted, match="interrupted: the bytes"), patience.bounded("the bytes"):
            await trio.sleep_forever()
    assert not patience.waits()


async def test_the_request_of_a_task_is_found(autojump_clock: MockClock) -> None:
    """While it waits, by the chain of what it awaits; the handler's arguments, itself first."""
    mount = _Mount()
    tasks: list[trio.lowlevel.Task] = []

    async def serve() -> None:
        tasks.append(trio.lowlevel.current_task())
        with pytest.raises(pyfuse3.FUSEError):
            await mount.read(4, 0, 10)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(serve)
        await trio.testing.wait_all_tasks_blocked()
        assert arguments_of(tasks[0]) == (mount, 4, 0, 10)
        assert arguments_of(trio.lowlevel.current_task()) == ()
