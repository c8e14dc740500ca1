"""Socket framing: a checksummed header, a msgpack body and a raw payload.

    offset  bytes
    0       4      magic "dwf1"
    4       4      body length
    8       4      payload length
    12      8      correlation ID: a reply repeats its request's; 0 marks an unsolicited message
    20      4      low half of the XXH3-64 of the preceding 20 bytes

Integers are little-endian. The reader is sans-I/O: the caller receives into space() and then calls received().
"""

import struct
from typing import Final

import msgspec
import xxhash

from dwd.codec.buffer_pool import RECEIVED, Writable, uncleared
from dwd.model.errors import BadRequest
from dwd.model.limits import FRAME_BODY_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX
from dwd.model.units import KIB

_MAGIC: Final = b"dwf1"
_FIELDS: Final = struct.Struct("<4sIIQ")
_HEADER: Final = struct.Struct("<4sIIQI")
HEADER_BYTES: Final = _HEADER.size
_FIELD_BYTES: Final = _FIELDS.size
_BUFFER_BYTES: Final = 64 * KIB
_CHECK_MASK: Final = 0xFFFFFFFF


class Frame(msgspec.Struct, frozen=True, gc=False):  # one per request, and never part of a reference cycle
    """A received frame. The payload buffer may be longer than `payload_length`: see `FrameReader`."""

    correlation: int
    body: bytes
    payload: Writable
    payload_length: int


def encode_header(correlation: int, body_length: int, payload_length: int) -> bytes:
    """Encode a frame header. The body and payload follow it on the wire."""
    fields = _FIELDS.pack(_MAGIC, body_length, payload_length, correlation)
    return fields + xxhash.xxh3_64_digest(fields)[:3:-1]  # the digest is big-endian: its low half, reversed


def decode_header(raw: bytes | bytearray | memoryview, body_max: int, payload_max: int) -> tuple[int, int, int]:
    """Decode a frame header into (correlation ID, body length, payload length).

    Raises:
        BadRequest: the header is invalid, or a length exceeds its limit.
    """
    magic, body_length, payload_length, correlation, check = _HEADER.unpack_from(raw)
    if magic != _MAGIC or xxhash.xxh3_64_intdigest(raw[:_FIELD_BYTES]) & _CHECK_MASK != check:
        raise BadRequest("invalid frame: wrong magic or checksum in the header")
    if body_length > body_max or payload_length > payload_max:
        raise BadRequest(
            f"frame too large: body {body_length} of {body_max}, payload {payload_length} of {payload_max} bytes"
        )
    return correlation, body_length, payload_length


class FrameReader:
    """An incremental frame parser with bounded memory: one buffer and at most one partial frame.

    Large payloads are received directly into their own buffer, which ends with `slack` extra bytes of arbitrary
    content. Erasure coding pads a segment there instead of copying it.
    """

    def __init__(
        self, *, body_max: int = FRAME_BODY_BYTES_MAX, payload_max: int = FRAME_PAYLOAD_BYTES_MAX, slack: int = 0
    ) -> None:
        self._body_max = body_max
        self.payload_max = payload_max  # may be changed; applies to headers that are read afterward
        self._slack = slack
        self._buffer = uncleared(_BUFFER_BYTES)
        self._view = memoryview(self._buffer)
        self._start = 0
        self._end = 0
        self._header: tuple[int, int, int] | None = None
        self._body: bytearray | None = None  # filled, along with the payload, when a frame exceeds the buffer
        self._payload: Writable = bytearray()
        self._filled = 0  # bytes received of body and payload together

    def space(self) -> memoryview:
        """Return the buffer to receive the next bytes into. It is never empty."""
        if self._body is not None and self._header is not None:
            _, body_length, payload_length = self._header
            if self._filled < body_length:
                return memoryview(self._body)[self._filled :]
            return memoryview(self._payload)[self._filled - body_length : payload_length]
        return self._view[self._end :]

    def received(self, count: int) -> list[Frame]:
        """Record that `count` bytes were written to space(), and return the frames that they complete.

        Raises:
            BadRequest: the stream is invalid or a frame exceeds its limit. The caller must close the connection.
        """
        frames: list[Frame] = []
        if self._body is not None:
            self._filled += count
            self._finish_large(frames)
            return frames
        self._end += count
        while self._take_small(frames):
            pass
        self._compact_buffer()
        return frames

    def _finish_large(self, frames: list[Frame]) -> None:
        if self._header is None or self._body is None:
            return
        correlation, body_length, payload_length = self._header
        if self._filled < body_length + payload_length:
            return
        frames.append(Frame(correlation, bytes(self._body), self._payload, payload_length))
        self._header, self._body, self._payload, self._filled = None, None, bytearray(), 0

    def _take_small(self, frames: list[Frame]) -> bool:
        """Extract one frame from the buffer. Return False if it holds no complete frame."""
        available = self._end - self._start
        if self._header is None:
            if available < HEADER_BYTES:
                return False
            header = self._buffer[self._start : self._start + HEADER_BYTES]
            self._header = decode_header(header, self._body_max, self.payload_max)
            self._start += HEADER_BYTES
            available -= HEADER_BYTES
        correlation, body_length, payload_length = self._header
        if available < body_length + payload_length:
            if body_length + payload_length > _BUFFER_BYTES - HEADER_BYTES:
                self._begin_large(available, body_length, payload_length)
            return False
        middle = self._start + body_length
        payload = self._buffer[middle : middle + payload_length]
        if payload_length and self._slack:
            payload.extend(bytes(self._slack))
        frames.append(Frame(correlation, self._view[self._start : middle].tobytes(), payload, payload_length))
        self._start = middle + payload_length
        self._header = None
        return True

    def _begin_large(self, available: int, body_length: int, payload_length: int) -> None:
        self._body = bytearray(body_length)
        self._payload = RECEIVED.allocate(payload_length + self._slack)
        in_body = min(available, body_length)
        self._body[:in_body] = self._buffer[self._start : self._start + in_body]
        in_payload = available - in_body
        self._payload[:in_payload] = self._buffer[self._start + in_body : self._end]
        self._filled = available
        self._start = self._end = 0

    def _compact_buffer(self) -> None:
        if self._start == self._end:
            self._start = self._end = 0
        elif self._start > _BUFFER_BYTES // 2 or self._end == _BUFFER_BYTES:
            unread = self._buffer[self._start : self._end]
            self._buffer[: len(unread)] = unread
            self._start, self._end = 0, len(unread)
