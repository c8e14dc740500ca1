"""The mount socket server: reads frames, and gives them to the handler that the connection's greeting selects.

All requests from one socket read form one proposal, and their immediate replies form one write. While a change waits
for its authorization or for the log, the requests behind it are held in order. Renewals are still read and served.
"""

import logging
from collections import deque
from typing import Final

import trio

from dwd.codec.frame import Frame, FrameReader
from dwd.model.errors import (
    BadRequest,
    DwError,
)
from dwd.model.limits import CONNECTIONS_MAX, FRAME_PAYLOAD_BYTES_MAX
from dwd.ports import ByteStream
from dwd.servers.mount.authorization import Authorizer, Preparation
from dwd.servers.mount.handler import Handler
from dwd.servers.mount.inflight import CHANGES, Incoming
from dwd.servers.mount.reader import ReaderHandler
from dwd.servers.mount.relay import RelayHandler
from dwd.servers.mount.remote_stream import RemoteStream
from dwd.servers.mount.responder import Responder
from dwd.servers.mount.services import MountServices, Origin
from dwd.servers.mount.session import SessionHandler
from dwd.servers.mount.snapshots import SnapshotHandler
from dwd.storage.segments.segments import PAYLOAD_SLACK
from dwd.system.net.accept_loop import attend
from dwd.system.net.channel import Channel
from dwd.system.net.connection_slots import ConnectionSlot, ConnectionSlots
from dwd.wire import messages as wire

_HELLO_S_MAX: Final = 10.0  # a silent connection must not occupy one of the CONNECTIONS_MAX slots
_BATCH_FRAMES_MIN: Final = 16  # requests per read at which an extra event loop iteration is cheap by comparison
_LEASE_POLL_S: Final = 0.05
_GREETINGS: Final = (wire.Hello, wire.OpenSnapshot, wire.OpenGroup, wire.Confine, wire.Identify)
_CHANGE_RETRY_S: Final = 1.0
_OVERTAKING_MAX: Final = 1024  # wait; renewals that are served during one pause, because they may add to the log

_log = logging.getLogger("dwd.audit")


async def serve_mounts(listener: trio.SocketListener, services: MountServices) -> None:
    """Serve every mount that connects, until cancelled."""
    slots = ConnectionSlots(CONNECTIONS_MAX)
    await attend(listener, lambda stream, slot: MountConnection(stream, services, slot).run(), lambda _: slots)


