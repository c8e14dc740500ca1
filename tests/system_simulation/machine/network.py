"""The kernel's side of stream sockets: finite buffers, and links between hosts that delay data or drop it.

TCP resends what a link drops, so data waits until the link returns. A connection with TCP_USER_TIMEOUT ends once either
direction has been down for that long, since data and keepalive probes both need an answer.
"""

import errno
import select
import socket
from collections import deque
from collections.abc import Callable
from functools import partial

from tests.system_simulation.machine.scheduler import SCHEDULER, Host, Process, Waiters

_FINISH, _RESET = "finish", "reset"
_SWEEP_S = 0.5
_CONNECT_S_MAX = 127.0  # Linux, with six retries
_LOCAL_BUFFER_BYTES = 1 << 20


class Endpoint:
    """An open socket, which several descriptors may share."""

    def __init__(self, process: Process, family: int) -> None:
        self.process, self.host, self.family = process, process.host, family
        self.references = 0
        self.options: dict[tuple[int, int], int | bytes] = {}
        self.address: object = ("0.0.0.0", 0) if family == socket.AF_INET else ""
        self.bound: object = None  # its key among the network's addresses
        self.backlog: deque[Endpoint] | None = None  # of a listener
        self.peer: Endpoint | None = None
        self.received = bytearray()
        self.passed: list[Endpoint] = []  # descriptors that were sent to it
        self.error = 0
        self.alert = ""  # why the peer's TLS has refused it
        self.is_at_end = self.is_shut = self.is_gone = False  # no more input; no more output; forgotten by its kernel
        self.waiters = Waiters()
        self.observers: dict[object, Callable[[], None]] = {}
        self._outgoing: deque[tuple[float, bytes | str]] = deque()  # each with its time of arrival
        self._outgoing_bytes = 0
        self._link_free_at = 0.0

    def changed(self) -> None:
        self.waiters.notify()
        for notify in self.observers.values():
            notify()

    @property
    def free_bytes(self) -> int:
        limit = NETWORK.buffer_bytes if self.family == socket.AF_INET else _LOCAL_BUFFER_BYTES
        return limit - self._outgoing_bytes - len(self.peer.received)

    def events(self) -> int:
        events = select.POLLIN if self.received or self.backlog else 0
        if self.is_at_end:
            events |= select.POLLIN | select.POLLRDHUP | (select.POLLHUP if self.is_shut else 0)
        if self.is_shut or (self.peer is not None and self.free_bytes > 0):
            events |= select.POLLOUT
        return events | select.POLLERR if self.error else events

    def _raise_error(self) -> None:
        if self.error:
            number, self.error = self.error, 0
            raise OSError(number, errno.errorcode[number])

    def send(self, data: bytes | memoryview) -> int:
        self._raise_error()
        if self.is_shut or self.peer is None:
            raise BrokenPipeError(errno.EPIPE, "Broken pipe")
        if (free_bytes := self.free_bytes) <= 0:
            raise BlockingIOError(errno.EAGAIN, "the socket is full")
        data = bytes(data[:free_bytes])
        self._transmit(data)
        return len(data)

    def receive(self, length: int, *, peeks: bool = False) -> bytearray:
        if not self.received:
            self._raise_error()
            if not self.is_at_end:
                raise BlockingIOError(errno.EAGAIN, "the socket is empty")
        data = self.received[:length]
        if data and not peeks:
            was_full = self.peer.free_bytes <= 0
            del self.received[:length]
            if was_full:
                self.peer.changed()
        return data

    def shut_down(self, how: int) -> None:
        self.is_at_end |= how != socket.SHUT_WR
        if how != socket.SHUT_RD and not self.is_shut:
            self.is_shut = True
            if self.peer is not None:
                self._transmit(_FINISH)
        self.changed()

    def release(self) -> None:
        self.references -= 1
        if self.references > 0:
            return
        if self.bound is not None:
            del NETWORK.addresses[self.bound]
        for endpoint in (*(self.backlog or ()), *self.passed):
            endpoint.release()
        if self.received and not self.is_gone:
            self._transmit(_RESET)
        else:
            self.shut_down(socket.SHUT_RDWR)
        self.fail(0)
        if self.peer is not None and self.family == socket.AF_UNIX:
            self.peer.is_shut = True
            self.peer.changed()

    def fail(self, number: int) -> None:
        """Forget the connection. What the peer sends from now on is answered by a reset."""
        self.error, self.is_gone, self.is_shut, self.is_at_end = number, True, True, True
        if number:
            self._outgoing.clear()
            self._outgoing_bytes = 0
        else:
            self.received.clear()
        NETWORK.connections.pop(self, None)
        self.changed()

    def _transmit(self, packet: bytes | str) -> None:
        if self.family == socket.AF_UNIX:
            self.peer._arrive(packet)
            return
        length = 0 if isinstance(packet, str) else len(packet)
        self._link_free_at = max(self._link_free_at, SCHEDULER.now) + length / NETWORK.bytes_per_s
        self._outgoing.append((self._link_free_at + NETWORK.delay_s(self.host, self.peer.host), packet))
        self._outgoing_bytes += length
        if len(self._outgoing) == 1:
            SCHEDULER.at(self._outgoing[0][0], self.deliver)

    def deliver(self) -> None:
        outgoing, was_full = self._outgoing, self.free_bytes <= 0
        if outgoing and (self.host, self.peer.host) in NETWORK.down:
            NETWORK.stalled[self] = None
            return
        while outgoing and outgoing[0][0] <= SCHEDULER.now:
            packet = outgoing.popleft()[1]
            if not isinstance(packet, str):
                self._outgoing_bytes -= len(packet)
                NETWORK.checksum = hash((NETWORK.checksum, len(packet), SCHEDULER.now))
            self.peer._arrive(packet)
        if outgoing:
            SCHEDULER.at(outgoing[0][0], self.deliver)
        if was_full:
            self.changed()

    def _arrive(self, packet: bytes | str) -> None:
        if self.is_gone:
            if not isinstance(packet, str):
                self._transmit(_RESET)
        elif packet is _RESET:
            self.fail(errno.ECONNRESET)
        elif packet is _FINISH:
            self.is_at_end = True
        else:
            self.received += packet
        self.changed()


