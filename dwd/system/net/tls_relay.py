"""The relay between a local socket and the TLS connection to a node (see dwd.wire.remote_mount).

It runs in a thread, because the client sends requests and polls for replies without yielding to the event loop. When
either side closes, or the node is silent for too long, the relay closes both, and the client reconnects.
"""

import logging
import select
import socket
import ssl
import threading
from contextlib import suppress
from time import monotonic
from typing import Final

import trio

from dwd.model.units import KIB, MIB
from dwd.wire.remote_mount import CHUNK, SILENCE_S_MAX

_BATCH_BYTES: Final = 256 * KIB
_RECORD_BYTES: Final = 16 * KIB  # the most that one TLS read returns
_SOCKET_BUFFER_BYTES: Final = 4 * MIB  # requested size; capped by net.core.wmem_max
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

log = logging.getLogger("dwfs.client")


def start_relay(secured: ssl.SSLSocket, server: str) -> socket.socket:
    """Take over a non-blocking, attached connection, and return a socket for the mount protocol. Raises OSError."""
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    for end in ends:
        end.setblocking(False)  # noqa: FBT003 - positional-only API
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
    threading.Thread(target=_Relay(secured, ends[1], server).run, name="relay", daemon=True).start()
    return ends[0]


async def run_relay(secured: ssl.SSLSocket, local: socket.socket, server: str) -> None:
    """Take over two non-blocking connections, and relay until either ends or this task is cancelled."""
    local.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
    relay, unlimited = _Relay(secured, local, server), trio.CapacityLimiter(1)  # the caller limits the connections
    try:
        await trio.to_thread.run_sync(relay.run, abandon_on_cancel=True, limiter=unlimited)
    finally:
        with suppress(OSError):  # the thread has closed it
            local.shutdown(socket.SHUT_RDWR)


class _Relay:
    """One connection. Each direction buffers at most one batch."""

    def __init__(self, secured: ssl.SSLSocket, local: socket.socket, server: str) -> None:
        self._secured = secured
        self._local = local
        self._server = server
        self._outward = memoryview(b"")
        self._inward = memoryview(b"")
        self._header = b""  # the part of a chunk header that has arrived
        self._chunk_left = 0
        self._last_received_at = monotonic()

    def run(self) -> None:
        with self._secured, self._local:
            try:
                while self._move_outward():
                    self._move_inward()
                    self._wait()
            except OSError as error:
                log.warning("connection to %s lost: %s", self._server, error)

    def _move_outward(self) -> bool:
        """Pass on one batch of requests. Return False if the mount has closed its socket."""
        try:
            if not self._outward:
                self._outward = memoryview(self._local.recv(_BATCH_BYTES))
                if not self._outward:
                    return False
            while self._outward:
                self._outward = self._outward[self._secured.send(self._outward) :]
        except _WOULD_BLOCK:
            pass
        return True

    def _move_inward(self) -> None:
        """Pass on one batch of replies."""
        if not self._inward:
            self._inward = memoryview(self._receive())
        if self._inward:
            self._last_received_at = monotonic()  # time spent waiting for the mount to read is not the node's silence
            try:
                self._inward = self._inward[self._local.send(self._inward) :]
            except BlockingIOError:
                return

    def _receive(self) -> bytearray:
        """Return the data that has arrived, without chunk headers."""
        data = bytearray()
        try:
            while len(data) < _BATCH_BYTES:
                piece = self._secured.recv(min(self._chunk_left, _RECORD_BYTES) or CHUNK.size - len(self._header))
                if not piece:
                    if data:
                        break  # deliver it first; the next call sees the end again
                    raise ConnectionResetError("the node closed the connection")
                self._last_received_at = monotonic()
                if self._chunk_left:
                    self._chunk_left -= len(piece)
                    data += piece
                else:
                    self._header += piece
                    if len(self._header) == CHUNK.size:
                        (self._chunk_left,), self._header = CHUNK.unpack(self._header), b""
        except _WOULD_BLOCK:
            pass
        return data

    def _wait(self) -> None:
        left_s = self._last_received_at + SILENCE_S_MAX - monotonic()
        if left_s <= 0:
            raise TimeoutError(f"the node has been silent for {SILENCE_S_MAX:.0f} s")
        if not self._inward and self._secured.pending():
            return
        poll = select.poll()
        to_node, to_mount = bool(self._outward), bool(self._inward)
        poll.register(self._secured, (select.POLLOUT if to_node else 0) | (0 if to_mount else select.POLLIN))
        poll.register(self._local, (select.POLLOUT if to_mount else 0) | (0 if to_node else select.POLLIN))
        if any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(left_s * 1000)) and (
            to_node or to_mount
        ):
            raise ConnectionResetError("the connection was closed")  # otherwise the next read reports it
