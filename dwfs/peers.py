"""Unix socket helpers: connecting, and the peer's credentials at connection time.

A path that is too long for a socket address is reached through /proc/self/fd.
"""

import os
import socket
import struct
from pathlib import Path
from typing import Final, Protocol

import attrs

_UCRED: Final = struct.Struct("3i")
_ADDRESS_BYTES_MAX: Final = 107  # sun_path has 108, the last is NUL


class ConnectedSocket(Protocol):
    """A connected socket from the standard library or trio."""

    def getsockopt(self, level: int, option: int, buflen: int, /) -> bytes:
        """Return the value of a socket option."""


@attrs.frozen
class Peer:
    """The pid and uid of a socket's peer."""

    pid: int  # 0: it is in another pid namespace
    user: int


def peer_of(connected: ConnectedSocket) -> Peer:
    """Return the peer's credentials: the listener's for a client, the client's for a server."""
    pid, user, _ = _UCRED.unpack(connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))
    return Peer(pid, user)


def connect_at(made: socket.socket, path: Path) -> None:
    """Connect a socket to `path`. Raises OSError."""
    plain = os.fsencode(path)
    if len(plain) <= _ADDRESS_BYTES_MAX:
        made.connect(plain)
        return
    folder = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        made.connect(f"/proc/self/fd/{folder}/{path.name}")
    finally:
        os.close(folder)
