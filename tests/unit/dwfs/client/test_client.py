"""The client against a minimal daemon: real sockets, real frames, and every way to lose a reply."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import trio

from dwd.codec.frame import encode_header
from dwd.model.errors import DwError, NoSpace, Unreachable
from dwd.model.ids import ROOT, Epoch, InodeNumber, RequestNumber, VolumeId
from dwd.statemachine.schema.commands import FileData, RemoveDirectory
from dwd.statemachine.schema.outcomes import Done
from dwd.wire import messages as wire
from dwfs.cache import spin_policy
from dwfs.client.calls import EARLY_MAX
from dwfs.client.client import Client
from dwfs.client.fd_poller import NOTHING, FdPoller, Ready
from dwfs.client.replies import DaemonFault
from dwfs.client.waits import Interrupted
from tests.harness.time_limits import HANG_S
from tests.unit.dwfs.client.scripted_daemon import SESSION, VOLUME, RecordingObserver, connected, options


def _refuse(code: str, request: wire.Request) -> wire.Reply:
    return wire.Failed(code, 5, f"why {type(request).__name__}")


async def _until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(HANG_S):
        while not condition():  # noqa: ASYNC110  # no event signals the peer's progress
            await trio.sleep(0.001)


def _operation(name: bytes) -> RemoveDirectory:
    return RemoveDirectory(ROOT, name)


async def _outcome(into: list[object], work: Callable[[], Awaitable[object]]) -> None:
    try:
        into.append(await work())
    except DwError as error:
        into.append(error)


async def test_a_mutation_is_numbered_and_acknowledged(tmp_path: Path) -> None:
    """Hello lists the held inodes. Request numbers rise by one, and each mutation carries the reply watermark."""
    async with connected(tmp_path / "s") as world:
        for name in (b"a", b"b"):
            assert (await world.client.mutate(_operation(name))).value == 1
        hello = world.daemon.asked[0]
        assert isinstance(hello, wire.Hello)
        assert (hello.session, hello.holding, hello.next_request) == (SESSION, (7,), 1)
        assert [(m.request, m.answered) for m in world.daemon.mutations()] == [(1, 0), (2, 1)]


async def test_an_early_ack_does_not_complete_a_store(tmp_path: Path) -> None:
    """The store is resent with its number. An ack is ignored for another request, or while too many are pending."""
    async with connected(tmp_path / "s") as world:
        world.daemon.answers = False
        acks: list[None] = []
        files = (FileData(InodeNumber(2), (), ((0, b"x"),)),)
        call = world.client.begin_store(files, durable=True, logged=lambda: acks.append(None))
        for request in (2, 1):
            await world.daemon.send(wire.Logged(RequestNumber(request)))
        await _until(lambda: bool(acks))
        await world.daemon.disconnect()
        await _until(lambda: world.daemon.asked.count(call.request) == 2)
        for _ in range(EARLY_MAX):
            world.client.mutate_nowait(_operation(b"a"), 1, lambda _: None)
        for message in (wire.Logged(RequestNumber(1)), wire.Recall()):
            await world.daemon.send(message)
        await _until(lambda: bool(world.heard.pushes))
        assert (acks, call.is_over, world.heard.abandonments) == ([None], False, 0)


async def test_the_watermark_waits_for_the_oldest_pending_request(tmp_path: Path) -> None:
    """While one request has no reply, the watermark does not pass it."""
    async with connected(tmp_path / "s") as world:
        world.daemon.answers = False
        world.nursery.start_soon(_outcome, [], lambda: world.client.mutate(_operation(b"slow")))
        await _until(lambda: len(world.daemon.mutations()) == 1)
        world.daemon.answers = True
        await world.client.mutate(_operation(b"b"))
        await world.client.mutate(_operation(b"c"))
        assert [(m.request, m.answered) for m in world.daemon.mutations()] == [(1, 0), (2, 0), (3, 0)]


async def test_a_pending_request_is_resent_with_its_number(tmp_path: Path) -> None:
    """After a lost connection, requests are resent in order and each caller gets its reply."""
    async with connected(tmp_path / "s") as world:
        world.daemon.answers = False
        outcomes: list[object] = []
        for name in (b"a", b"b"):
            world.nursery.start_soon(_outcome, outcomes, partial(world.client.mutate, _operation(name)))
            await _until(partial(world.daemon.has_received, _operation(name)))
        world.daemon.answers = True
        await world.daemon.disconnect()
        await _until(lambda: len(outcomes) == 2)
        sent = [(m.request, m.operation) for m in world.daemon.mutations()]
        assert sent[2:] == sent[:2]
        assert [isinstance(outcome, Done) for outcome in outcomes] == [True, True]
        assert world.heard.welcomes == 2
        hello = [request for request in world.daemon.asked if isinstance(request, wire.Hello)][-1]
        assert hello.next_request == 3


async def test_a_call_times_out_if_the_daemon_does_not_reply(tmp_path: Path) -> None:
    """The change may have been applied, so caches are dropped at the timeout and again on a late reply."""
    async with connected(tmp_path / "s", timeout_s=0.1) as world:
        world.daemon.answers = False
        with pytest.raises(Unreachable):
            await world.client.mutate(_operation(b"a"))
        assert world.heard.abandonments == 1
        world.daemon.answers = True
        await world.client.mutate(_operation(b"b"))
        await world.daemon.send(wire.Changed(Done()), correlation=1)
        await _until(lambda: world.heard.abandonments == 2)
        assert world.daemon.mutations()[-1].answered == 1


async def test_an_interrupted_call_fails_at_once(tmp_path: Path) -> None:
    """The change may still have been applied. A late reply is harmless."""
    async with connected(tmp_path / "s") as world:
        world.daemon.answers = False
        outcomes: list[object] = []
        world.nursery.start_soon(_outcome, outcomes, lambda: world.client.mutate(_operation(b"a")))
        await _until(lambda: len(list(world.client.waits())) == 1 and len(world.daemon.mutations()) == 1)
        (wait,) = world.client.waits()
        wait.interrupt()
        await _until(lambda: len(outcomes) == 1)
        assert isinstance(outcomes[0], Interrupted)
        assert world.heard.abandonments == 1
        assert not list(world.client.waits())
        world.daemon.answers = True
        await world.client.mutate(_operation(b"b"))
        await world.daemon.send(wire.Changed(Done()), correlation=1)
        await _until(lambda: world.heard.abandonments == 2)


async def test_a_store_never_times_out(tmp_path: Path) -> None:
    """The client keeps the data while the daemon is unresponsive, and resends all of it after reconnecting."""
    async with connected(tmp_path / "s", timeout_s=0.05) as world:
        world.daemon.answers = False
        world.daemon.reply = lambda request: wire.Stored((), 5)
        outcomes: list[object] = []
        payload = [bytes([n]) * 700_000 for n in range(5)]
        files = (FileData(InodeNumber(2), ((0, 3_500_000, 0),)),)
        world.nursery.start_soon(_outcome, outcomes, lambda: world.client.store(files, payload, durable=False))
        await trio.sleep(0.4)
        assert outcomes == []
        world.daemon.answers = True
        await world.daemon.disconnect()
        await _until(lambda: len(outcomes) == 1)
        assert outcomes == [wire.Stored((), 5)]
        assert world.daemon.payloads[-1] == b"".join(payload)


async def test_a_daemon_error_is_raised_as_its_own_type(tmp_path: Path) -> None:
    """A full volume and a fault raise different exceptions."""
    async with connected(tmp_path / "s") as world:
        for code, kind in (("no-space", NoSpace), ("segment-lost", DaemonFault)):
            world.daemon.reply = partial(_refuse, code)
            with pytest.raises(kind, match="why"):
                await world.client.mutate(_operation(b"a"))


async def test_an_unexpected_reply_type_is_a_fault(tmp_path: Path) -> None:
    async with connected(tmp_path / "s") as world:
        world.daemon.reply = lambda request: wire.Acknowledged()
        with pytest.raises(DaemonFault, match="expected a Changed reply, got Acknowledged"):
            await world.client.mutate(_operation(b"a"))


async def test_pushes_reach_the_observer(tmp_path: Path) -> None:
    async with connected(tmp_path / "s") as world:
        await world.daemon.send(wire.Recall())
        await _until(lambda: world.heard.pushes == [wire.Recall()])


async def test_a_push_in_the_same_read_as_the_welcome_is_delivered(tmp_path: Path) -> None:
    welcome = wire.encode_message(wire.Welcome(wire.PROTOCOL_VERSION, VOLUME, Epoch(1), False, (), 1))
    recall = wire.encode_message(wire.Recall())
    frames = b"".join(encode_header(0, len(body), 0) + body for body in (welcome, recall))
    observer = RecordingObserver()
    with trio.socket.socket(trio.socket.AF_UNIX) as listening:
        await listening.bind(str(tmp_path / "s"))
        listening.listen()
        await _send_and_await_push(tmp_path / "s", listening, frames, observer)
    assert observer.welcomes == 1


async def _send_and_await_push(
    path: Path, listening: trio.socket.SocketType, frames: bytes, observer: RecordingObserver
) -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(nursery.start, Client(options(path), observer, FdPoller()).run)
        async with trio.SocketStream((await listening.accept())[0]) as stream:
            await stream.send_all(frames)
            await _until(lambda: observer.pushes == [wire.Recall()])
        nursery.cancel_scope.cancel()


async def test_a_socket_with_a_long_path_is_reached(tmp_path: Path) -> None:
    """A Unix socket address is limited to 107 bytes, but a directory's path may be longer."""
    directory = tmp_path / ("d" * 100) / ("e" * 100)
    directory.mkdir(parents=True)
    async with connected(directory / "s") as world:
        assert (await world.client.mutate(_operation(b"a"))).value == 1


