"""The payloads that a client-only mount sends on data connections, ahead of their requests (dwd.wire.remote_mount).

An upload has no effect of its own. It waits in memory for the request with its correlation id, which then passes the
usual checks, and it is dropped with the mount's connection.
"""

import threading
from collections.abc import Callable
from typing import Final

from dwd.codec.buffer_pool import RECEIVED, Writable
from dwd.codec.frame import Frame
from dwd.model.bounded_map import BoundedMap
from dwd.model.errors import BadRequest, Overloaded
from dwd.model.limits import SEGMENT_BYTES_MAX, SEGMENT_WRITES_MAX
from dwd.storage.segments.segments import PAYLOAD_SLACK
from dwd.wire.remote_mount import UPLOAD_BYTES_MIN

_BYTES_MAX: Final = SEGMENT_WRITES_MAX * SEGMENT_BYTES_MAX  # refuse; the mount then sends payloads with their requests
_REMEMBERED_MAX: Final = 1024


class Uploads:
    """The uploads of one mount connection. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._arriving: set[int] = set()  # correlation ids
        self._given_up: BoundedMap[int, None] = BoundedMap(_REMEMBERED_MAX)  # their requests had their own payloads
        self._complete: dict[int, Writable] = {}
        self._bytes = 0  # of both

    def receive(self, correlation: int, length: int, fill: Callable[[memoryview], None]) -> None:
        """Keep the bytes that `fill` supplies. Raises BadRequest, Overloaded and the errors of `fill`."""
        with self._lock:
            is_known = correlation in self._arriving or correlation in self._complete or correlation in self._given_up
            if is_known or length < UPLOAD_BYTES_MIN:
                raise BadRequest(f"upload {correlation} is a duplicate, or has fewer than {UPLOAD_BYTES_MIN} bytes")
            if self._bytes + length > _BYTES_MAX:
                raise Overloaded(f"{self._bytes} uploaded bytes are already waiting for their requests")
            self._arriving.add(correlation)
            self._bytes += length
        filled = None
        try:
            payload = RECEIVED.allocate(length + PAYLOAD_SLACK)
            fill(memoryview(payload)[:length])
            filled = payload
        finally:
            with self._lock:
                self._arriving.remove(correlation)
                if filled is not None and correlation not in self._given_up:
                    self._complete[correlation] = filled
                else:
                    self._bytes -= length

    def attach(self, frame: Frame) -> Frame:
        """Return a request with its upload, if any. One that has its own payload drops the upload."""
        with self._lock:
            if frame.payload_length >= UPLOAD_BYTES_MIN:
                self._given_up[frame.correlation] = None
            if (payload := self._complete.pop(frame.correlation, None)) is None:
                return frame
            length = len(payload) - PAYLOAD_SLACK
            self._bytes -= length
        return frame if frame.payload_length else Frame(frame.correlation, frame.body, payload, length)
