"""Frames of one connection with another daemon: received one socket read at a time, sent as they are put."""

from collections.abc import Callable
from typing import Final

import trio

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.codec.memory import Buffer
from dwd.gateways.peer_ports import PeerStream
from dwd.model.errors import BadRequest


class PeerFrames:
    """A stream, cut into frames. Everything is bounded by the reader's bounds, and by drained()."""

    def __init__(self, stream: PeerStream) -> None:
        self.stream: Final = stream
        self._reader = FrameReader(body_max=0, payload_max=0)

    def expect(self, body_max: int, payload_max: int = 0) -> None:
        """Take frames of up to these sizes from now on. Nothing may be on its way that was not asked for."""
        self._reader = FrameReader(body_max=body_max, payload_max=payload_max)

    async def receive(self) -> list[Frame]:
        """What the next read brings, as many frames as are whole; none: the connection is over, or not ours."""
        frames: list[Frame] = []
        while not frames:
            try:
                count = await self.stream.receive_into(self._reader.space())
                frames = self._reader.received(count) if count else []
            except (OSError, trio.ClosedResourceError, BadRequest):
                return []
            if not count:
                return []
        return frames

    def put(self, correlation: int, body: bytes, payload: Buffer = b"") -> None:
        """Queue a frame; flush() sends it."""
        header = encode_header(correlation, len(body), len(payload))
        self.stream.put(header + body, payload)

    def flush(self, when_broken: Callable[[], None]) -> None:
        """Send what can be sent at once."""
        try:
            self.stream.flush()
        except OSError:
            when_broken()