async def test_reconnecting_to_another_volume_fails_pending_calls(tmp_path: Path) -> None:
    """They fail at once and are not resent."""
    async with connected(tmp_path / "s") as world:
        world.daemon.answers = False
        world.daemon.volume = VolumeId(b"x" * 16)
        outcomes: list[object] = []
        world.nursery.start_soon(_outcome, outcomes, lambda: world.client.mutate(_operation(b"a")))
        await _until(lambda: len(world.daemon.mutations()) == 1)
        await world.daemon.disconnect()
        await _until(lambda: len(outcomes) == 1)
        assert "a different volume" in str(outcomes[0])
        assert len(world.daemon.mutations()) == 1


async def test_calls_fail_promptly_once_the_session_has_expired(tmp_path: Path) -> None:
    async with connected(tmp_path / "s", timeout_s=60) as world:
        world.daemon.has_expired = True
        await world.daemon.disconnect()
        with trio.fail_after(HANG_S):
            for _ in range(2):
                with pytest.raises(DwError, match="session has expired"):
                    await world.client.mutate(_operation(b"a"))


async def test_without_a_daemon_the_first_connection_fails(tmp_path: Path) -> None:
    """The error is the one from the attempt to start a daemon."""
    client = Client(options(tmp_path / "none"), RecordingObserver(), FdPoller())
    with pytest.RaisesGroup(pytest.RaisesExc(Unreachable, match="nothing to start"), flatten_subgroups=True):
        await client.run()