class MountConnection:
    """The server side of one mount connection."""

    def __init__(
        self,
        stream: trio.SocketStream | RemoteStream,
        services: MountServices,
        slot: ConnectionSlot,
        origin: Origin | None = None,
    ) -> None:
        self._channel: ByteStream
        if isinstance(stream, RemoteStream):
            origin, self._channel, stream.secured.on_drained = origin or Origin(), stream, self._drained
        else:
            origin, self._channel = Origin(pid=services.pid_of(stream)), Channel(stream, self._drained)
        self._uploads = stream.uploads if isinstance(stream, RemoteStream) else None
        self._services = services
        self._slot = slot  # held from Hello until close, so a mount is never evicted
        self._responder = Responder(self._channel, services)
        self._limiter = self._responder.limiter
        self._authorizer = Authorizer(services, origin, self._responder)
        self._handler: Handler | None = None
        self._has_changes = False  # this batch contains a change for the log
        self._pause: Preparation | None = None  # what the held requests wait for, once the log has caught up
        self._held: deque[Incoming] = deque()  # they count against the credits
        self._is_resuming = False  # a task is running `_resume`
        self._overtaking = 0

    async def run(self) -> None:
        """Serve until either side closes the connection. Only exceptions caused by bugs propagate."""
        has_hung_up = not self._authorizer.origin.is_remote  # a dismissed remote mount needs time to find another node
        try:
            async with trio.open_nursery() as nursery:
                self._responder.nursery = nursery
                nursery.start_soon(self._send)
                nursery.start_soon(self._end_if_silent)
                await self._read_frames()
                has_hung_up = self._authorizer.relayed_for is None  # otherwise only the relaying node may have failed
                if isinstance(self._handler, RelayHandler):
                    await self._handler.run(self._uploads)
                nursery.cancel_scope.cancel()
        finally:
            self._responder.nursery = None
            if self._handler is not None:
                self._handler.closed(has_hung_up=has_hung_up)
            self._authorizer.leave()
            self._channel.close()

    def _drained(self) -> None:
        self._limiter.ease()

    async def _send(self) -> None:
        await self._channel.run()
        self._responder.disconnect()

    async def _end_if_silent(self) -> None:
        await trio.sleep(_HELLO_S_MAX)
        if self._handler is None:
            self._responder.disconnect()

    async def _read_frames(self) -> None:
        reader = FrameReader(payload_max=0, slack=PAYLOAD_SLACK)
        while True:
            try:
                received = await self._channel.receive_into(reader.space())
                if not received:
                    return
                if self._handler is not None and self._handler.takes_payloads:
                    reader.payload_max = FRAME_PAYLOAD_BYTES_MAX
                frames = reader.received(received)
            except (OSError, trio.ClosedResourceError, BadRequest):
                return
            await self._until_serving()
            if not await self._handle_frames(frames):
                return
            await self._limiter.wait_for_capacity()

    async def _until_serving(self) -> None:
        while not self._services.mounts.may_serve():  # noqa: ASYNC110 - another thread renews the lease
            await trio.sleep(_LEASE_POLL_S)

    async def _handle_frames(self, frames: list[Frame]) -> bool:
        """Handle the frames of one read, in one batch if limits allow. Return False to close the connection."""
        keep_open = True
        self._begin_batch()
        for frame in frames:
            if self._limiter.is_full():
                self._end_batch()
                await self._limiter.wait_for_capacity()
                self._begin_batch()
            if len(frames) > 1 and self._handler is not None:
                self._handler.reads.is_batching = not self._responder.traces.traced
            if not (keep_open := self._handle_frame(frame)):
                break
        if len(frames) >= _BATCH_FRAMES_MIN and not self._services.metadata.keeps_order:
            await trio.lowlevel.cancel_shielded_checkpoint()  # let other mounts' changes join the same append
        self._end_batch()
        return keep_open

    def _begin_batch(self) -> None:
        self._responder.in_batch = True
        self._services.metadata.syncs.gather()

    def _end_batch(self) -> None:
        """Append to the log, and flush the replies."""
        metadata, handler, responder = self._services.metadata, self._handler, self._responder
        if handler is not None:
            handler.end_batch()
        if handler is not None and handler.is_awaited:
            metadata.syncs.sync_while_logging(metadata.pump)
            handler.is_awaited = False
        else:
            metadata.pump()
        metadata.syncs.sync_gathered()
        responder.in_batch = False
        responder.flush()
        had_changes, self._has_changes = self._has_changes, False
        if had_changes and self._pause is None and metadata.is_behind:  # connections that only read do not wait
            self._pause = trio.lowlevel.checkpoint
        if self._pause is not None and not self._is_resuming and responder.nursery is not None:
            self._is_resuming = True
            responder.nursery.start_soon(self._resume)

    def _handle_frame(self, frame: Frame) -> bool:
        """Handle or hold a request. Return False to stop reading frames."""
        try:
            incoming = Incoming(frame if self._uploads is None else self._uploads.attach(frame))
        except BadRequest:
            return False
        if isinstance(incoming.request, _GREETINGS):
            return self._handler is None and self._greet(incoming)
        if self._pause is not None:
            if not incoming.is_renewal or self._overtaking >= _OVERTAKING_MAX:
                self._limiter.take(incoming)
                self._held.append(incoming)
                return True
            self._overtaking += 1
        return self._handle(incoming)

    def _greet(self, incoming: Incoming) -> bool:
        request = incoming.request
        if isinstance(request, wire.Identify | wire.Confine):
            return self._authorizer.introduce(request)
        if not (isinstance(request, wire.OpenReader) or self._slot.hold()):  # a reader gives way to a mount
            return False
        self._handler = self._role_of(request)(self._services, self._responder, self._authorizer)
        self._deliver(self._handler, incoming)
        return not isinstance(self._handler, RelayHandler)

    def _role_of(self, greeting: wire.Request) -> type[Handler]:
        if (
            isinstance(greeting, wire.OpenReader)
            and greeting.group == self._services.metadata.state.partitions.group.id
        ):
            return ReaderHandler
        if isinstance(greeting, wire.OpenGroup):
            return RelayHandler
        return SnapshotHandler if isinstance(greeting, wire.OpenSnapshot) else SessionHandler

    def _handle(self, incoming: Incoming) -> bool:
        if self._handler is None or not self._handler.accepts(incoming.request):
            return False
        self._has_changes |= isinstance(incoming.request, CHANGES)
        self._deliver(self._handler, incoming)
        return True

    def _deliver(self, handler: Handler, incoming: Incoming) -> None:
        try:
            preparation = handler.receive(incoming)
        except DwError as failure:
            self._responder.refuse(incoming.correlation, failure)
            return
        if preparation is not None:
            assert self._pause is None, "a renewal names no inode, so it needs no preparation"
            self._pause = preparation
            self._limiter.take(incoming)
            self._held.appendleft(incoming)

    async def _resume(self) -> None:
        """Wait out each pause and handle the held requests. After a failure, the mount reconnects and resends them."""
        while self._pause is not None:
            await self._limiter.wait_while(self._limiter.is_outbox_full)
            try:
                if self._services.metadata.is_behind:
                    await self._services.metadata.catch_up()
                await self._pause()
            except DwError as failure:
                _log.warning("disconnecting a mount whose change cannot be checked or recorded: %s", failure)
                await trio.sleep(_CHANGE_RETRY_S)
                self._responder.disconnect()
                return
            await self._until_serving()
            self._pause, self._overtaking = None, 0
            if not self._handle_held():
                self._responder.disconnect()
                return
            if self._held and self._pause is None:
                self._pause = trio.lowlevel.checkpoint
        self._is_resuming = False

    def _handle_held(self) -> bool:
        """Handle one batch of the held requests. Return False to close the connection."""
        keep_open = True
        self._begin_batch()
        for _ in range(min(len(self._held), _BATCH_FRAMES_MIN)):
            incoming = self._held.popleft()
            self._limiter.release(incoming)
            keep_open = self._handle(incoming)
            if not keep_open or self._pause is not None:
                break
        self._end_batch()
        return keep_open