class Network:
    def __init__(self) -> None:
        self.hosts: dict[str, Host] = {}  # by address
        self.addresses: dict[object, Endpoint] = {}
        self.connections: dict[Endpoint, None] = {}  # of TCP
        self.down: dict[tuple[Host, Host], float] = {}  # since when each direction drops everything
        self.stalled: dict[Endpoint, None] = {}
        self.extra_delay_s: dict[Host, float] = {}
        self.local_delay_s, self.remote_delay_s = 200e-6, 0.02  # within a site, and between sites
        self.bytes_per_s = 1e9
        self.buffer_bytes = 1 << 20
        self.checksum = 0  # of the time and length of each packet; SQLCipher draws its own random bytes
        self._is_sweeping = False
        self._port = 32768

    def delay_s(self, source: Host, target: Host) -> float:
        usual_s = self.local_delay_s if source.site == target.site else self.remote_delay_s
        extra_s = self.extra_delay_s.get(source, 0.0) + self.extra_delay_s.get(target, 0.0)
        return (usual_s + extra_s) * (0.75 + SCHEDULER.random.random() / 2)

    def next_port(self) -> int:
        self._port = self._port + 1 if self._port < 60999 else 32768
        return self._port

    def block(self, source: Host, target: Host) -> None:
        """Drop everything in one direction."""
        self.down.setdefault((source, target), SCHEDULER.now)
        if not self._is_sweeping:
            self._is_sweeping = True
            SCHEDULER.after(_SWEEP_S, self._sweep)

    def unblock(self, source: Host, target: Host) -> None:
        if (since := self.down.pop((source, target), None)) is None:
            return
        for endpoint in [end for end in self.stalled if (end.host, end.peer.host) == (source, target)]:
            del self.stalled[endpoint]
            SCHEDULER.after(SCHEDULER.random.uniform(0, min(SCHEDULER.now - since, 5.0)), endpoint.deliver)  # backoff

    def reset(self, host: Host) -> None:
        """Reset the host's connections, as a firewall does when it loses its state."""
        for endpoint in [end for end in self.connections if host in {end.host, end.peer.host}]:
            endpoint.fail(errno.ECONNRESET)

    def _sweep(self) -> None:
        for endpoint in list(self.connections):
            limit_ms = endpoint.options.get((socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT))
            link = endpoint.host, endpoint.peer.host
            since = min(self.down.get(link, SCHEDULER.now), self.down.get(link[::-1], SCHEDULER.now))
            if limit_ms and SCHEDULER.now - since >= limit_ms / 1000:
                endpoint.fail(errno.ETIMEDOUT)
            elif limit_ms and since == SCHEDULER.now and endpoint.peer.error == errno.ETIMEDOUT:
                endpoint.fail(errno.ECONNRESET)  # the answer to a keepalive probe
        self._is_sweeping = bool(self.down)
        if self._is_sweeping:
            SCHEDULER.after(_SWEEP_S, self._sweep)

    def dial(self, endpoint: Endpoint, address: tuple[str, int]) -> None:
        """Begin a TCP connection."""
        target = endpoint.host if address[0] == "127.0.0.1" else self.hosts.get(address[0])
        if target is None:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        endpoint.address = endpoint.host.address, self.next_port()
        attempt = partial(self._attempt, endpoint, target, address, 1.0)
        SCHEDULER.after(2 * self.delay_s(endpoint.host, target), attempt)

    def _attempt(self, endpoint: Endpoint, target: Host, address: tuple[str, int], pause_s: float) -> None:
        listener = self.addresses.get((target, address[1]))
        if endpoint.is_gone:
            return
        if (endpoint.host, target) in self.down or (target, endpoint.host) in self.down:
            if pause_s > _CONNECT_S_MAX / 2:
                endpoint.fail(errno.ETIMEDOUT)
            else:
                SCHEDULER.after(pause_s, partial(self._attempt, endpoint, target, address, 2 * pause_s))
        elif listener is None or listener.backlog is None:
            endpoint.fail(errno.ECONNREFUSED)
        else:
            self.connections |= {endpoint: None, attach(endpoint, listener, address): None}


def attach(endpoint: Endpoint, listener: Endpoint, address: object) -> Endpoint:
    """Complete a connection, and return the end that waits to be accepted."""
    accepted = Endpoint(listener.process, listener.family)
    accepted.peer, endpoint.peer, accepted.address, accepted.references = endpoint, accepted, address, 1
    listener.backlog.append(accepted)
    listener.changed()
    endpoint.changed()
    return accepted


NETWORK = Network()
