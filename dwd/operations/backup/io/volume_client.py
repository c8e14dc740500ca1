"""A minimal blocking client of the mount protocol, with which a drill uses its scratch volume without FUSE.

It caches nothing and ignores notifications, so it must be the volume's only client.
"""

import os
import secrets
import socket
import stat
import time
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import Final, TypeVar

from dwd.codec.frame import Frame, FrameReader, encode_header
from dwd.model.cluster_version import NEWEST
from dwd.model.errors import Fault, Unreachable
from dwd.model.ids import ROOT, InodeNumber, RequestNumber, SessionId
from dwd.model.inode import Inode
from dwd.model.limits import DIRECTORY_PAGE_ENTRIES_MAX, READ_BYTES_MAX
from dwd.model.partition_ids import ROOT_GROUP, partition_of
from dwd.statemachine.namespace.queries import ListedEntry
from dwd.statemachine.schema.commands import FileData, MakeNode
from dwd.system.host.data_dir import MOUNT_SOCKET
from dwd.system.host.unix_socket import connect
from dwd.wire import messages
from dwd.wire.clients import DRILL_LABEL

_REPLY_TIMEOUT_S: Final = 60
_GROUP_START_S_MAX: Final = 120.0
_POLL_S: Final = 0.25

ReplyT = TypeVar("ReplyT")


class VolumeClient:
    """One session at a time. Methods raise Unreachable if the connection fails, and Fault for an error reply."""

    def __init__(self, group: int = ROOT_GROUP) -> None:
        self._group = group
        self._map: dict[int, int] | None = None  # the groups of the partitions that have left the root group
        self._others: dict[int, VolumeClient] = {}
        self._socket: socket.socket | None = None
        self._data: Path | None = None  # of the open session
        self._reader = FrameReader()
        self._frames: deque[Frame] = deque()
        self._calls = 0
        self._requests = 0

    def connect(self, data: Path) -> None:
        """Open a session on the daemon of a data directory, unless one is open there."""
        if self._data == data:
            return
        self.close()
        try:
            self._socket = connect(data, MOUNT_SOCKET, _REPLY_TIMEOUT_S)
        except OSError as error:
            raise Unreachable(f"{data}: cannot connect to the daemon: {error.strerror}") from error
        self._reader, self._frames, self._requests = FrameReader(), deque(), 0
        if self._group != ROOT_GROUP:
            self._call(messages.OpenGroup(messages.PROTOCOL_VERSION, self._group, DRILL_LABEL), messages.Acknowledged)
        session = SessionId(secrets.token_bytes(16))
        hello = messages.Hello(messages.PROTOCOL_VERSION, session, DRILL_LABEL, RequestNumber(1), (), version=NEWEST)
        self._call(hello, messages.Welcome)
        self._data = data

    def leave(self) -> None:
        """End the session."""
        for client in self._others.values():
            client.leave()
        self._call(messages.Goodbye(), messages.Acknowledged)
        self.close()

    def close(self) -> None:
        """Close the connection without ending the session."""
        connection, self._socket, self._data = self._socket, None, None
        if connection is not None:
            connection.close()
        for client in self._others.values():
            client.close()
        self._map, self._others = None, {}

    def _query(self, number: InodeNumber, request: messages.Request, kind: type[ReplyT]) -> tuple[ReplyT, bytes]:
        """Send a request to the group that has an inode."""
        client = self
        if partition_of(number) and self._data is not None and (group := self._read_map().get(partition_of(number))):
            client = self._others.get(group) or self._others.setdefault(group, VolumeClient(group))
            _connect_when_serving(client, self._data)
        return client._call(request, kind)  # noqa: SLF001 - the same class

    def _read_map(self) -> dict[int, int]:
        found: dict[int, int] = {}
        while self._map is None:
            page, _ = self._call(messages.GetPartitionMap(max(found, default=0) + 1), messages.PartitionMap)
            found |= {partition.id: partition.group for partition in page.moved}
            self._map = found if page.complete else None
        return self._map

    def _call(self, request: messages.Request, kind: type[ReplyT], payload: bytes = b"") -> tuple[ReplyT, bytes]:
        if (connection := self._socket) is None:
            raise Unreachable("not connected to the daemon")
        self._calls += 1
        body = messages.encode_message(request)
        try:
            connection.sendall(encode_header(self._calls, len(body), len(payload)) + body + payload)
            while (frame := self._receive(connection)).correlation != self._calls:
                pass
        except (OSError, EOFError) as error:
            self.close()
            raise Unreachable(f"lost the connection to the daemon: {error}") from error
        reply = messages.decode_reply(frame.body)
        if isinstance(reply, kind):
            return reply, bytes(frame.payload)
        raise Fault(reply.message if isinstance(reply, messages.Failed) else f"unexpected reply {type(reply).__name__}")

    def _receive(self, connection: socket.socket) -> Frame:
        while not self._frames:
            count = connection.recv_into(self._reader.space())
            if not count:
                raise EOFError("it was closed")
            self._frames.extend(self._reader.received(count))
        return self._frames.popleft()

    def _next_request(self) -> tuple[RequestNumber, RequestNumber]:
        self._requests += 1
        return RequestNumber(self._requests), RequestNumber(self._requests - 1)

    def inode(self, number: InodeNumber) -> Inode | None:
        """Return an inode, if it exists."""
        return self._query(number, messages.GetInode(number), messages.Found)[0].inode

    def open_in_root(self, name: bytes) -> InodeNumber:
        """Return the number of a file in the root directory, creating it if necessary."""
        found = self._call(messages.Lookup(ROOT, name), messages.Found)[0].inode
        if found is not None:
            return found.number
        make = MakeNode(ROOT, name, InodeNumber(0), stat.S_IFREG | 0o600, os.getuid(), os.getgid())
        return self._call(messages.Mutate(*self._next_request(), make), messages.Changed)[0].done.inodes[0].number

    def entries(self, directory: InodeNumber) -> Iterator[ListedEntry]:
        """List a directory."""
        cookie = 0
        while True:
            page, _ = self._query(
                directory, messages.ReadDirectory(directory, cookie, DIRECTORY_PAGE_ENTRIES_MAX), messages.Entries
            )
            yield from page.entries
            if page.complete:
                return
            cookie = page.entries[-1].cookie

    def xattr(self, number: InodeNumber, name: bytes) -> bytes:
        """Return an extended attribute's value."""
        return self._query(number, messages.GetXattr(number, name), messages.Value)[0].value

    def read(self, number: InodeNumber, offset: int, length: int) -> bytes:
        """Read from a file."""
        end = offset + length
        reads = (messages.Read(number, at, min(READ_BYTES_MAX, end - at)) for at in range(offset, end, READ_BYTES_MAX))
        return b"".join(self._query(number, read, messages.Bytes)[1] for read in reads)

    def write_durably(self, number: InodeNumber, offset: int, content: bytes) -> None:
        """Write one segment to the bricks, with the guarantee of fsync."""
        files = (FileData(number, ranges=((offset, len(content), 0),)),)
        self._call(messages.Store(*self._next_request(), files, durable=True), messages.Stored, content)


def _connect_when_serving(client: VolumeClient, data: Path) -> None:
    """Wait for a group, whose process starts after the daemon. Raises Unreachable."""
    deadline = time.monotonic() + _GROUP_START_S_MAX
    while True:
        try:
            return client.connect(data)
        except (Unreachable, Fault) as failure:
            if time.monotonic() > deadline:
                raise Unreachable(str(failure)) from failure
        time.sleep(_POLL_S)
