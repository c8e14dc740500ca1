"""The relay between a local socket and the TLS connection to a node (see dwd.wire.remote_mount).

It runs in a thread, because the client sends requests and polls for replies without yielding to the event loop. When
either side closes, or a silent node is left (dwd.model.silence), the relay closes both, and the client reconnects.
"""

import logging
import select
import socket
import ssl
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from time import monotonic
from typing import Final, TypeAlias

import trio

from dwd.model.silence import SilenceDetector, Verdict
from dwd.model.units import KIB, MIB
from dwd.wire.remote_mount import CHUNK, GIVE_UP_S, SILENCE_S_MAX

_BATCH_BYTES: Final = 256 * KIB
_RECORD_BYTES: Final = 16 * KIB  # the most that one TLS read returns
_SOCKET_BUFFER_BYTES: Final = 4 * MIB  # requested size; capped by net.core.wmem_max
_WOULD_BLOCK: Final = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)

Search: TypeAlias = Callable[[], Awaitable[None]]  # returns once an alternative to the connection serves

log = logging.getLogger("dwfs.client")


def start_relay(secured: ssl.SSLSocket, server: str, search: Search | None = None) -> socket.socket:
    """Take over a non-blocking, attached connection, and return a socket for the mount protocol. Raises OSError.

    While the node is silent, `search` runs in the caller's event loop. Without one, a silent node is left at once.
    """
    ends = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
    for end in ends:
        end.setblocking(False)  # noqa: FBT003 - positional-only API
        end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
    threading.Thread(target=_Relay(secured, ends[1], server, search).run, name="relay", daemon=True).start()
    return ends[0]


async def run_relay(secured: ssl.SSLSocket, local: socket.socket, server: str) -> None:
    """Take over two non-blocking connections, and relay until either ends or this task is cancelled."""
    local.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BUFFER_BYTES)
    relay = _Relay(secured, local, server, None)
    unlimited = trio.CapacityLimiter(1)  # the caller limits the connections
    try:
        await trio.to_thread.run_sync(relay.run, abandon_on_cancel=True, limiter=unlimited)
    finally:
        with suppress(OSError):  # the thread has closed it
            local.shutdown(socket.SHUT_RDWR)


class _Relay:
    """One connection. Each direction buffers at most one batch."""

    def __init__(self, secured: ssl.SSLSocket, local: socket.socket, server: str, search: Search | None) -> None:
        self._secured = secured
        self._local = local
        self._server = server
        self._outward = memoryview(b"")
        self._inward = memoryview(b"")
        self._header = b""  # the part of a chunk header that has arrived
        self._chunk_left = 0
        self._search = search
        self._trio_token = trio.lowlevel.current_trio_token()
        self._detector = SilenceDetector(monotonic(), SILENCE_S_MAX, SILENCE_S_MAX if search is None else GIVE_UP_S)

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
            self._detector.record_progress(monotonic())  # waiting for the mount to read is not the node's silence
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
                self._detector.record_progress(monotonic())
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
        verdict = self._detector.verdict(now := monotonic())
        if verdict is Verdict.STAY:
            self._poll(self._detector.search_at - now)
        elif verdict is Verdict.SEARCH and self._search is not None:
            try:
                trio.from_thread.run(self._search_while_silent, self._search, trio_token=self._trio_token)
            except (trio.RunFinishedError, trio.Cancelled) as error:
                raise ConnectionAbortedError("the node is silent, and the mount is stopping") from error
        else:
            raise TimeoutError(f"the node has been silent for at least {SILENCE_S_MAX:.0f} s")

    async def _search_while_silent(self, search: Search) -> None:
        """Run until the verdict changes. The relay's thread waits meanwhile, so the detector needs no lock."""

        async def watch() -> None:
            await trio.lowlevel.wait_readable(self._secured)
            self._detector.record_progress(monotonic())
            nursery.cancel_scope.cancel()

        asked_at = monotonic()
        with trio.move_on_after(max(0.0, self._detector.leave_at - asked_at)):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(watch)
                await search()
                self._detector.record_alternative(asked_at)
                nursery.cancel_scope.cancel()

    def _poll(self, left_s: float) -> None:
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
