"""The `socket` module over the simulated network. No real socket can be made once it is installed."""

import errno
import os
import socket
import stat
import struct
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Self

from tests.system_simulation.machine.network import NETWORK, Endpoint, attach
from tests.system_simulation.machine.scheduler import SCHEDULER, Process, current_process

FIRST_DESCRIPTOR = 1 << 24  # above every real one
DESCRIPTORS: dict[int, tuple[Process, Endpoint]] = {}


def add_descriptor(endpoint: Endpoint, process: Process | None = None) -> int:
    descriptor = FIRST_DESCRIPTOR + SCHEDULER.next_number()
    DESCRIPTORS[descriptor] = process or current_process(), endpoint
    endpoint.references += 1
    return descriptor


def endpoint_of(descriptor: int) -> Endpoint:
    try:
        return DESCRIPTORS[descriptor][1]
    except KeyError:
        raise OSError(errno.EBADF, "Bad file descriptor") from None


def close_descriptor(descriptor: int) -> None:
    if (entry := DESCRIPTORS.pop(descriptor, None)) is not None:
        entry[1].release()


def _close_all(process: Process) -> None:
    for descriptor in [descriptor for descriptor, (owner, _) in DESCRIPTORS.items() if owner is process]:
        close_descriptor(descriptor)


class Socket:
    type, proto = socket.SOCK_STREAM, 0

    def __init__(self, family: int = socket.AF_INET, type: int = 0, proto: int = 0, fileno: int | None = None) -> None:  # noqa: A002
        self._descriptor = add_descriptor(Endpoint(current_process(), family)) if fileno is None else fileno
        self.family = self.endpoint.family
        self._timeout_s = 0.0 if type & socket.SOCK_NONBLOCK else None

    def __del__(self) -> None:
        close_descriptor(self._descriptor)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def endpoint(self) -> Endpoint:
        return endpoint_of(self._descriptor)

    def fileno(self) -> int:
        return self._descriptor

    def detach(self) -> int:
        descriptor, self._descriptor = self._descriptor, -1
        return descriptor

    def close(self) -> None:
        close_descriptor(self.detach())

    def dup(self) -> "Socket":
        copy = Socket(fileno=add_descriptor(self.endpoint))
        copy.settimeout(self._timeout_s)
        return copy

    def setblocking(self, blocks: bool) -> None:
        self._timeout_s = None if blocks else 0.0

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def gettimeout(self) -> float | None:
        return self._timeout_s

    def setsockopt(self, level: int, option: int, value: int | bytes) -> None:
        self.endpoint.options[level, option] = value

    def getsockopt(self, level: int, option: int, _length: int = 0) -> int | bytes:
        endpoint = self.endpoint
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ERROR):
            number, endpoint.error = endpoint.error, 0
            return number
        if (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return struct.pack("3i", endpoint.peer.process.pid, os.geteuid(), os.getegid())
        if (level, option) == (socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return endpoint.backlog is not None
        return endpoint.options.get((level, option), 0)

    def getsockname(self) -> object:
        return self.endpoint.address

    def getpeername(self) -> object:
        if self.endpoint.peer is None or self.endpoint.is_gone:
            raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")
        return self.endpoint.peer.address

    def bind(self, address: str | bytes | tuple[str, int]) -> None:
        endpoint = self.endpoint
        if self.family != socket.AF_UNIX:
            if address[0] not in {endpoint.host.address, "0.0.0.0", "127.0.0.1"}:
                raise OSError(errno.EADDRNOTAVAIL, "Cannot assign requested address")
            address = address[0], address[1] or NETWORK.next_port()
            key = endpoint.host, address[1]
        elif (key := os.fsdecode(address))[0] != "\0":
            if os.path.lexists(key):
                raise OSError(errno.EADDRINUSE, "Address already in use")
            os.mknod(key, stat.S_IFSOCK | 0o600)
        if key in NETWORK.addresses:
            raise OSError(errno.EADDRINUSE, "Address already in use")
        NETWORK.addresses[key], endpoint.bound, endpoint.address = endpoint, key, address

    def listen(self, _backlog: int = 0) -> None:
        self.endpoint.backlog = deque()

    def accept(self) -> tuple["Socket", object]:
        accepted = self._blocking(self._next_connection)
        connection = Socket(fileno=add_descriptor(accepted))
        accepted.release()
        return connection, accepted.peer.address

    def _next_connection(self) -> Endpoint:
        if not self.endpoint.backlog:
            raise BlockingIOError(errno.EAGAIN, "no connection is waiting")
        return self.endpoint.backlog.popleft()

    def connect(self, address: str | bytes | tuple[str, int]) -> None:
        endpoint = self.endpoint
        if self.family == socket.AF_UNIX:
            os.stat(path := os.fsdecode(address))
            if (listener := NETWORK.addresses.get(path)) is None or listener.backlog is None:
                raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
            attach(endpoint, listener, path)
            return
        NETWORK.dial(endpoint, address)
        if self._timeout_s == 0:
            raise BlockingIOError(errno.EINPROGRESS, "Operation now in progress")
        if not endpoint.waiters.wait_until(endpoint.events, self._timeout_s):
            raise TimeoutError("timed out")
        if endpoint.error:
            raise OSError(endpoint.error, os.strerror(endpoint.error))

    def shutdown(self, how: int) -> None:
        self.endpoint.shut_down(how)

    def _blocking(self, operation: Callable[[], object]):
        """Repeat an operation that would block, as the socket's mode and timeouts allow."""
        if self._timeout_s == 0:
            return operation()
        results = []

        def attempt() -> bool:
            try:
                results.append(operation())
            except BlockingIOError:
                return False
            except OSError as error:
                results.append(error)
            return True

        endpoint = self.endpoint
        kernel_limit = endpoint.options.get((socket.SOL_SOCKET, socket.SO_RCVTIMEO))
        if not endpoint.waiters.wait_until(
            attempt, struct.unpack("ll", kernel_limit)[0] if kernel_limit else self._timeout_s
        ):
            raise BlockingIOError(errno.EAGAIN, "timed out") if kernel_limit else TimeoutError("timed out")
        if isinstance(results[0], OSError):
            raise results.pop()
        return results[0]

    def send(self, data: bytes | memoryview, _flags: int = 0) -> int:
        return self._blocking(partial(self.endpoint.send, memoryview(data).cast("B")))

    def sendall(self, data: bytes | memoryview) -> None:
        left = memoryview(data).cast("B")
        while left:
            left = left[Socket.send(self, left) :]

    def sendmsg(self, buffers: Iterable[bytes | memoryview], ancillary: Iterable[tuple] = ()) -> int:
        sent = Socket.send(self, b"".join(buffers))
        for descriptor in (descriptor for *_, descriptors in ancillary for descriptor in descriptors):
            self.endpoint.peer.passed.append(passed := endpoint_of(descriptor))
            passed.references += 1
        return sent

    def recv(self, length: int, flags: int = 0) -> bytes:
        return bytes(self._blocking(partial(self.endpoint.receive, length, peeks=bool(flags & socket.MSG_PEEK))))

    def recv_into(self, buffer: memoryview, length: int = 0, _flags: int = 0) -> int:
        with memoryview(buffer).cast("B") as view:
            data = self._blocking(partial(self.endpoint.receive, length or len(view)))
            view[: len(data)] = data
        return len(data)

    def recvmsg(self, length: int, *_: int) -> tuple[bytes, list[tuple[int, int, bytes]], int, None]:
        data, ancillary = Socket.recv(self, length), []
        while self.endpoint.passed:
            descriptor = add_descriptor(passed := self.endpoint.passed.pop(0))
            passed.release()
            ancillary.append((socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", descriptor)))
        return data, ancillary, 0, None

    def _unsupported(self, *_: object) -> None:
        raise NotImplementedError("only stream sockets are simulated")

    recvfrom = recvfrom_into = recvmsg_into = sendto = _unsupported  # trio refers to them


def socket_pair(*_: int) -> tuple[Socket, Socket]:
    first, second = Socket(socket.AF_UNIX), Socket(socket.AF_UNIX)
    first.endpoint.peer, second.endpoint.peer = second.endpoint, first.endpoint
    return first, second


def _resolve(host: str | bytes, port: int, *_: int, **__: int) -> list[tuple]:
    name = os.fsdecode(host)
    if not name.replace(".", "").isdigit():
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
    return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (name, port))]


def install() -> None:
    socket.socket, socket.socketpair, socket.getaddrinfo = Socket, socket_pair, _resolve
    socket.fromfd = lambda descriptor, *_: Socket(fileno=add_descriptor(endpoint_of(descriptor)))
    socket.gethostname = lambda: "simulator" if current_process() is None else current_process().host.name
    SCHEDULER.at_exit.append(_close_all)
