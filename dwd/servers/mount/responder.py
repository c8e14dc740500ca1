"""The output of one mount connection: its replies, and the tasks of the requests that have to wait."""

import errno
from collections.abc import Awaitable
from typing import Final

import trio

from dwd.codec.buffer_pool import Buffer, joined
from dwd.codec.frame import encode_header
from dwd.model.errors import DwError, NotAMember, NotTrusted, RegionNotTrusted, Unreachable
from dwd.model.outages import REGION_PAUSED
from dwd.ports import ByteStream
from dwd.servers.mount.committed_replies import CommittedReplies
from dwd.servers.mount.inflight import Incoming, InflightLimiter
from dwd.servers.mount.request_traces import RequestTraces
from dwd.servers.mount.services import MountServices
from dwd.servers.mount.strong_queries import MountReplyMessage, StrongQueries
from dwd.wire import messages as wire

_JOIN_BYTES_MAX: Final = 64 * 1024  # payloads up to this are copied into one send


class Responder:
    """The replies of one connection. Those of a batch form one write."""

    def __init__(self, channel: ByteStream, services: MountServices) -> None:
        self.channel = channel
        self._services = services
        self._held = CommittedReplies(services.metadata.when_durable, self._send_committed)
        self.limiter = InflightLimiter(lambda: channel.waiting_bytes + self._held.waiting_bytes)
        self.strong = StrongQueries(
            services.strong, services.recent, self.reply, self.refuse, self.limiter.wait_for_capacity
        )
        self.traced_session = b""  # as the mount knows it
        self.traces = RequestTraces(services.tracing, lambda: self.traced_session)
        self.nursery: trio.Nursery | None = None  # while the connection is open
        self.in_batch = False  # the task that has set this will flush the replies

    def disconnect(self) -> None:
        """Close the connection."""
        if self.nursery is not None:
            self.nursery.cancel_scope.cancel()

    def start(self, incoming: Incoming, work: Awaitable[wire.Reply | None]) -> None:
        """Start a task that runs `work`, and replies with its result, if any, or its DwError."""

        async def run_and_reply() -> None:
            try:
                reply = await work
                if reply is not None:
                    self.reply(incoming.correlation, reply)
            except DwError as failure:
                self.refuse(incoming.correlation, failure)
            finally:
                self.limiter.release(incoming)

        if self.nursery is not None:
            self.limiter.take(incoming)
            self.nursery.start_soon(run_and_reply)

    def refuse(self, correlation: int, failure: DwError) -> None:
        """Reply with an error."""
        reply = self.traces.failed(correlation, failure)
        if isinstance(failure, NotTrusted | NotAMember):  # a peer has refused this node; no program lacks a permission
            reply = wire.Failed(Unreachable.code if _is_outage(failure) else reply.code, errno.EIO, reply.message)
        self.reply(correlation, reply)

    def reply(self, correlation: int, message: MountReplyMessage, *payload: Buffer) -> None:
        """Send a reply, or with correlation id 0 an unsolicited message."""
        if correlation in self.strong.held:
            self.strong.hold(correlation, message, joined(payload))
            return
        if self.traces.is_on:
            self.traces.replied(correlation, message)
        body, length = wire.encode_message(message), sum(map(len, payload)) if payload else 0
        head = encode_header(correlation, len(body), length) + body
        self.limiter.reply_bytes += len(head)
        output = self._held if self._services.mounts.has_standbys else self.channel
        if not 0 < length <= _JOIN_BYTES_MAX:
            output.put(head, *payload)
        else:
            output.put(b"".join((head, *payload)))
        if not self.in_batch:
            self._services.metadata.after_outcomes(self.flush)

    def flush(self) -> None:
        """Send the queued replies."""
        if self._held.waiting_bytes:
            self._held.flush()
        self._flush_channel()

    def _send_committed(self, buffers: list[Buffer]) -> None:
        if self.nursery is not None:
            self.channel.put(*buffers)
            self._flush_channel()

    def _flush_channel(self) -> None:
        try:
            self.channel.flush()
        except OSError:
            self.disconnect()
        self.limiter.ease()


def _is_outage(refusal: NotTrusted | NotAMember) -> bool:
    """Return whether a hard mount should wait: for a pause or a wrong clock, but not after a removal."""
    if isinstance(refusal, NotAMember):
        return REGION_PAUSED in str(refusal)
    return not isinstance(refusal, RegionNotTrusted)
