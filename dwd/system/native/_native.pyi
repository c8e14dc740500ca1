from collections.abc import Sequence
from typing import final

from _typeshed import ReadableBuffer, WriteableBuffer

OPENSSL_VERSION: str
XXHASH_VERSION: str
ZSTD_VERSION: str

@final
class TlsContext:
    # The arguments are PEM. Raises ValueError if one cannot be used.
    def __init__(self, authorities: bytes, certificate: bytes, key: bytes, *, is_server: bool = False) -> None: ...

# See connection.h. Deadlines are values of time.monotonic(), or infinite. A failure raises OSError and closes the
# connection. Any thread may call traffic() and close(); the other methods are for one thread at a time.
@final
class Connection:
    @staticmethod
    def dial(context: TlsContext, host: str, port: int, deadline: float, /) -> Connection: ...
    @staticmethod
    def adopt(context: TlsContext, descriptor: int, /) -> Connection: ...
    def handshake(self, deadline: float, /) -> None: ...
    def send(self, parts: Sequence[ReadableBuffer], deadline: float, /) -> None: ...
    def receive(self, length: int, deadline: float, /) -> bytes: ...
    def receive_into(self, buffer: WriteableBuffer, deadline: float, /) -> None: ...
    def peer_certificate(self) -> bytes: ...  # DER
    def is_quiet(self) -> bool: ...
    def traffic(self) -> tuple[int, int]: ...  # bytes sent and received
    def close(self) -> None: ...
