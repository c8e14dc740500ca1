"""Sending a client-only mount's large payloads on data connections (dwd.wire.remote_mount).

A request follows once the node has its payload, and later requests stay behind it. If the upload fails, the request
carries the payload itself. Nothing here outlives the mount's connection, so a request that is resent uploads again.
"""

import math
import socket
from collections import deque
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from time import monotonic
from typing import Final

import attrs
import trio

from dwd.codec.frame import HEADER_BYTES, decode_header, encode_header
from dwd.model.cluster import Address
from dwd.model.errors import Unreachable
from dwd.system.native._native import Connection
from dwd.system.native.frames import send_frame
from dwd.system.runtime.background import Attempt
from dwd.system.runtime.cores import scaled
from dwd.system.runtime.waiting import Backoff
from dwd.wire.remote_mount import UPLOAD_BYTES_MIN
from dwfs.client.data_identity import IdentitySource
from dwfs.client.send_queue import SendQueue

_CONNECTIONS_MAX: Final = 2  # on up to four cores
_DIAL_S_MAX: Final = 3.0
_UPLOAD_S_MAX: Final = 30.0  # the kernel detects a node that has vanished sooner
_PAUSE_S_MIN: Final = 1.0  # without uploads, after one has failed
_PAUSE_S_MAX: Final = 300.0
_ANY_LENGTH: Final = 1 << 32


@attrs.frozen
class UploadTarget:
    """Where the uploads for one mount connection go."""

    address: Address
    key: bytes = attrs.field(repr=False)
    source: IdentitySource


class Uploader:
    """The data connections for the uploads of one mount connection."""

    def __init__(self, target: UploadTarget) -> None:
        self._target = target
        self._idle: list[Connection] = []
        self._turns = trio.CapacityLimiter(scaled(_CONNECTIONS_MAX, 2))
        self._threads = trio.CapacityLimiter(math.inf)  # other work must not delay an upload that has its turn
        self._backoff = Backoff(_PAUSE_S_MIN, _PAUSE_S_MAX)
        self._paused_until = -math.inf

    async def upload(self, correlation: int, payload: Sequence[bytes | memoryview]) -> bool:
        """Return whether the node has confirmed that it holds the payload."""
        async with self._turns:
            if trio.current_time() < self._paused_until:
                return False
            with Attempt("upload", subject=self._target.address.text) as attempt:
                try:
                    await self._upload(correlation, payload)
                except OSError as error:
                    raise Unreachable(f"{error.strerror}; written data takes a slower path for now") from error
            if attempt.failure is None:
                self._backoff.reset()
            else:
                self._paused_until = trio.current_time() + self._backoff.next_s()
            return attempt.failure is None

    async def _upload(self, correlation: int, payload: Sequence[bytes | memoryview]) -> None:
        def transfer() -> None:
            deadline = monotonic() + _UPLOAD_S_MAX
            send_frame(connection, correlation, self._target.key, payload, deadline)
            if connection.receive(HEADER_BYTES, deadline) != encode_header(correlation, 0, 0):
                raise Unreachable("the node has sent an unexpected reply to an upload")

        while self._idle and not self._idle[-1].is_quiet():
            self._idle.pop().close()
        connection = self._idle.pop() if self._idle else await self._dial()
        try:
            await trio.to_thread.run_sync(transfer, abandon_on_cancel=True, limiter=self._threads)
        except BaseException:
            connection.close()
            raise
        self._idle.append(connection)

    async def _dial(self) -> Connection:
        address, identity = self._target.address, self._target.source.identity
        assert identity is not None, "the mount has attached with a certificate"
        dial = partial(Connection.dial, identity.context, address.host, address.port, monotonic() + _DIAL_S_MAX)
        return await trio.to_thread.run_sync(dial, abandon_on_cancel=True, limiter=self._threads)

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()


@attrs.define(eq=False)
class _HeldFrame:
    buffers: Sequence[bytes | memoryview]  # the header with the body, and then the payload
    is_uploading: bool


class UploadingSendQueue(SendQueue):
    """A send queue that uploads large payloads. The connection's credits bound the frames that it holds."""

    def __init__(self, connection: socket.socket, uploader: Uploader) -> None:
        super().__init__(connection)
        self._uploader = uploader
        self._held: deque[_HeldFrame] = deque()
        self._new_uploads, self._to_start = trio.open_memory_channel[_HeldFrame](math.inf)

    def send(self, buffers: Sequence[bytes | memoryview], *, is_urgent: bool = False) -> None:
        """See `SendQueue.send`."""
        is_large = len(buffers) > 1 and sum(map(len, buffers[1:])) >= UPLOAD_BYTES_MIN
        if is_urgent or not (is_large or self._held):
            super().send(buffers, is_urgent=is_urgent)
            return
        self._held.append(_HeldFrame(tuple(buffers), is_large))
        if is_large:
            self._new_uploads.send_nowait(self._held[-1])

    async def run(self) -> None:
        """See `SendQueue.run`. The errors are in an exception group."""
        with closing(self._uploader):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(super().run)
                async for frame in self._to_start:
                    nursery.start_soon(self._upload, frame)

    async def _upload(self, frame: _HeldFrame) -> None:
        head, *payload = frame.buffers
        correlation, body_length, _ = decode_header(head, _ANY_LENGTH, _ANY_LENGTH)
        if await self._uploader.upload(correlation, payload):
            frame.buffers = (encode_header(correlation, body_length, 0), head[HEADER_BYTES:])
        frame.is_uploading = False
        while self._held and not self._held[0].is_uploading:
            super().send(self._held.popleft().buffers)
