"""The local sockets of a group process, and the handover of peer connections to it.

All groups of a node share its peer port. A connection for a group other than the root group begins with a preamble in
front of TLS. The root daemon reads that and passes the socket on, so it neither decrypts nor copies the traffic.
"""

import socket
import struct
from pathlib import Path
from types import MappingProxyType
from typing import Final

import trio

from dwd.model.errors import Unreachable
from dwd.system.host.data_dir import GROUP_ADMIN_SOCKET, GROUP_CONTROL_SOCKET, MOUNT_SOCKET
from dwd.system.host.unix_socket import connect_at
from dwd.system.net.channel import Channel
from dwd.wire.peer_messages import Purpose

PREAMBLE: Final = struct.Struct(">4sI")
PREAMBLE_MAGIC: Final = b"dwg1"  # a TLS handshake begins with the byte 22
DATA_GROUP: Final = 0xFFFFFFFF  # no group, but a data connection; see connection.c
GROUP_SOCKETS: Final = MappingProxyType(
    {
        Purpose.GROUP_CONTROL: GROUP_CONTROL_SOCKET,
        Purpose.GROUP_MOUNT: MOUNT_SOCKET,
        Purpose.GROUP_ADMIN: GROUP_ADMIN_SOCKET,
    }
)
_HANDOVER_S_MAX: Final = 1.0


def _connected(path: Path) -> socket.socket:
    made = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK | socket.SOCK_CLOEXEC)
    try:
        connect_at(made, path)
    except OSError:
        made.close()
        raise
    return made


def connect_local(path: Path, peer: str) -> Channel:
    """Connect to a Unix socket without waiting. Raises Unreachable."""
    try:
        return Channel(trio.SocketStream(trio.socket.from_stdlib_socket(_connected(path))), lambda: None)
    except OSError as error:
        raise Unreachable(f"{peer} is not running: {error.strerror}") from error


def send_connection(path: Path, descriptor: int) -> None:
    """Send a copy of a connection to the process that listens at `path`. Raises OSError."""
    with _connected(path) as local:
        socket.send_fds(local, [b"."], [descriptor])


async def receive_connection(listener: trio.SocketListener) -> socket.socket:
    """Return the next connection that is handed over."""
    while True:
        async with await listener.accept() as local:
            with trio.move_on_after(_HANDOVER_S_MAX):
                try:
                    _, ancillary, *_ = await local.socket.recvmsg(1, socket.CMSG_LEN(4), socket.MSG_CMSG_CLOEXEC)
                except OSError:
                    continue  # the peer dials again
                for _, kind, data in ancillary:
                    if kind == socket.SCM_RIGHTS and data:
                        return socket.socket(fileno=struct.unpack("i", data)[0])
