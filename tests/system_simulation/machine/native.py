"""The simulated side of the port to the native byte path, which `dwd/system/native/_native.pyi` declares.

Data connections carry brick requests and uploads as they do in C. No mapped read is served, so that the caller reads
through the daemon, as it does after any failure of that path.
"""

import errno
import math
import os
import socket
import ssl
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from tests.system_simulation.machine.sockets import Socket
from tests.system_simulation.machine.tls import Context


class TlsContext(Context):
    def __init__(self, authorities: bytes, certificate: bytes, key: bytes, *, is_server: bool = False) -> None:
        super().__init__(ssl.PROTOCOL_TLS_CLIENT)  # both sides require a certificate
        self.load_verify_locations(cadata=authorities.decode())
        self.load_certificate(certificate)


class Connection:
    def __init__(self, context: TlsContext, plain: Socket, *, is_server: bool) -> None:
        from dwd.system.net.tls_stream import tune

        tune(plain)
        self._socket = context.wrap_socket(plain, server_side=is_server, do_handshake_on_connect=False)
        self._sent = self._received = 0

    @staticmethod
    def dial(context: TlsContext, host: str, port: int, deadline: float, /) -> "Connection":
        from dwd.system.net.group_sockets import DATA_GROUP, PREAMBLE, PREAMBLE_MAGIC

        connection = Connection(context, Socket(), is_server=False)
        with connection._until(deadline):
            connection._socket.connect((host, port))
            connection._socket.sendall(PREAMBLE.pack(PREAMBLE_MAGIC, DATA_GROUP))
        connection.handshake(deadline)
        return connection

    @staticmethod
    def adopt(context: TlsContext, descriptor: int, /) -> "Connection":
        return Connection(context, Socket(fileno=descriptor), is_server=True)

    @contextmanager
    def _until(self, deadline: float) -> Iterator[None]:
        self._socket.settimeout(None if deadline == math.inf else max(deadline - time.monotonic(), 1e-6))
        try:
            yield
        except OSError as error:
            self.close()
            number = errno.ECONNRESET if error.errno == errno.EBADF else error.errno or errno.ETIMEDOUT
            if isinstance(error, ssl.SSLError):
                number = errno.ECONNRESET if isinstance(error, ssl.SSLEOFError) else errno.EKEYREJECTED
            raise OSError(number, os.strerror(number)) from None

    def handshake(self, deadline: float, /) -> None:
        with self._until(deadline):
            self._socket.do_handshake()

    def send(self, parts: Sequence[bytes | memoryview], deadline: float, /) -> None:
        left = memoryview(b"".join(parts))
        while left:
            with self._until(deadline):
                count = self._socket.send(left)
            left, self._sent = left[count:], self._sent + count

    def receive(self, length: int, deadline: float, /) -> bytes:
        self.receive_into(buffer := bytearray(length), deadline)
        return bytes(buffer)

    def receive_into(self, buffer: bytearray | memoryview, deadline: float, /) -> None:
        left = memoryview(buffer).cast("B")
        while left:
            with self._until(deadline):
                if not (count := self._socket.recv_into(left)):
                    raise ConnectionResetError(errno.ECONNRESET, "the peer has closed the connection")
            left, self._received = left[count:], self._received + count

    def peer_certificate(self) -> bytes:
        return self._socket.getpeercert(binary_form=True)

    def is_quiet(self) -> bool:
        return self._socket.fileno() >= 0 and not (self._socket.endpoint.received or self._socket.endpoint.is_at_end)

    def traffic(self) -> tuple[int, int]:
        return self._sent, self._received

    def close(self) -> None:
        with suppress(OSError):  # it is closed already
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class PlaceReader:
    def __init__(self, reads_max: int, lane_width: int, stall_s: float, timeout_s: float) -> None:
        pass

    def read_into(self, places: object, offset: int, buffer: memoryview, /) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY))

    def set_context(self, context: TlsContext, /) -> None:
        pass

    def avoid(self, lane: int, seconds: float, /) -> None:
        pass

    def collect_lanes(self) -> list:
        return []

    def maintain(self, idle_s: float, /) -> None:
        pass


class ReadServer:
    def __init__(self, reader: PlaceReader, key: bytes, /) -> None:
        pass

    def rotate_key(self, key: bytes, /) -> None:
        pass

    def serve(self, connection: Connection, holder: bytes, idle_s: float, /) -> bytes:
        from dwd.codec.frame import HEADER_BYTES

        return connection.receive(HEADER_BYTES, time.monotonic() + idle_s)

    def counters(self) -> tuple[int, int]:
        return 0, 0


SIMULATED = (TlsContext, Connection, PlaceReader, ReadServer)


def install() -> None:
    from dwd.system.native import _native

    for replacement in SIMULATED:
        setattr(_native, replacement.__name__, replacement)
