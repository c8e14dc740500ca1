"""Passing a mount's connection on to a replica of another group, which authorizes and limits its requests."""

from contextlib import suppress

from dwd.codec.frame import FrameReader, encode_header
from dwd.model.cluster_version import PARTITIONS
from dwd.model.errors import BadRequest, DwError
from dwd.ports import ByteStream
from dwd.servers.mount.handler import Handler
from dwd.servers.mount.inflight import Incoming
from dwd.servers.mount.uploads import Uploads
from dwd.system.net.relay import Forward, relay
from dwd.wire import messages as wire


class RelayHandler(Handler):
    """The role that OpenGroup selects, and OpenReader for another group."""

    _admitted: tuple[int, wire.OpenGroup] | None = None

    def accepts(self, request: wire.Request) -> bool:  # noqa: ARG002
        """Allow nothing, because the bytes after the greeting are copied without being decoded."""
        return False

    def _dispatch(self, incoming: Incoming) -> None:
        assert isinstance(incoming.request, wire.OpenGroup)
        self._authorizer.enter(incoming.request.label, max(PARTITIONS, self._state.version))
        self._admitted = (incoming.correlation, incoming.request)

    async def run(self, uploads: Uploads | None) -> None:
        """Relay the rest of the connection, unless the greeting has been refused."""
        if self._admitted is None:
            return
        responder, (correlation, request) = self._responder, self._admitted
        try:
            replica, until_failed = await self._services.partitions.connect(request.group)
        except DwError as failure:
            responder.refuse(correlation, failure)
            responder.flush()
            return
        ahead = self._authorizer.introductions()
        if isinstance(request, wire.OpenReader):
            ahead.append(request)
        else:
            responder.reply(correlation, wire.Acknowledged())
            responder.flush()
        replica.put(*(encode_header(correlation, len(body), 0) + body for body in map(wire.encode_message, ahead)))
        with suppress(OSError):  # the relay then ends at once
            replica.flush()
        forward = None if uploads is None else _with_uploads(responder.channel, replica, uploads)
        await relay(responder.channel, replica, until_failed, forward)


def _with_uploads(mount: ByteStream, replica: ByteStream, uploads: Uploads) -> Forward:
    """Forward whole requests, each with the payload that this node has received for it."""
    reader = FrameReader()

    async def forward() -> bool:
        count = await mount.receive_into(reader.space())
        try:
            frames = reader.received(count)
        except BadRequest:
            return False
        for frame in frames:
            await replica.drained()  # until then the upload counts against its limit
            whole = uploads.attach(frame)
            head = encode_header(whole.correlation, len(whole.body), whole.payload_length) + whole.body
            replica.put(head, memoryview(whole.payload)[: whole.payload_length])
            replica.flush()
        return count > 0

    return forward
