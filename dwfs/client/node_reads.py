"""A client-only mount's large reads from a bucket, which go to the nodes that cache the data (ADR 60).

The serving node answers Locate as it would Read, but with the file's revision and a node for each range. Another node
serves a range only at that revision. After any failure the serving node reads the whole range.
"""

import logging
import math
import socket
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final

import attrs
import trio

from dwd.codec.buffer_pool import joined
from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster import Address, parse_address
from dwd.model.errors import DwError, Unreachable
from dwd.model.units import KIB
from dwd.wire import messages as wire
from dwfs.client.client import Client
from dwfs.client.replies import expect, failure_of

_READ_BYTES_MIN: Final = 256 * KIB  # below this, the extra round trip costs more than relaying
_READ_S_MAX: Final = 3.0
_CONNECT_S_MAX: Final = 1.0  # how long reads wait for the first connection to a node
_RETRY_S: Final = 10.0  # after a node has failed, or the volume had no other node or no bucket
_IDLE_S: Final = 60.0
_CONNECTIONS_MAX: Final = 256

log = logging.getLogger("dwfs.client")


@attrs.define(eq=False)
class _Reader:
    """A connection without a session, to one group on one node."""

    awaited_until: float
    settled: trio.Event = attrs.Factory(trio.Event)  # connected or failed
    scope: trio.CancelScope = attrs.Factory(trio.CancelScope)
    stream: trio.SocketStream | None = None
    retry_at: float = math.inf  # set once it has failed
    _sending: trio.Lock = attrs.Factory(trio.Lock)
    _correlations: "count[int]" = attrs.Factory(lambda: count(1))
    _waiting: dict[int, trio.MemorySendChannel[Frame]] = attrs.Factory(dict)

    async def call(self, request: wire.Request) -> memoryview:
        """Return the payload of the reply. Raises DwError."""
        if (stream := self.stream) is None:
            raise Unreachable("the node is not connected")
        correlation, body = next(self._correlations), wire.encode_message(request)
        self._waiting[correlation], replies = trio.open_memory_channel[Frame](1)
        self.scope.relative_deadline = _IDLE_S
        try:
            with trio.fail_after(_READ_S_MAX):
                async with self._sending:
                    await stream.send_all(encode_header(correlation, len(body), 0) + body)
                frame = await replies.receive()
        except (trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel) as error:
            self.fail()
            raise Unreachable("the node did not reply") from error
        finally:
            self._waiting.pop(correlation, None)
        if isinstance(reply := wire.decode_reply(frame.body), wire.Failed):
            raise failure_of(reply)
        return memoryview(frame.payload)[: frame.payload_length]

    async def receive(self, stream: trio.SocketStream) -> None:
        """Deliver replies until the connection ends. Raises OSError, DwError."""
        frames = FrameReader()
        while received := await stream.socket.recv_into(frames.space()):
            for frame in frames.received(received):
                if frame.correlation in self._waiting:
                    self._waiting.pop(frame.correlation).send_nowait(frame)
                elif not self.settled.is_set():  # the reply to OpenReader
                    if isinstance(reply := wire.decode_reply(frame.body), wire.Failed):
                        raise failure_of(reply)
                    self.stream = stream
                    self.settled.set()
        raise Unreachable("the node closed the connection")

    def fail(self) -> None:
        """End the connection and its calls."""
        self.stream, self.retry_at = None, trio.current_time() + _RETRY_S
        self.settled.set()
        self.scope.cancel()
        while self._waiting:
            self._waiting.popitem()[1].close()


class NodeReads:
    """The connections of one mount to the other nodes."""

    def __init__(self, dial: Callable[[Address], Awaitable[socket.socket]], label: str, nursery: trio.Nursery) -> None:
        self._dial, self._label, self._nursery = dial, label, nursery
        self._readers: dict[tuple[str, int], _Reader] = {}
        self._alone_until = -math.inf

    def wants(self, length: int) -> bool:
        """Return whether a read of this length should be located."""
        return length >= _READ_BYTES_MIN and trio.current_time() >= self._alone_until

    async def read(self, client: Client, request: wire.Locate) -> memoryview | None:
        """Return a range, or None if the serving node must read it. Raises as `Client.call` does."""
        located = expect(await client.call(request), wire.Located)
        if not located.has_peers:
            self._alone_until = trio.current_time() + _RETRY_S
            return None
        pieces: dict[int, memoryview] = {}

        async def fetch(offset: int, length: int, address: str) -> None:
            part = wire.ReadLocated(request.number, offset, length, located.changed)
            try:
                data = await (self._call(address, located.group, part) if address else _call_serving(client, part))
            except DwError as error:
                log.debug("reading through the serving node instead of %s: %s", address, error)
                return
            if len(data) == length:
                pieces[offset] = data

        async with trio.open_nursery() as nursery:
            for offset, length, address in located.ranges:
                nursery.start_soon(fetch, offset, length, address)
        if len(pieces) < len(located.ranges):
            return None
        return memoryview(joined([pieces[offset] for offset in sorted(pieces)]))

    async def _call(self, address: str, group: int, request: wire.ReadLocated) -> memoryview:
        reader, now = self._readers.get((address, group)), trio.current_time()
        if reader is None and len(self._readers) >= _CONNECTIONS_MAX:
            self._readers.pop(next(iter(self._readers))).fail()
        if reader is None or now >= reader.retry_at:
            reader = self._readers[address, group] = _Reader(now + _CONNECT_S_MAX if reader is None else now)
            self._nursery.start_soon(self._connect, address, group, reader)
        with trio.move_on_at(reader.awaited_until):
            await reader.settled.wait()
        return await reader.call(request)

    async def _connect(self, address: str, group: int, reader: _Reader) -> None:
        body = wire.encode_message(wire.OpenReader(wire.PROTOCOL_VERSION, group, self._label))
        try:
            with reader.scope:
                reader.scope.relative_deadline = _IDLE_S
                local = await self._dial(parse_address(address))
                async with trio.SocketStream(trio.socket.from_stdlib_socket(local)) as stream:
                    await stream.send_all(encode_header(0, len(body), 0) + body)
                    await reader.receive(stream)
            if reader.retry_at == math.inf:  # it was idle
                del self._readers[address, group]
        except (DwError, OSError, trio.BrokenResourceError) as error:
            log.info("cannot read from %s directly: %s", address, error)
        finally:
            reader.fail()


async def _call_serving(client: Client, request: wire.ReadLocated) -> memoryview:
    call = client.request(request)
    try:
        with trio.move_on_after(_READ_S_MAX):  # the caller's own wait, unlike this one, can be interrupted
            await client.wait_for_reply(call)
    finally:
        call.forget()
    return call.payload
