"""A mount client that is connected to a scripted daemon."""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import attrs
import trio

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.errors import Unreachable
from dwd.model.ids import Epoch, InodeNumber, SessionId, VolumeId
from dwd.statemachine.schema.commands import RemoveDirectory
from dwd.statemachine.schema.outcomes import Done
from dwd.wire import messages as wire
from dwfs.client.client import Client
from dwfs.client.fd_poller import FdPoller
from dwfs.client.handshake import ClientOptions

SESSION = SessionId(b"s" * 16)
VOLUME = VolumeId(b"v" * 16)


@attrs.define
class RecordingObserver:
    """An observer that records the client's notifications."""

    welcomes: int = 0
    pushes: list[wire.Push] = attrs.field(factory=list)
    abandonments: int = 0

    def holding(self) -> tuple[InodeNumber, ...]:
        return (InodeNumber(7),)

    def welcomed(self, welcome: wire.Welcome) -> None:
        self.welcomes += 1

    def pushed(self, push: wire.Push) -> None:
        self.pushes.append(push)

    def abandoned(self) -> None:
        self.abandonments += 1


@attrs.define
class Daemon:
    """A fake daemon that records requests and replies while `answers` is set."""

    path: Path
    volume: VolumeId = VOLUME
    answers: bool = True
    has_expired: bool = False
    reply: Callable[[wire.Request], wire.Reply] = lambda request: wire.Changed(Done(value=1))
    asked: list[wire.Request] = attrs.field(factory=list)
    payloads: list[bytes] = attrs.field(factory=list)
    streams: list[trio.SocketStream] = attrs.field(factory=list)

    async def run(self, task_status: trio.TaskStatus[list[trio.SocketListener]] = trio.TASK_STATUS_IGNORED) -> None:
        listening = trio.socket.socket(trio.socket.AF_UNIX)
        directory = os.open(self.path.parent, os.O_PATH)  # the path may be longer than an address
        await listening.bind(f"/proc/self/fd/{directory}/{self.path.name}")
        os.close(directory)
        listening.listen()
        await trio.serve_listeners(self._serve, [trio.SocketListener(listening)], task_status=task_status)

    async def disconnect(self) -> None:
        """Close every connection."""
        for stream in self.streams:
            await stream.aclose()
        self.streams.clear()

    async def send(self, message: wire.Reply | wire.Push, correlation: int = 0) -> None:
        body = wire.encode_message(message)
        await self.streams[-1].send_all(encode_header(correlation, len(body), 0) + body)

    async def _serve(self, stream: trio.SocketStream) -> None:
        self.streams.append(stream)
        reader = FrameReader()
        try:
            while count := await stream.socket.recv_into(reader.space()):
                for frame in reader.received(count):
                    request = wire.decode_request(frame.body)
                    self.asked.append(request)
                    self.payloads.append(bytes(frame.payload[: frame.payload_length]))
                    if isinstance(request, wire.Hello) and self.has_expired:
                        await self.send(wire.Failed("volume-mismatch", 0, "its session has expired"))
                    elif isinstance(request, wire.Hello):
                        await self.send(wire.Welcome(wire.PROTOCOL_VERSION, self.volume, Epoch(1), True, (), 1))
                    elif self.answers:
                        await self.send(self.reply(request), frame.correlation)
        except (OSError, trio.ClosedResourceError, trio.BrokenResourceError):
            return

    def has_received(self, operation: RemoveDirectory) -> bool:
        return any(mutation.operation == operation for mutation in self.mutations())

    def mutations(self) -> list[wire.Mutate]:
        return [request for request in self.asked if isinstance(request, wire.Mutate)]


@attrs.frozen
class World:
    """A client and its daemon."""

    client: Client
    daemon: Daemon
    heard: RecordingObserver
    nursery: trio.Nursery


@asynccontextmanager
async def connected(path: Path, *, timeout_s: float = 5.0) -> AsyncIterator[World]:
    """Yield a client that has completed its handshake."""
    daemon, observer = Daemon(path), RecordingObserver()
    client = Client(options(path, timeout_s), observer, FdPoller())
    async with trio.open_nursery() as nursery:
        await nursery.start(daemon.run)
        await nursery.start(client.run)
        yield World(client, daemon, observer, nursery)
        nursery.cancel_scope.cancel()


def options(path: Path, timeout_s: float = 5.0) -> ClientOptions:
    return ClientOptions(path, SESSION, "/m", timeout_s, _no_daemon)


async def _no_daemon() -> None:
    raise Unreachable("nothing to start here")