async def test_slow_replies_do_not_disable_spinning_permanently(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This daemon replies only after the client has parked, so every poll misses and the reply follows soon."""
    monkeypatch.setattr(spin_policy, "GAP_S_MAX", 60.0)
    spins: list[bool] = []
    real = FdPoller.wait

    def wait(poller: FdPoller, policy: spin_policy.SpinPolicy) -> object:
        spins.append(policy.spins)
        return real(poller, policy)

    monkeypatch.setattr(FdPoller, "wait", wait)
    async with connected(tmp_path / "socket") as world:
        for _ in range(4 * spin_policy.MISSES_MAX):
            await world.client.call(wire.Barrier())
    assert any(spins[2 * spin_policy.MISSES_MAX :])


async def test_a_store_polls_longer_unless_another_task_waits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The other task could not take its reply while the store polls."""
    timeouts: list[int] = []

    def poll(_: FdPoller, timeout_ms: int = 0) -> Ready:
        timeouts.append(timeout_ms)
        return NOTHING

    async with connected(tmp_path / "socket") as world:
        world.daemon.answers = False
        monkeypatch.setattr(FdPoller, "poll", poll)
        world.client.begin_store((), durable=True)
        assert timeouts[-1] == 8
        world.nursery.start_soon(world.client.mutate, _operation(b"a"))
        await _until(lambda: world.daemon.has_received(_operation(b"a")))
        world.client.begin_store((), durable=True)
        assert timeouts[-1] == 2


@pytest.mark.parametrize(("code", "invalidations"), [(Unreachable.code, 1), (NoSpace.code, 0)])
async def test_a_change_that_fails_with_an_unknown_outcome_invalidates_the_caches(tmp_path, code, invalidations):
    async with connected(tmp_path / "socket") as world:
        world.daemon.reply = partial(_refuse, code)
        with pytest.raises(DwError):
            await world.client.mutate(_operation(b"name"))
        assert world.heard.abandonments == invalidations
